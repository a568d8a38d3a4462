//! An injectable snapshot of the environment, so that tests can control it.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::{fmt, io};

use super::names::to_gateway_name;
use super::value_error::ValueError;
use tidegate_common::net::proxy::{NO_PROXY_VARIABLES, PROXY_VARIABLES};
use tidegate_common::sys::machine;

/// Prefix of all Tidegate environment variables.
pub const PREFIX: &str = tidegate_common::sys::command::ENV_PREFIX;

/// The variable from which commands take the passphrase of an encrypted signing key.
pub const PASSPHRASE_VARIABLE: &str = "TIDEGATE_PASSPHRASE";

/// Variables used by the CLI, the build and scripts, which do not correspond to configuration keys.
const NOT_CONFIGURATION: [&str; 12] = [
    "TIDEGATE_CLOUD",
    "TIDEGATE_CLOUD_CA_FILE",
    "TIDEGATE_CLOUD_CERTIFICATE_FILE",
    "TIDEGATE_CLOUD_TOKEN",
    "TIDEGATE_CLOUD_TOKEN_FILE",
    "TIDEGATE_CONFIG",
    "TIDEGATE_EDGE",
    "TIDEGATE_LOG",
    HOST_NAME_VARIABLE,
    PASSPHRASE_VARIABLE,
    "TIDEGATE_REWRITE_CONFIG",
    "TIDEGATE_PULSAR_CACHE", // deploy/pulsar/pulsar.sh
];

/// The name of a Kubernetes node. A pod's manifest can pass it on, but cannot replace its dots.
const HOST_NAME_VARIABLE: &str = "TIDEGATE_HOST_NAME";

/// Prefixes of variables for tests and benchmarks, which the configuration ignores.
const IGNORED_PREFIXES: [&str; 2] = ["TIDEGATE_TEST_", "TIDEGATE_BENCH_"];

/// The environment file of a service exists, but cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("{} cannot be read: {cause}", path.display())]
pub struct EnvFileError {
    path: PathBuf,
    cause: io::Error,
}

/// Facts about the whole program that the checks of `edge.toml` need.
///
/// The command line supplies them. As a dependency or a feature of this crate, they would rebuild most other crates.
#[derive(Clone, Debug, Default)]
pub struct Program {
    /// The variables for the keys of `cloud.toml`, which a gateway does not report as unknown.
    pub cloud_variables: Vec<String>,
    /// Whether the program was built without the feature `inference`.
    pub lacks_inference: bool,
}

/// The `TIDEGATE_…` environment variables, those that name a proxy, and the host name.
#[derive(Clone, Default)]
pub struct Env {
    variables: BTreeMap<String, OsString>,
    host_name: Option<String>,
    /// Empty, unless this is the environment of the cloud side of `tidegate standalone`. It then has the names of the
    /// variables that belong to the gateway in the same process.
    gateway_variables: Vec<String>,
    program: Program,
}

impl Env {
    pub fn empty() -> Self {
        Self::default()
    }

    /// Captures the variables of the current process and the machine's host name. To validate a configuration, also
    /// call [`Self::in_program`].
    pub fn of_process() -> Self {
        let variables = std::env::vars_os()
            .filter_map(|(name, value)| Some((name.into_string().ok()?, value)))
            .filter(|(name, _)| is_relevant(name))
            .collect();
        Self { variables, host_name: machine::name(), ..Self::default() }.with_id_of_host()
    }

    /// Derives the gateway's ID from the whole name of the host. Only that is unique, as in `gw.plant-7` or `10.0.1.7`.
    fn with_id_of_host(mut self) -> Self {
        if let Some(Ok(host)) = self.get(HOST_NAME_VARIABLE) {
            let id = to_gateway_name(host);
            self.set_default("TIDEGATE_GATEWAY_ID", id);
        }
        self
    }

