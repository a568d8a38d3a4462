//! Finds the installed configuration file when `--config` is not given.

use std::fs::File;
use std::path::{Path, PathBuf};

use tidegate_config::Mode;

const SERVICES: [(Mode, &str); 2] = [(Mode::Edge, "edge"), (Mode::Cloud, "cloud")];

/// The directory with the keys of the running process, which renews its certificate there. A gateway on the same
/// machine has its own in `tls`.
pub const SERVICE_DIR: &str = "cloud";

/// Finds the installed edge or cloud configuration file below `root`.
///
/// The package installs both files. If it is unclear which one is in use, both are returned.
pub fn find(root: &Path, mode: Option<Mode>) -> Option<(PathBuf, Option<PathBuf>)> {
    let config = |name: &str| root.join(format!("etc/tidegate/{name}.toml"));
    let wanted = SERVICES.into_iter().filter(|(of, _)| mode.is_none_or(|mode| mode == *of)).map(|(_, name)| name);
    let there: Vec<&str> = wanted.filter(|name| config(name).exists()).collect();
    let enabled: Vec<&str> = there.iter().copied().filter(|name| is_enabled(root, name)).collect();
    let is_initialized_server = there.contains(&"cloud") && root.join("etc/tidegate").join(SERVICE_DIR).is_dir();
    let sides = match enabled.len() {
        0 if is_initialized_server => vec!["cloud"],
        1 => enabled,
        _ => there,
    };
    let mut files = sides.into_iter().map(config);
    Some((files.next()?, files.next()))
}

pub fn has_enabled_service(root: &Path) -> bool {
    SERVICES.iter().any(|(_, name)| is_enabled(root, name))
}

/// Returns whether systemd or OpenRC has a link that enables the service `name`.
fn is_enabled(root: &Path, name: &str) -> bool {
    let systemd = format!("etc/systemd/system/multi-user.target.wants/tidegate-{name}.service");
    let openrc = format!("etc/runlevels/default/tidegate-{name}");
    // Do not follow the link, because this user may be unable to access its target.
    [systemd, openrc].iter().any(|link| root.join(link).symlink_metadata().is_ok())
}

/// Help for `--config` in the commands that use [`status_config`].
pub const STATUS_CONFIG_HELP: &str =
    "Configuration file of the gateway [default: the installed one, unless --data-dir is given]";

/// Returns the gateway configuration for a status command: `given`, or else the one installed below `root`.
///
/// The installed file is ignored with `--data-dir`, which may belong to another gateway, and if this user cannot read
/// it. `None` selects the defaults.
pub fn status_config(root: &Path, given: Option<&Path>, data_dir: Option<&Path>) -> Option<PathBuf> {
    if given.is_some() || data_dir.is_some() {
        return given.map(Path::to_owned);
    }
    let (file, _) = find(root, Some(Mode::Edge))?;
    File::open(&file).is_ok().then_some(file)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn cli_defaults_to_configuration_file_of_the_enabled_systemd_service() {
        let root = tempfile::tempdir().unwrap();
        let file = |name: &str| root.path().join("etc/tidegate").join(name);
        let wants = root.path().join("etc/systemd/system/multi-user.target.wants");
        let enable = |unit: &str| std::os::unix::fs::symlink("/lib/systemd/system/none", wants.join(unit)).unwrap();
        assert_eq!(find(root.path(), None), None);
        fs::create_dir_all(file("")).unwrap();
        fs::create_dir_all(&wants).unwrap();
        let (edge, cloud) = (file("edge.toml"), file("cloud.toml"));
        fs::write(&cloud, "").unwrap();
        assert_eq!(find(root.path(), None), Some((cloud.clone(), None)));
        fs::write(&edge, "").unwrap();
        let unsure = Some((edge, Some(cloud.clone())));
        assert_eq!(find(root.path(), None), unsure, "neither is enabled");
        assert_eq!(find(root.path(), Some(Mode::Cloud)), Some((cloud.clone(), None)));
        enable("tidegate-cloud.service");
        assert_eq!(find(root.path(), None), Some((cloud, None)));
        enable("tidegate-edge.service");
        assert_eq!(find(root.path(), None), unsure, "both are enabled");
    }

    #[test]
    fn cli_defaults_to_an_initialized_server_before_its_service_is_enabled() {
        let root = tempfile::tempdir().unwrap();
        let file = |name: &str| root.path().join("etc/tidegate").join(name);
        fs::create_dir_all(file(SERVICE_DIR)).unwrap();
        fs::write(file("edge.toml"), "").unwrap();
        fs::write(file("cloud.toml"), "").unwrap();
        assert_eq!(find(root.path(), None), Some((file("cloud.toml"), None)));
        assert_eq!(find(root.path(), Some(Mode::Edge)), Some((file("edge.toml"), None)));
    }

    #[test]
    fn status_commands_default_to_the_installed_configuration() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();
        fs::create_dir_all(root.join("etc/tidegate")).unwrap();
        fs::write(root.join("etc/tidegate/cloud.toml"), "").unwrap();
        assert_eq!(status_config(root, None, None), None);

        let edge = root.join("etc/tidegate/edge.toml");
        fs::write(&edge, "").unwrap();
        assert_eq!(status_config(root, None, None), Some(edge));

        let given = Path::new("other.toml");
        assert_eq!(status_config(root, Some(given), None).as_deref(), Some(given));
        assert_eq!(status_config(root, None, Some(Path::new("/mnt/card"))), None);
    }
}
