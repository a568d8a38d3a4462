//! Writes the fleet's state from a backup to a broker, for a restore or a rehearsal.

use std::io;

use tokio::runtime::Runtime;

use super::report::ReadProgress;
use crate::commands::broker::provision::{self, ProvisionArgs};
use crate::terminal::error::CliError;
use tidegate_backup::restore::OpenBackup;
use tidegate_cloud_config::CloudConfig;
use tidegate_common::sys::clock::Clock;
use tidegate_control::joining::restores::record_restore;
use tidegate_provision::Summary;
use tidegate_pulsar::shard::GATEWAYS_PLANNED;

/// Provisions the running broker of `config`, and fills its topics.
pub fn restore_topics(
    backup: &OpenBackup,
    config: &CloudConfig,
    runtime: &Runtime,
    progress: &ReadProgress,
) -> Result<Summary, CliError> {
    let description = &backup.snapshot().description;
    let planned = u32::from(description.last_shard.0) * GATEWAYS_PLANNED as u32;
    let args = ProvisionArgs { gateways: (planned > 0).then_some(planned), ..ProvisionArgs::default() };
    let provisioned = provision::apply(&args, config, &mut io::sink(), &mut io::sink());
    let provisioned = provisioned.map_err(|error| CliError { code: error.exit_code(), message: error.to_string() })?;
    backup.restore_topics(&config.pulsar, runtime.handle(), &|bytes| progress.add(bytes))?;

    let backup_ms = u64::try_from(description.at_ms).unwrap_or(0);
    let recorded = record_restore(&config.pulsar, backup_ms, Clock::system().unix_ms_or_zero());
    runtime.block_on(Box::pin(recorded)).map_err(CliError::temporary)?;
    Ok(provisioned)
}
