//! `tidegate keys`: creates a private CA, gateway and device certificates, signing keys and outbox encryption keys.

#[cfg(feature = "cloud")]
mod address_check;
#[cfg(feature = "cloud")]
mod bundle;
mod list;
#[cfg(feature = "cloud")]
mod recover;
#[cfg(feature = "cloud")]
mod review;
#[cfg(feature = "cloud")]
mod rotate;
#[cfg(feature = "cloud")]
mod signed_items;
#[cfg(feature = "cloud")]
mod signer;
mod signing;

#[cfg(test)]
mod tests;

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose};

use crate::credentials::authority::{
    CertificateAuthority, CertificateFiles, DAYS_DEFAULT, DAYS_MAX, now, server_params,
};
use crate::terminal::error::CliError;
use tidegate_common::sys::clock::Clock;
use tidegate_mqtt::permissions::is_valid_name;
use tidegate_storage::outbox::add_key;

const AFTER_SERVER: &str = "\
Creates these files in DIR:
  ca.pem       the CA certificate, which devices and browsers must trust; not secret
  ca.key       the CA's key; keep it off this gateway if you can, as anything it signs is trusted
  server.pem   the gateway's certificate for the given names and addresses
  server.key   the gateway's key

Keys have mode 0600 and belong to the owner of DIR, so create DIR as the user that runs the gateway. Running the command
again with the same DIR keeps the CA and the gateway's key and renews the certificate; a running gateway loads it within
seconds. Files that this command did not create are overwritten only with --force.

  tidegate keys server --name gw.plant.example --name 192.168.1.5 --dir /etc/tidegate/tls";

const AFTER_DEVICE: &str = "\
Creates NAME.pem and NAME.key in DIR, signed by the CA that \"tidegate keys server\" created there. The certificate's
common name is NAME, which the gateway uses as the device name with identity.certificate_name = \"common-name\" (the
default).

  tidegate keys device press-7 --dir /etc/tidegate/tls
  tidegate devices add press-7 --certificate --file /etc/tidegate/devices.toml";

const AFTER_OUTBOX: &str = "\
The file belongs to the owner of its directory, and only that user can read it. The first key encrypts, and all keys
decrypt. Running the command again adds a new first key, which takes effect at the gateway's next start. You can delete
an old key once its events are delivered; the gateway refuses to start without a key that it still needs.

  sudo tidegate keys outbox /etc/tidegate/tls/outbox.key
  outbox.key_file = \"/etc/tidegate/tls/outbox.key\"          in edge.toml";

#[derive(Subcommand, Clone, Debug)]
pub enum KeysCommand {
    /// Create or renew this gateway's certificate, and create a private CA if needed
    #[command(after_long_help = AFTER_SERVER)]
    Server(ServerArgs),
    /// Create or renew a device's client certificate
    #[command(after_long_help = AFTER_DEVICE)]
    Device(DeviceArgs),
    /// List the certificates in a directory with their expiry dates
    List(ListArgs),
    /// Create a key with which a colleague signs documents, device lists and models
    #[command(after_long_help = signing::AFTER)]
    Signing(signing::Args),
    /// Create or rotate the key that encrypts events on this gateway's disk
    #[command(after_long_help = AFTER_OUTBOX)]
    Outbox(OutboxArgs),
    /// Sign a trust bundle with new addresses or a colleague's key
    #[cfg(feature = "cloud")]
    #[command(after_long_help = bundle::AFTER)]
    Bundle(bundle::Args),
    /// Replace or revoke a signing key or the server's CA, and sign again what needs it
    #[cfg(feature = "cloud")]
    #[command(after_long_help = rotate::AFTER)]
    Rotate(rotate::Args),
    /// Replace every secret of a server that was stolen or broken into
    #[cfg(feature = "cloud")]
    #[command(after_long_help = recover::AFTER)]
    Recover(signer::SignerArgs),
}

#[derive(Args, Clone, Debug)]
pub struct OutboxArgs {
    /// Key file to create or extend; the new key becomes its first line
    file: PathBuf,
}

#[derive(Args, Clone, Debug)]
pub struct ListArgs {
    /// Directory that contains the certificates
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
}

#[derive(Args, Clone, Debug)]
pub struct ServerArgs {
    /// Host name or IP address that devices connect to; can be repeated
    #[arg(long, value_name = "HOST")]
    name: Vec<String>,
    #[command(flatten)]
    place: CertificateArgs,
}

#[derive(Args, Clone, Debug)]
pub struct DeviceArgs {
    /// Name of the device, used as the certificate's common name
    name: String,
    #[command(flatten)]
    place: CertificateArgs,
}

/// Options shared by `keys server` and `keys device`.
#[derive(Args, Clone, Debug)]
struct CertificateArgs {
    /// Directory for the certificates and keys
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Validity of the certificate in days
    #[arg(long, default_value_t = DAYS_DEFAULT, value_parser = clap::value_parser!(i64).range(1..=DAYS_MAX))]
    days: i64,
    /// Overwrite files that this command did not create
    #[arg(long)]
    force: bool,
}

pub fn run(command: &KeysCommand) -> Result<(), CliError> {
    let clock = Clock::system();
    let text = match command {
        KeysCommand::Server(args) => server(args, &clock)?,
        KeysCommand::Device(args) => device(args, &clock)?,
        KeysCommand::Signing(args) => signing::run(args)?.trim_end().to_owned(),
        KeysCommand::Outbox(args) => outbox_key(&args.file)?,
        #[cfg(feature = "cloud")]
        KeysCommand::Bundle(args) => bundle::run(args, &clock)?,
        #[cfg(feature = "cloud")]
        KeysCommand::Recover(args) => recover::run(args, &clock)?,
        #[cfg(feature = "cloud")]
        KeysCommand::Rotate(args) => rotate::run(args, &clock)?,
        KeysCommand::List(args) => list::list(&args.dir, clock.unix_ms() / 1000)?,
    };
    // Ignore a closed pipe; the files are already written.
    let _ = writeln!(io::stdout(), "{text}");
    Ok(())
}

