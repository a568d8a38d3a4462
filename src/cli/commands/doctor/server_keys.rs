//! Checks a server's certificates and trust bundle, and which signing keys are on it without a passphrase.

use std::path::Path;

use super::certificates;
use super::finding::Finding;
use crate::credentials::bundle;
use crate::credentials::key_file::is_encrypted_key;
use crate::credentials::server_certificate::ServerCertificate;
use crate::credentials::server_files::{ARTIFACT_KEY, OFFLINE_DIR, RELEASE_KEY, ROOT_KEYS, offline_key};
use crate::terminal::files::read;
use tidegate_cloud_config::CloudConfig;
use tidegate_common::sys::clock::Clock;
use tidegate_fleet::artifact::keys::SECRET_KEY_FILE_BYTES_MAX;
use tidegate_storage::service_user;

const NAME: &str = "keys";

pub fn check(config: &CloudConfig, config_file: Option<&Path>) -> Vec<Finding> {
    let of_certificate = |server: &ServerCertificate| {
        let is_api = config.tls.certificate_file.as_ref() == Some(&server.files.certificate);
        let key = if is_api { "tls.certificate_file" } else { "broker.certificate_file" };
        certificates::certificate(key, &server.files.certificate, &Clock::system())
    };
    let mut findings: Vec<Finding> = ServerCertificate::all_of(config).iter().flat_map(of_certificate).collect();
    if config.join.bundle_file.is_none() || config.cloud.is_worker() {
        return findings;
    }
    let problems = bundle::problems(config);
    let why = "joined gateways may be unable to renew their credentials, deliver events or accept pushes";
    findings.extend(problems.iter().map(|problem| Finding::from_error(NAME, problem, why, "").downgrade()));
    if problems.is_empty() {
        findings.push(Finding::ok(NAME, "the trust bundle matches the configuration and the certificate"));
    }
    findings.extend(config_file.and_then(offline_keys));
    findings
}

fn offline_keys(config_file: &Path) -> Option<Finding> {
    // The service's user cannot look into that directory.
    let _root = service_user::act_as_root();
    let is_encrypted = |file: &Path| read(file, SECRET_KEY_FILE_BYTES_MAX).is_ok_and(|pem| is_encrypted_key(&pem));
    let is_here = |name: &&str| offline_key(config_file, name).is_some_and(|file| !is_encrypted(&file));
    let here: Vec<&str> = ROOT_KEYS.into_iter().chain([ARTIFACT_KEY, RELEASE_KEY]).filter(is_here).collect();
    let why = match here[..] {
        [] => return None,
        [ARTIFACT_KEY] => "whoever takes over this server can push any configuration or model to every gateway",
        [RELEASE_KEY] | [ARTIFACT_KEY, RELEASE_KEY] => {
            "whoever takes over this server can run any program on every gateway"
        }
        _ => {
            "whoever takes over this server can push any configuration or model to every gateway and redirect its \
             data, and with both root keys can keep the fleet until you visit each gateway"
        }
    };
    let what = format!("{} still has {}", config_file.with_file_name(OFFLINE_DIR).display(), here.join(", "));
    Some(Finding::warning(NAME, what, why, "move the keys to another machine, and pass them with --sign or --key"))
}
