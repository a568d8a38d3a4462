//! `tidegate keys recover`: replaces every secret that the thief of a server has.
//!
//! Each run replaces all of them, so an interrupted one is simply repeated.

use std::fs;
use std::path::Path;

use super::review;
use super::signer::{Signer, SignerArgs, describe};
use crate::client::local_process::is_cloud_running;
use crate::credentials::bundle::{self, Changes};
use crate::credentials::new_key::NewKey;
use crate::credentials::operators;
use crate::credentials::passphrase::Passphrase;
use crate::credentials::server_certificate::ServerCertificate;
use crate::credentials::server_files::ADMIN_TOKEN;
use crate::installation::fleet_state;
use crate::installation::service::act_as_service;
use crate::terminal::error::CliError;
use crate::terminal::files::replace;
use tidegate_backup::repository::Password;
use tidegate_cloud::api::sessions;
use tidegate_cloud_config::CloudConfig;
use tidegate_common::security::local_token;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::{files, random};
use tidegate_config::PASSPHRASE_VARIABLE;
use tidegate_control::saved_operator_names;
use tidegate_fleet::join::SharedSecret;

pub(super) const AFTER: &str = "\
Install a new machine under the old address, and run \"tidegate restore\". Then run this command there while the server
is stopped. Never bring a root key to the old machine.

  sudo tidegate keys recover --key root-1.key

It replaces the CA, the server's key, the controller key, the join secret, the broker's secret and the backup's
password, and ends all operators' tokens and join tokens. It shows the new trust bundle before it signs. Then it prints
the rules, receivers, operators and sinks for review, and what is left to do.
Gateways return within a day of their running time.

Use the spare root key if you have rotated a key since the backup.";

pub(super) fn run(args: &SignerArgs, clock: &Clock) -> Result<String, CliError> {
    let mut signer = Signer::open(args, clock)?;
    let config = signer.config.clone();
    if is_cloud_running(&config) {
        return Err(CliError::usage(format!("the server is running at {}; stop it first", config.http.listen)));
    }
    fleet_state::ensure_present(&config)?;
    let (Some(controller_file), Some(join_secret)) = (&config.control.controller_key, &config.join.secret_file) else {
        return Err(CliError::usage("control.controller_key or join.secret_file is not set; restore cloud.toml"));
    };
    let controller = NewKey::generate()?;
    let new = signer.draft(&Changes { controller: Some(controller.public().clone()), ..Changes::default() })?;
    let has_own_ca = ServerCertificate::all_of(&config).iter().any(|certificate| certificate.issuer().is_some());
    let ca = if has_own_ca { ", with a new CA in place of this one" } else { "" };
    let plan = format!("This replaces the server's secrets, and signs this trust bundle{ca}:\n{}", describe(&new));
    signer.confirm(&plan, &["controller keys", "revoked keys"], &new)?;

    let review = review::describe(&config);
    end_sessions(&config)?;
    let mut former_operators = end_operator_tokens(&config)?;
    former_operators.extend(added_operators(&config)?);
    let broker_secret = config.broker.secret_file.as_ref().filter(|_| config.is_embedded);
    for file in broker_secret.into_iter().chain([join_secret]) {
        replace(file, &random::bytes::<32>(), 0o600)?;
    }
    replace(controller_file, controller.pem().as_bytes(), 0o600)?;
    let mut text = if has_own_ca { signer.save_with_new_ca(&new)? } else { signer.save(&new)? };
    text += "\nThe server has new secrets, and no earlier join token or operator's token is valid.\n";
    text += "All sessions and sign-in links have ended; \"tidegate operators link\" prints a new link.\n";
    if let Some(file) = &config.control.operators_file {
        add_admin(&config, file)?;
        text += &format!("The new token of admin is in {}.\n", file.with_file_name(ADMIN_TOKEN).display());
    }
    text += &replace_backup_password(&config, clock)?;
    text += &format!("\n{review}\nThe rest is up to you:");
    for step in remaining_steps(&config, has_own_ca, &former_operators) {
        text += &format!("\n  - {step}");
    }
    Ok(text)
}

