//! The `[downlink]` section: what the cloud may change on a gateway.

use std::path::PathBuf;
use std::time::Duration;

use crate::shared::rules::check_program;
use crate::syntax::reader::{ConfigReader, KeyPath};
use crate::syntax::table::{key, section};
use crate::syntax::urls::ServerPattern;
use crate::syntax::value_types::{FilePath, Flag, List, Text, Time};

section! {
    /// `[downlink]`: what the server may change on this gateway, and how a new configuration is tested before it is
    /// kept. Only a gateway that has joined takes instructions, and its trust bundle names the signing keys.
    "downlink" => Downlink {
        /// Whether `tidegate release rollout` may replace the running program with a signed release.
        upgrades: bool = false, key(Flag).default_note("true after `tidegate join`, otherwise false").example("true");
        /// How long a new release must run, deliver an event and serve devices before the upgrade is committed.
        upgrade_trial: Duration = Duration::from_secs(600),
            key(Time(Duration::from_secs(1), Duration::from_secs(86_400)));
        /// Further files that a pushed document may name. Without an entry here, a key in a document can name only the
        /// file that the same key names in this configuration. Whoever signs documents can make the gateway read them.
        allowed_files: Vec<PathBuf> = Vec::new(), key(List(FilePath, 256)).example("[\"/etc/tidegate/next-ca.pem\"]");
        /// Further servers to which a pushed document may send this gateway's tokens and passwords. Without an entry
        /// here, each goes only to the addresses that this configuration uses it for. Scheme and port must match, and
        /// `*.` stands for all subdomains.
        allowed_servers: Vec<String> = Vec::new(),
            key(List(ServerPattern, 256)).example("[\"pulsar+ssl://*.example.com\"]");
        /// Time limit for testing a configuration pushed from the server. It is reverted unless the gateway connects to
        /// the broker and gets an event confirmed within this time. A link with a long round trip adds up to 12 minutes.
        trial_timeout: Duration = Duration::from_secs(85),
            key(Time(Duration::from_secs(1), Duration::from_secs(3600)));
        /// How long the server may be unreachable before the gateway tries older broker settings. Applies only while a
        /// pushed configuration is running. The gateway tries the previous configuration's settings, then this file's,
        /// each for `trial_timeout`. If that fails, the wait doubles, up to one day. If the gateway finds its
        /// assignment with one of these settings, its connection for control messages keeps using them.
        lost_after: Duration = Duration::from_secs(3600),
            key(Time(Duration::from_secs(5), Duration::from_secs(86_400)));
        /// Program and arguments of a health check that must exit with code 0 before a pushed configuration is kept.
        /// The program needs an absolute path and runs without a shell. It is retried every 5 s while it fails.
        /// A run that takes more than half of `trial_timeout` is killed with its child processes, and has failed.
        health_command: Vec<String> = Vec::new(),
            key(List(Text(4096), 64)).example("[\"/usr/local/bin/plant-check\", \"--quick\"]");
    }
    // These fields are not keys. Joining fills them from the trust bundle.
    joined {
        /// The public keys of the trust bundle, by role.
        root_keys: Vec<String>;
        artifact_keys: Vec<String>;
        controller_keys: Vec<String>;
        release_keys: Vec<String>;
        /// The IDs of the keys that the trust bundle revokes.
        revoked: Vec<String>;
        /// The digests of the manifests of models and releases that stay valid although their key was rotated.
        kept_manifests: Vec<String>;
        /// The generation of version numbers that the trust bundle has started.
        epoch: u64;
        /// The version of the trust bundle, once there is one.
        bundle_version: Option<String>;
    }
}

impl Downlink {
    /// Returns the time limit for one run of `health_command`. It leaves time for a further run within a trial.
    pub fn health_timeout(&self) -> Duration {
        self.trial_timeout / 2
    }
}

/// Validates the health check command in `[downlink]`.
pub(super) fn check(downlink: &Downlink, reader: &mut ConfigReader<'_>) {
    check_program(KeyPath::of::<Downlink>("health_command"), &downlink.health_command, reader);
}
