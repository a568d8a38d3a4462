//! The steps of `tidegate init --pulsar`.

use std::collections::BTreeSet;
use std::error::Error;
use std::io;
use std::path::Path;
use std::time::Duration;

use super::{InitArgs, cloud_toml};
use crate::commands::broker::provision::{self, ProvisionArgs};
use crate::terminal::error::CliError;
use crate::terminal::files::{read, replace};
use tidegate_cloud_config::{CloudConfig, Pulsar};
use tidegate_common::sys::clock::Clock;
use tidegate_config::secret::Secret;
use tidegate_control::joining::broker_tokens::BrokerTokens;
use tidegate_pulsar::credentials::Credentials;
use tidegate_pulsar::wire::{Address, Connector, LinkError, SettingNames};

/// Maximum size of a token, key or CA file that is copied.
const COPY_BYTES_MAX: usize = 1 << 20;

/// The role of the token that tests the token key or command. It has the form of a gateway's role.
const TEST_ROLE: &str = "gw.tidegate-init.0000000000000000";

/// Lifetime of that token, long enough for clocks that differ.
const TEST_TOKEN_LIFETIME: Duration = Duration::from_secs(3600);

/// Copies the cluster's files to where the service can read them, and returns `[pulsar]` for each
/// cluster, with the original paths. There must be a cluster.
pub fn copy_files(args: &InitArgs, to: &Path) -> Result<Vec<Pulsar>, CliError> {
    let defaults = Pulsar { tenant: args.tenant.clone(), ..Pulsar::default() };
    let sections = args.of_pulsar.sections(&args.pulsar, &defaults)?;
    let names: BTreeSet<_> = sections.iter().map(|section| &section.clusters).collect();
    if names.len() < sections.len() {
        return Err(CliError::usage("two of the clusters have the same name; give each its own clusterName"));
    }
    let pulsar = &sections[0];
    if pulsar.token_file.is_some() && args.token_key_file.is_none() && args.token_command.is_none() {
        return Err(CliError::usage(
            "gateways need tokens for this cluster too; pass its token key with --token-key-file, or a program that \
             makes tokens with --token-command",
        ));
    }
    if let Some(program) = &args.token_command
        && !(program.is_absolute() && program.is_file())
    {
        return Err(CliError::usage(format!("--token-command {}: pass a program's absolute path", program.display())));
    }
    for (file, name) in [
        (&pulsar.token_file, cloud_toml::PULSAR_TOKEN),
        (&pulsar.ca_file, cloud_toml::PULSAR_CA),
        (&args.token_key_file, cloud_toml::PULSAR_KEY),
    ] {
        let Some(file) = file else { continue };
        replace(&to.join(name), &read(file, COPY_BYTES_MAX)?, 0o600)?;
    }
    Ok(sections)
}

/// Provisions the cluster, and prints only the warnings.
pub fn provision(config: &CloudConfig, services: &[Address], clock: &Clock) -> Result<(), CliError> {
    services.iter().try_for_each(|service| check_connection(config, service, clock))?;
    let others = if services.len() > 1 { " and its standby, and proving their replication" } else { "" };
    eprintln!("provisioning {}{others} …", config.pulsar.admin);
    let done = provision::run(&ProvisionArgs::default(), config, &mut io::sink(), &mut io::stderr());
    done.map_err(|e| CliError { code: e.exit_code(), message: e.to_string() })
}

/// Connects as a gateway would. Provisioning uses only the admin API, and would miss a wrong service URL or token.
fn check_connection(config: &CloudConfig, service: &Address, clock: &Clock) -> Result<(), CliError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(CliError::temporary)?;
    let token = runtime.block_on(test_token(config, clock))?;
    let tests_token = token.is_some();
    let credentials = token.map_or_else(|| Credentials::from(&config.pulsar), Credentials::Token);
    let connector = Connector { credentials, ca_file: config.pulsar.ca_file.clone(), ..Connector::default() };
    match runtime.block_on(async { connector.connect(service, None).await.map(drop) }) {
        Ok(()) => Ok(()),
        // The broker has accepted the token, and only keeps out roles without permissions.
        Err(LinkError::Refused { code, .. }) if tests_token && code.as_str_name() == "AuthorizationError" => Ok(()),
        Err(LinkError::Refused { message, .. }) if config.join.token_key_file.is_some() => {
            Err(CliError::usage(format!(
                "{service} rejects a token signed with --token-key-file ({message}); pass the key that signs its \
                 tokens, as raw bytes or PEM, or use --token-command"
            )))
        }
        Err(LinkError::Refused { message, .. }) if tests_token => Err(CliError::usage(format!(
            "{service} rejects a token from --token-command ({message}); let the program print tokens for this cluster"
        ))),
        Err(error) => {
            let options = SettingNames { service: "--pulsar", ca_file: "--ca-file", ..SettingNames::CLOUD };
            Err(CliError::temporary(error.diagnosis_with(options)))
        }
    }
}

/// Returns a token as a gateway gets it, or `None` if the server creates no tokens.
async fn test_token(config: &CloudConfig, clock: &Clock) -> Result<Option<Secret>, CliError> {
    let option = if config.join.token_key_file.is_some() { "--token-key-file" } else { "--token-command" };
    let unusable = |error: &dyn Error| CliError::usage(format!("cannot use {option}: {error}"));
    let Some(tokens) = BrokerTokens::of(config).map_err(|error| unusable(&error))? else { return Ok(None) };
    let token = tokens.create(TEST_ROLE, TEST_TOKEN_LIFETIME, clock.unix_ms_or_zero()).await;
    Ok(Some(token.map_err(|error| unusable(&error))?.secret))
}

/// Says what the cluster's administrator must do, and what the token key allows.
pub fn notes(args: &InitArgs) -> String {
    let service = args.pulsar.iter().map(Address::to_string).collect::<Vec<_>>().join(" and ");
    let mut notes = format!("\nPulsar is provisioned. Its administrator must:\n- let gateways reach {service}\n");
    if args.pulsar.iter().any(|service| !service.tls) {
        notes += "- turn on TLS: events and tokens now cross the network unencrypted\n";
    }
    notes += if args.token_key_file.is_some() || args.token_command.is_some() {
        "- keep authenticationEnabled and authorizationEnabled on, and this server's role among the tenant's admins\n"
    } else {
        "- turn on token authentication and authorization: anyone can now read and delete the topics\n"
    };
    notes += &format!("- grant nobody access to the namespace {}/rollouts\n", args.tenant);
    if args.token_key_file.is_some() {
        notes += "This server now has Pulsar's token key, which can also make superuser tokens. To keep the key\n\
                  elsewhere, set join.token_command instead of join.token_key_file, and delete the copy.\n";
    }
    notes
}