/// Makes the server start a new repository. Returns the text to print.
///
/// A restore has done that too, but the server may have run with a thief's configuration since.
fn replace_backup_password(config: &CloudConfig, clock: &Clock) -> Result<String, CliError> {
    let Some(file) = &config.backup.password_file else { return Ok(String::new()) };
    let old = Password::read(file).ok();
    let mut text = "The backup starts a new repository, with a new password.\n".to_owned();
    let mut number = clock.unix_ms_or_zero() / 1000;
    let passphrase = match (Passphrase::in_use(), old) {
        // Only the passphrase vouches for the old number.
        (Some(passphrase), Some(old)) if old.is_from(passphrase.reveal()) => {
            number = number.max(old.number().saturating_add(1));
            passphrase
        }
        _ => {
            let new = Passphrase::generate();
            text += &format!(
                "Save its passphrase now, and not on the server. The earlier one opens only the old repositories:\n  \
                 {PASSPHRASE_VARIABLE}={}\n",
                new.reveal()
            );
            new
        }
    };
    Password::generate(passphrase.reveal(), number).save(file).map_err(CliError::usage)?;
    Ok(text)
}

fn end_sessions(config: &CloudConfig) -> Result<(), CliError> {
    let _service = act_as_service(&config.cloud.data_dir)?;
    sessions::end_all(&config.cloud.data_dir).map_err(|error| CliError::cannot_write(&config.cloud.data_dir, &error))
}

/// Returns the names of the operators who have lost their token.
fn end_operator_tokens(config: &CloudConfig) -> Result<Vec<String>, CliError> {
    let Some(file) = &config.control.operators_file else {
        let file = config.cloud.data_dir.join(local_token::FILE);
        let _service = act_as_service(&config.cloud.data_dir)?;
        files::remove_if_exists(&file).map_err(|e| CliError::cannot_write(&file, &e))?;
        return Ok(Vec::new());
    };
    let text = fs::read_to_string(file).map_err(|e| CliError::cannot_read(file, &e))?;
    let names = text.parse::<toml::Table>().unwrap_or_default().into_iter().map(|(name, _)| name);
    replace(file, operators::disable_all(&text).as_bytes(), 0o640)?;
    Ok(names.filter(|name| name != "admin").collect())
}

/// Returns the operators of the fleet's state, as far as this machine has seen them. The join secret seals them.
fn added_operators(config: &CloudConfig) -> Result<Vec<String>, CliError> {
    let _service = act_as_service(&config.cloud.data_dir)?;
    Ok(saved_operator_names(config))
}

fn add_admin(config: &CloudConfig, file: &Path) -> Result<(), CliError> {
    let secret = SharedSecret::new(random::bytes());
    let token = bundle::load(config)?
        .and_then(|signed| operators::login_token(&signed, config.http.listen.port(), secret))
        .ok_or_else(|| CliError::internal("the new trust bundle has no address"))?;
    let text = fs::read_to_string(file).map_err(|e| CliError::cannot_read(file, &e))?;
    let text = operators::add(&text, "admin", "admin", &token).map_err(CliError::internal)?;
    replace(&file.with_file_name(ADMIN_TOKEN), format!("{token}\n").as_bytes(), 0o600)?;
    replace(file, text.as_bytes(), 0o640)
}

fn remaining_steps(config: &CloudConfig, has_own_ca: bool, former_operators: &[String]) -> Vec<String> {
    let mut steps = Vec::new();
    if !has_own_ca && !ServerCertificate::all_of(config).is_empty() {
        steps.push("Replace the server's certificate and key, which another CA has issued.".to_owned());
    }
    if config.is_embedded {
        steps.push("Give gateways on their own and your programs the new CA and a new broker token.".to_owned());
    } else {
        steps
            .push("Replace Pulsar's token key, its copy on this server, and the server's token for Pulsar.".to_owned());
    }
    steps.push("Read all of cloud.toml and cloud.env, and take out what is not yours.".to_owned());
    steps.push("Change the passwords and tokens of the sinks, and the access to the backup's place.".to_owned());
    steps
        .push("Start the server. Repeat each \"tidegate gateways revoke\" and \"remove\" since the backup.".to_owned());
    steps.push(
        "Set each receiver again, with a new URL or token. The hidden part of a URL may be a thief's.".to_owned(),
    );
    steps.push("Check the silences in \"tidegate alerts\", and \"tidegate devices erase --list\".".to_owned());
    steps.push(
        "Repeat each push and device change since the backup. Gateways go back to the backup's documents at once, and \
         to its devices, also blocked ones, with the next device change or artifact key."
            .to_owned(),
    );
    steps.push("If an artifact key was on the old server, run \"tidegate keys rotate artifact\".".to_owned());
    if former_operators.is_empty() {
        steps.push("Check \"tidegate operators list\" for operators who need a new token.".to_owned());
    } else {
        let names = former_operators.join(", ");
        steps.push(format!(
            "Give those of these operators that are yours new tokens with \"tidegate operators add\": {names}."
        ));
    }
    steps.push(
        "Check \"tidegate gateways list\". Approve the keys of your later gateways, and remove strangers.".to_owned(),
    );
    steps
}