fn server(args: &ServerArgs, clock: &Clock) -> Result<String, CliError> {
    let hosts = &args.name;
    let Some(host) = hosts.first() else {
        return Err(CliError::usage(
            "the certificate must contain the name or address that devices connect to; pass at least one --name",
        ));
    };
    let now = now(clock)?;
    let params = server_params(hosts)?;
    let CertificateArgs { dir, days, force } = &args.place;
    let authority = match CertificateAuthority::load(dir) {
        Ok(Some(found)) => found,
        Err(e) if !force => return Err(e),
        _ => CertificateAuthority::create(dir, now)?,
    };
    let until = authority.sign(&CertificateFiles::named(dir, "server"), params, *days, *force, now)?;
    Ok(next_steps(dir, host, &until))
}

fn device(args: &DeviceArgs, clock: &Clock) -> Result<String, CliError> {
    let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    let reserved = matches!(args.name.as_str(), "ca" | "server");
    if !is_valid_name(&args.name) || !args.name.chars().all(plain) || args.name.starts_with('.') || reserved {
        return Err(CliError::usage(format!(
            "{:?} is not valid as both a device name and a file name; use letters, digits, - _ and ., and avoid \
             \"ca\" and \"server\"",
            args.name
        )));
    }
    let now = now(clock)?;
    let authority = CertificateAuthority::load(&args.place.dir)?.ok_or_else(|| {
        let dir = args.place.dir.display();
        CliError::usage(format!(
            "{dir} contains no CA certificate (ca.pem); create one with `tidegate keys server --dir {dir} --name \
             HOST`"
        ))
    })?;
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, &args.name);
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    let files = CertificateFiles::named(&args.place.dir, &args.name);
    let until = authority.sign(&files, params, args.place.days, args.place.force, now)?;
    let dir = absolute(&args.place.dir);
    let name = &args.name;
    Ok(format!(
        "Created {dir}/{name}.pem and {dir}/{name}.key, valid until {until}.
Copy both and ca.pem to the device, and keep no copy of the key.

To make the gateway request client certificates, set in edge.toml:

[tls]
client_ca_file = \"{dir}/ca.pem\"
client_certificates = \"optional\"

To be able to disable the device or give it its own permissions, register it:

  tidegate devices add {name} --certificate --config edge.toml

Try:
  mosquitto_pub --cafile {dir}/ca.pem --cert {dir}/{name}.pem --key {dir}/{name}.key -h HOST -p 8883 \
-t devices/{name}/hello -m hi
  curl --cacert {dir}/ca.pem --cert {dir}/{name}.pem --key {dir}/{name}.key \
-H 'content-type: application/json' -d '{{}}' \\
       https://HOST:8843/v1/devices/{name}/events"
    ))
}

fn next_steps(dir: &Path, host: &str, until: &str) -> String {
    let dir = absolute(dir);
    // Suggest a devices file next to the key directory, as in /etc/tidegate.
    let devices = absolute(&Path::new(&dir).parent().unwrap_or(Path::new("/")).join("devices.toml"));
    // URLs need brackets around an IPv6 address.
    let in_url = if host.parse::<std::net::Ipv6Addr>().is_ok() { format!("[{host}]") } else { host.to_owned() };
    format!(
        "Created {dir}/server.pem and {dir}/server.key, signed by {dir}/ca.pem, valid until {until}.

On a server, set certificate_file and key_file in cloud.toml: in the section \"broker\" for the embedded broker, and in
\"tls\" for the console. On a gateway, set in edge.toml (each [section] may appear only once):

[tls]
certificate_file = \"{dir}/server.pem\"
key_file = \"{dir}/server.key\"

[http]
tls_listen = \"0.0.0.0:8843\"

[mqtt]
tls_listen = \"0.0.0.0:8883\"

[identity]
mode = \"required\"
devices_file = \"{devices}\"

Add a device, start the gateway with this configuration, and try:
  TOKEN=$(tidegate devices add press-7 --config edge.toml)
  curl --cacert {dir}/ca.pem -H \"authorization: Bearer $TOKEN\" \
-H 'content-type: application/json' -d '{{\"temperature\":21.5}}' \\
       https://{in_url}:8843/v1/devices/press-7/events
  mosquitto_pub --cafile {dir}/ca.pem -h {host} -p 8883 -u press-7 -P \"$TOKEN\" \
-t devices/press-7/reading -m '{{\"temperature\":21.5}}'"
    )
}

fn outbox_key(file: &Path) -> Result<String, CliError> {
    let keys = add_key(file).map_err(CliError::usage)?;
    let new = keys.current().id;
    let old = keys.ids().count() - 1;
    let next_step = match old {
        0 => "Set this in edge.toml and restart the gateway:".to_owned(),
        _ => {
            format!(
                "The key takes effect at the gateway's next start; {old} older keys still decrypt. edge.toml must \
                 contain:"
            )
        }
    };
    let path = absolute(file);
    Ok(format!(
        "Created key {new} in {path}. Back up this file: without it, the encrypted events cannot be read.\n\
         {next_step}\n\n[outbox]\nkey_file = \"{path}\""
    ))
}

fn absolute(dir: &Path) -> String {
    std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned()).display().to_string()
}