    /// Creates an environment with the given variables and no host name.
    pub fn of<N: Into<String>, V: Into<OsString>>(variables: impl IntoIterator<Item = (N, V)>) -> Self {
        let variables = variables.into_iter().map(|(name, value)| (name.into(), value.into())).collect();
        Self { variables, ..Self::default() }
    }

    /// Sets the host name, from which the default `gateway.id` is derived.
    #[must_use]
    pub fn on_host(mut self, name: &str) -> Self {
        self.host_name = Some(name.to_owned());
        self
    }

    #[must_use]
    pub fn in_program(self, program: Program) -> Self {
        Self { program, ..self }
    }

    pub(crate) fn program(&self) -> &Program {
        &self.program
    }

    /// Sets the variable `name`, unless it already has a value.
    pub fn set_default(&mut self, name: &str, value: impl Into<OsString>) {
        if self.get(name).is_none() {
            self.variables.insert(name.to_owned(), value.into());
        }
    }

    /// Makes this the environment of a cloud that shares its process with a gateway. See
    /// [`Self::for_standalone_cloud`].
    pub(crate) fn beside_gateway(self, gateway_variables: Vec<String>) -> Self {
        Self { gateway_variables, ..self }
    }

    pub fn is_standalone_cloud(&self) -> bool {
        !self.gateway_variables.is_empty()
    }

    /// Returns the variable to read for `name`. If `name` belongs to the gateway, the cloud reads `TIDEGATE_CLOUD_…`.
    pub(crate) fn effective_name(&self, name: String) -> String {
        if self.gateway_variables.contains(&name) { with_cloud_prefix(&name) } else { name }
    }

    /// Adds the variables from a systemd environment file (`NAME=VALUE` lines), without overriding
    /// existing ones. Returns `false` if the file does not exist.
    fn add_file(&mut self, path: &Path) -> io::Result<bool> {
        let text = match std::fs::read_to_string(path) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(false),
            text => text?,
        };
        for (name, value) in text.lines().filter_map(|line| line.trim().split_once('=')) {
            let name = name.trim_end();
            if is_relevant(name) {
                self.variables.entry(name.to_owned()).or_insert_with(|| unquote(value).into());
            }
        }
        Ok(true)
    }

    /// Adds the variables from the service's environment file, such as `edge.env` next to `edge.toml`. Returns that
    /// file's path if it exists.
    pub fn add_service_of(&mut self, config: &Path) -> Result<Option<PathBuf>, EnvFileError> {
        let path = config.with_extension("env");
        match self.add_file(&path) {
            Ok(true) => Ok(Some(path)),
            Ok(false) => Ok(None),
            Err(cause) => Err(EnvFileError { path, cause }),
        }
    }

    /// Returns the values of the variables whose names mark them as secrets, for redaction.
    pub fn secrets(&self) -> impl Iterator<Item = &str> {
        let is_secret = |name: &str| ["_TOKEN", "_PASSWORD", "_SECRET"].iter().any(|end| name.ends_with(end));
        self.variables.iter().filter(move |(name, _)| is_secret(name)).filter_map(|(_, value)| value.to_str())
    }

    /// Returns the value of `name`, or an error if it is not UTF-8. An empty value counts as unset, because
    /// `${TOKEN:-}` in a Compose file produces one.
    pub(crate) fn get(&self, name: &str) -> Option<Result<&str, ValueError>> {
        let value = self.variables.get(name).filter(|value| !value.is_empty())?;
        Some(value.to_str().ok_or_else(|| ValueError::new("is not UTF-8", "set it to plain text")))
    }

    /// Returns the names of the `TIDEGATE_…` variables, except those known not to be configuration keys, such as test
    /// settings.
    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.variables.keys().map(String::as_str).filter(|name| may_be_a_key(name))
    }

    /// Derives a gateway name from the first label of the host name, replacing invalid characters with `-`.
    pub(crate) fn gateway_name(&self) -> Option<String> {
        let label = self.host_name.as_deref()?.trim().split('.').next()?;
        let id = to_gateway_name(label);
        id.contains(|c: char| c.is_ascii_alphanumeric()).then_some(id)
    }
}

