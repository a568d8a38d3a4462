//! `tidegate model status` and `rollback`: manage the models of a running or stopped gateway locally, without a
//! network.

use std::io::ErrorKind;
use std::path::Path;

use super::parse_name;
use crate::installation::data_dir::DataDirArgs;
use crate::installation::installed::STATUS_CONFIG_HELP;
use crate::installation::service::act_as_service;
use crate::terminal::error::CliError;
use crate::terminal::table::table;
use tidegate_downlink::agent;
use tidegate_downlink::trial::AssignmentNumber;
use tidegate_edge::agents::models::control_socket;
use tidegate_fleet::manifest::ModelName;
use tidegate_models::store::model_dir::ModelDir;
use tidegate_models::store::{DIR, Files, ModelStore, StoreError, disk};

#[derive(clap::Args, Clone, Debug)]
#[command(mut_arg("config", |arg| arg.help(STATUS_CONFIG_HELP)))]
pub struct StatusArgs {
    #[command(flatten)]
    place: DataDirArgs,
    /// Print the status as JSON
    #[arg(long)]
    json: bool,
}

#[derive(clap::Args, Clone, Debug)]
pub struct RollbackArgs {
    /// Name of the model, as shown by `tidegate model status`
    #[arg(value_parser = parse_name)]
    name: ModelName,
    #[command(flatten)]
    place: DataDirArgs,
}

pub(super) const AFTER: &str = "\
Run this on the gateway, as the gateway's user. A running gateway is contacted through the socket in its data directory;
for a stopped gateway, the files are changed directly. The gateway reports the rollback to the server and keeps the
older version until it receives a newer assignment.";

fn find_models(data_dir: &Path) -> Result<(), CliError> {
    let dir = data_dir.display();
    match std::fs::read_dir(data_dir.join(DIR)) {
        Ok(_) => Ok(()),
        Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            Err(CliError::usage(format!("no models found in {dir}; pass the gateway's --config or --data-dir")))
        }
        Err(e) => Err(CliError::temporary(format!(
            "cannot list the models in {dir}: {e}; run this as root or as the gateway's user"
        ))),
    }
}

/// Reads the model status from disk. This is safe while the gateway runs, because it changes the files atomically.
pub(super) fn status(args: &StatusArgs) -> Result<String, CliError> {
    let dir = args.place.config_for_status()?.gateway.data_dir;
    let _service = act_as_service(&dir)?;
    find_models(&dir)?;
    let models = dir.join(DIR);
    let names = disk::Disk::names(&Files, &models).map_err(CliError::temporary)?;
    let mut names: Vec<ModelName> = names.iter().filter_map(|name| ModelName::parse(name)).collect();
    names.retain(|name| models.join(name.as_str()).is_dir());
    names.sort();
    let model_dirs = names.into_iter().map(|name| {
        let model_dir = ModelDir::read(&Files, &models.join(name.as_str())).map_err(CliError::temporary)?;
        Ok((name, model_dir))
    });
    let model_dirs = model_dirs.collect::<Result<Vec<_>, CliError>>()?;
    if args.json {
        let model = |(name, shelf): &(ModelName, ModelDir)| {
            let active = shelf.active();
            serde_json::json!({
                "name": name, "version": active.current, "previous": active.previous, "shadow": shelf.shadow,
                "versions": shelf.versions.keys().collect::<Vec<_>>(),
                "fetching": shelf.partials.keys().collect::<Vec<_>>(), "bytes": shelf.bytes(),
            })
        };
        return Ok(format!("{}\n", model_dirs.iter().map(model).collect::<serde_json::Value>()));
    }
    if model_dirs.is_empty() {
        return Ok("no model has been assigned to this gateway yet\n".to_owned());
    }
    let version = |version: Option<u64>| version.map_or_else(|| "-".to_owned(), |version| version.to_string());
    let all = |versions: Vec<u64>| {
        if versions.is_empty() {
            "-".to_owned()
        } else {
            versions.iter().map(u64::to_string).collect::<Vec<_>>().join(",")
        }
    };
    let row = |(name, shelf): &(ModelName, ModelDir)| {
        let active = shelf.active();
        vec![
            name.to_string(),
            version(active.current),
            version(active.previous),
            version(shelf.shadow),
            all(shelf.partials.keys().copied().collect()),
            all(shelf.versions.keys().copied().collect()),
            format!("{:.1} MB", shelf.bytes() as f64 / 1e6),
        ]
    };
    let header = ["MODEL", "ACTIVE", "PREVIOUS", "SHADOW", "FETCHING", "ON DISK", "BYTES"];
    Ok(table(&header, &model_dirs.iter().map(row).collect::<Vec<_>>()))
}

pub(super) fn rollback(args: &RollbackArgs) -> Result<String, CliError> {
    let config = args.place.config()?;
    let dir = &config.gateway.data_dir;
    let _service = act_as_service(dir)?;
    find_models(dir)?;
    let version = match ModelStore::open(dir, config.models.max_bytes) {
        Ok((mut store, found)) => {
            found.iter().for_each(|found| eprintln!("{found}"));
            let pushed = agent::ConfigStore::open(dir).map_err(CliError::temporary)?;
            let inbox =
                agent::open_inbox(&config, Some(&pushed), AssignmentNumber::default()).map_err(CliError::usage)?;
            store.rollback(&args.name, inbox.trust()).map_err(CliError::temporary)?
        }
        Err(StoreError::InUse(_)) => control_socket::request_rollback(dir, &args.name).map_err(CliError::temporary)?,
        Err(e) => return Err(CliError::temporary(e)),
    };
    Ok(format!("version {version} of {} is now active\n", args.name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreadable_model_directory_is_not_reported_as_empty() {
        let dir = tempfile::tempdir().unwrap();
        assert!(find_models(dir.path()).unwrap_err().message.contains("no models found"));
        // A symlink loop causes an error even for root.
        std::os::unix::fs::symlink(DIR, dir.path().join(DIR)).unwrap();
        assert!(find_models(dir.path()).unwrap_err().message.contains("cannot list the models"));
    }
}