fn is_relevant(name: &str) -> bool {
    name.starts_with(PREFIX) || PROXY_VARIABLES.contains(&name) || NO_PROXY_VARIABLES.contains(&name)
}

fn may_be_a_key(name: &str) -> bool {
    let is_ignored = IGNORED_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
    name.starts_with(PREFIX) && !NOT_CONFIGURATION.contains(&name) && !is_ignored
}

/// Removes one pair of double or single quotes around `value`.
fn unquote(value: &str) -> &str {
    let inside = |quote: char| value.strip_prefix(quote)?.strip_suffix(quote);
    inside('"').or_else(|| inside('\'')).unwrap_or(value)
}

/// Turns a name such as `TIDEGATE_HTTP_LISTEN` into `TIDEGATE_CLOUD_HTTP_LISTEN`.
pub(crate) fn with_cloud_prefix(name: &str) -> String {
    name.replacen(PREFIX, "TIDEGATE_CLOUD_", 1)
}

/// Prints only the variable names, because a value may be a token.
impl fmt::Debug for Env {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Env")
            .field("variables", &self.variables.keys().collect::<Vec<_>>())
            .field("host_name", &self.host_name)
            .finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::syntax::names::gateway_name;

    #[test]
    fn whole_host_name_becomes_the_gateway_id_unless_that_is_set() {
        for (host, set, id) in [
            ("node-1", "", Some("node-1")),
            ("10.0.1.7", "", Some("10-0-1-7")),
            ("ip-10-0-1-7.ec2.internal", "press-7", Some("press-7")),
            ("", "", None),
        ] {
            let env = Env::of([(HOST_NAME_VARIABLE, host), ("TIDEGATE_GATEWAY_ID", set)]).with_id_of_host();
            assert_eq!(env.get("TIDEGATE_GATEWAY_ID").and_then(Result::ok), id);
        }
    }

    #[test]
    fn gateway_id_is_derived_from_host_name() {
        let id = |host: &str| Env::empty().on_host(host).gateway_name();
        assert_eq!(id("press-7.plant.example\n").as_deref(), Some("press-7"));
        assert_eq!(id("Küche 1").as_deref(), Some("K-che-1"));
        assert_eq!(id(&"x".repeat(70)).unwrap().len(), 64);
        for host in ["g1-partition-0", "partition-0", "a-partition-partition-1"] {
            assert!(gateway_name(host).is_err() && gateway_name(&id(host).unwrap()).is_ok(), "{host}");
        }
        assert_eq!(id("(--)"), None);
        assert_eq!(id(""), None);
    }

    #[test]
    fn process_environment_overrides_service_environment_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("edge.env");
        let mut env = Env::of([("TIDEGATE_GATEWAY_ID", "ours")]);
        env.add_file(&path).unwrap();
        std::fs::write(
            &path,
            "# a\nTIDEGATE_GATEWAY_ID=theirs\nTIDEGATE_UPLINK_TOKEN=\"a=b\"\nPATH=/bin\nTIDEGATE_X\n",
        )
        .unwrap();
        env.add_file(&path).unwrap();
        assert_eq!(
            (env.get("TIDEGATE_GATEWAY_ID"), env.get("TIDEGATE_UPLINK_TOKEN")),
            (Some(Ok("ours")), Some(Ok("a=b")))
        );
        assert_eq!(env.names().count(), 2);
        assert!(env.add_file(dir.path()).is_err());
    }

    #[test]
    fn environment_debug_output_hides_values() {
        let env = Env::of([("TIDEGATE_UPLINK_TOKEN", "s3cret")]);
        assert!(!format!("{env:?}").contains("s3cret"));
    }
}
