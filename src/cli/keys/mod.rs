//! `tidegate keys`: creates a private CA, gateway and device certificates, signing keys and outbox encryption keys.

mod list;
mod signing;

#[cfg(test)]
mod tests;

use std::io::{self, Write as _};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use chrono::{DateTime, Datelike as _, Duration, Utc};
use clap::{Args, Subcommand};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    SanType, date_time_ymd,
};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;

use crate::shared::error::CliError;
use tidegate_common::security::certificates::Expiry;
use tidegate_common::sys::clock::{Clock, MIN_PLAUSIBLE_MS};
use tidegate_common::sys::{files, random};
use tidegate_mqtt::permissions::is_valid_name;
use tidegate_storage::outbox::add_key;
use tidegate_storage::service_user;

/// Validity of the private CA, chosen to outlast the machines that trust it.
const CA_DAYS: i64 = 20 * 365;

/// Default validity of a certificate. Apple's TLS stack rejects certificates from a private CA that are valid for
/// longer.
const DAYS_DEFAULT: i64 = 825;

/// Maximum validity of a certificate: ten years, for devices that cannot be serviced.
const DAYS_MAX: i64 = 3650;

const AFTER_SERVER: &str = "\
Creates these files in DIR:
  ca.pem       the CA certificate, which devices and browsers must trust; not secret
  ca.key       the CA's key; keep it off this gateway if you can, as anything it signs is trusted
  server.pem   the gateway's certificate for the given names and addresses
  server.key   the gateway's key

Keys have mode 0600 and belong to the owner of DIR, so create DIR as the user that runs the gateway. Running the command
again with the same DIR keeps the CA and the gateway's key and renews the certificate; a running gateway loads it within
seconds. Files that this command did not create are overwritten only with --force.

  tidegate keys server --name gw.plant.example --ip 192.168.1.5 --dir /etc/tidegate/tls";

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
    /// Create a key for signing documents, keyrings or assignments (see `tidegate config`)
    #[command(after_long_help = signing::AFTER)]
    Signing(signing::Args),
    /// Create or rotate the key that encrypts events on this gateway's disk
    #[command(after_long_help = AFTER_OUTBOX)]
    Outbox(OutboxArgs),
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
    /// Host name that devices connect to; can be repeated
    #[arg(long, value_name = "HOST")]
    name: Vec<String>,
    /// IP address that devices connect to; can be repeated
    #[arg(long, value_name = "ADDRESS")]
    ip: Vec<IpAddr>,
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
        KeysCommand::List(args) => list::list(&args.dir, clock.unix_ms() / 1000)?,
    };
    // Ignore a closed pipe; the files are already written.
    let _ = writeln!(io::stdout(), "{text}");
    Ok(())
}

fn server(args: &ServerArgs, clock: &Clock) -> Result<String, CliError> {
    let Some(host) = args.name.first().cloned().or_else(|| args.ip.first().map(ToString::to_string)) else {
        return Err(CliError::usage(
            "the certificate must contain the name or address that devices connect to; pass at least one --name or \
             --ip",
        ));
    };
    let now = now(clock)?;
    let mut params = CertificateParams::new(args.name.clone())
        .map_err(|e| CliError::usage(format!("invalid --name {}: {e}; use DNS host names", args.name.join(" "))))?;
    params.subject_alt_names.extend(args.ip.iter().map(|ip| SanType::IpAddress(*ip)));
    params.distinguished_name.push(DnType::CommonName, &host);
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let authority = CertificateAuthority::load_or_create(&args.place, now)?;
    let until = authority.sign("server", params, &args.place, now)?;
    Ok(next_steps(&args.place.dir, &host, &until))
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
    let until = authority.sign(&args.name, params, &args.place, now)?;
    let (dir, name) = (absolute(&args.place.dir), &args.name);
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
  mosquitto_pub --cafile {dir}/ca.pem --cert {dir}/{name}.pem --key {dir}/{name}.key -h HOST -p 8883 -t devices/{name}/hello -m hi
  curl --cacert {dir}/ca.pem --cert {dir}/{name}.pem --key {dir}/{name}.key -H 'content-type: application/json' -d '{{}}' \\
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
  curl --cacert {dir}/ca.pem -H \"authorization: Bearer $TOKEN\" -H 'content-type: application/json' -d '{{\"temperature\":21.5}}' \\
       https://{in_url}:8843/v1/devices/press-7/events
  mosquitto_pub --cafile {dir}/ca.pem -h {host} -p 8883 -u press-7 -P \"$TOKEN\" -t devices/press-7/reading -m '{{\"temperature\":21.5}}'"
    )
}

fn outbox_key(file: &Path) -> Result<String, CliError> {
    let keys = add_key(file).map_err(CliError::usage)?;
    let (new, old) = (keys.current().id, keys.ids().count() - 1);
    let what = match old {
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
        "Created key {new} in {path}. Back up this file: without it, the encrypted events cannot be read.\n{what}\n\n\
         [outbox]\nkey_file = \"{path}\""
    ))
}

fn absolute(dir: &Path) -> String {
    std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned()).display().to_string()
}

fn now(clock: &Clock) -> Result<DateTime<Utc>, CliError> {
    let now = DateTime::from_timestamp_millis(clock.unix_ms()).unwrap_or_default();
    // A clock that was never set would issue certificates that have already expired.
    if now.timestamp() < MIN_PLAUSIBLE_MS / 1000 {
        return Err(CliError::temporary(format!(
            "the system clock reads {now}, so the certificate would be invalid; set the clock first"
        )));
    }
    Ok(now)
}

/// Makes the certificate valid for `days` days from now. Validity starts yesterday, to tolerate clocks that are behind.
fn set_validity(params: &mut CertificateParams, now: DateTime<Utc>, days: i64) {
    let day = |at: DateTime<Utc>| {
        // Month and day numbers always fit in a `u8`.
        let small = |n: u32| u8::try_from(n).unwrap_or(1);
        date_time_ymd(at.year(), small(at.month()), small(at.day()))
    };
    params.not_before = day(now - Duration::days(1));
    params.not_after = day(now + Duration::days(days));
}

/// The private certificate authority stored in a key directory (`ca.pem` and `ca.key`).
struct CertificateAuthority {
    certificate: CertificateDer<'static>,
    issuer: Issuer<'static, KeyPair>,
    expiry: Expiry,
}

impl CertificateAuthority {
    fn load_or_create(options: &CertificateArgs, now: DateTime<Utc>) -> Result<Self, CliError> {
        match Self::load(&options.dir) {
            Ok(Some(found)) => return Ok(found),
            Err(e) if !options.force => return Err(e),
            _ => {}
        }
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        // Use a random name: two CAs with the same name confuse clients that trust both.
        params.distinguished_name.push(DnType::CommonName, format!("Tidegate authority {}", &random::hex16()[..8]));
        set_validity(&mut params, now, CA_DAYS);
        let key = KeyPair::generate().map_err(CliError::internal)?;
        let made = params.self_signed(&key).map_err(CliError::internal)?;
        let _link_owner = service_user::act_as_link_owner(&options.dir).map_err(CliError::usage)?;
        files::create_dir_durable(&options.dir).map_err(|e| CliError::cannot_write(&options.dir, &e))?;
        // Write the key first: a certificate without its key is useless and would block the next run.
        write(&options.dir.join("ca.key"), &key.serialize_pem(), 0o600)?;
        write(&options.dir.join("ca.pem"), &made.pem(), 0o644)?;
        let missing = || CliError::internal("cannot find the CA files that were just created");
        Self::load(&options.dir)?.ok_or_else(missing)
    }

    /// Loads the CA from `dir`. Returns `None` if there is no `ca.pem`.
    fn load(dir: &Path) -> Result<Option<Self>, CliError> {
        let (certificate_file, key_file) = (dir.join("ca.pem"), dir.join("ca.key"));
        let (certificate, key) = match (read(&certificate_file)?, read(&key_file)?) {
            (None, _) => return Ok(None),
            (Some(_), None) => {
                let (key, pem) = (key_file.display(), certificate_file.display());
                return Err(CliError::usage(format!(
                    "{key} is missing, so the CA {pem} cannot sign; restore it, or create a new CA with --force"
                )));
            }
            (Some(certificate), Some(key)) => (certificate, key),
        };
        let bad = |path: &Path, e: &dyn std::fmt::Display| {
            CliError::usage(format!("{}: {e}; create a new CA with --force", path.display()))
        };
        let der = CertificateDer::from_pem_slice(certificate.as_bytes()).map_err(|e| bad(&certificate_file, &e))?;
        let key = KeyPair::from_pem(&key).map_err(|e| bad(&key_file, &e))?;
        if public_key(&der).is_none_or(|public| public != key.public_key_raw()) {
            return Err(bad(
                &key_file,
                &format!("the key does not match the certificate {}", certificate_file.display()),
            ));
        }
        let expiry = Expiry::of(&certificate_file, std::slice::from_ref(&der));
        let expiry = expiry.ok_or_else(|| bad(&certificate_file, &"cannot parse the certificate"))?;
        let issuer = Issuer::from_ca_cert_der(&der, key).map_err(|e| bad(&certificate_file, &e))?;
        Ok(Some(Self { certificate: der, issuer, expiry }))
    }

    /// Creates or renews `{name}.pem` and returns its expiry date as text.
    ///
    /// An existing key is kept, so that a new certificate is never paired with an old key, even briefly.
    fn sign(
        &self,
        name: &str,
        mut params: CertificateParams,
        options: &CertificateArgs,
        now: DateTime<Utc>,
    ) -> Result<String, CliError> {
        if let Some(problem) = self.expiry.validity_error(now.timestamp()) {
            return Err(CliError::usage(format!(
                "{problem} (to replace the CA, create one in another directory and give its ca.pem to all devices)"
            )));
        }
        let (certificate_file, key_file) =
            (options.dir.join(format!("{name}.pem")), options.dir.join(format!("{name}.key")));
        let ours = match (read(&certificate_file)?, read(&key_file)?) {
            (Some(certificate), Some(key)) => self.issued_key(&certificate, &key),
            (None, None) => None,
            _ => None,
        };
        if ours.is_none()
            && !options.force
            && let Some(file) = [&certificate_file, &key_file].into_iter().find(|file| file.exists())
        {
            let file = file.display();
            return Err(CliError::usage(format!(
                "{file} already exists and was not issued by this CA; move it away, or overwrite it with --force"
            )));
        }
        // A certificate must not outlive its CA.
        let days = options.days.min(self.expiry.days_left(now.timestamp()));
        set_validity(&mut params, now, days);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.use_authority_key_identifier_extension = true;
        let kept = ours.is_some();
        let key = ours.map_or_else(KeyPair::generate, Ok).map_err(CliError::internal)?;
        let certificate = params.signed_by(&key, &self.issuer).map_err(CliError::internal)?;
        if !kept {
            write(&key_file, &key.serialize_pem(), 0o600)?;
        }
        write(&certificate_file, &certificate.pem(), 0o644)?;
        Ok(format!("{} ({days} days)", (now + Duration::days(days)).format("%Y-%m-%d")))
    }

    /// Returns the key if it matches the certificate and this CA signed the certificate.
    fn issued_key(&self, certificate: &str, key: &str) -> Option<KeyPair> {
        let der = CertificateDer::from_pem_slice(certificate.as_bytes()).ok()?;
        let key = KeyPair::from_pem(key).ok()?;
        let (_, leaf) = x509_parser::parse_x509_certificate(&der).ok()?;
        let (_, authority) = x509_parser::parse_x509_certificate(&self.certificate).ok()?;
        let signed = leaf.verify_signature(Some(authority.public_key())).is_ok();
        (signed && public_key(&der)? == key.public_key_raw()).then_some(key)
    }
}

fn public_key(der: &CertificateDer<'_>) -> Option<Vec<u8>> {
    let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
    Some(certificate.public_key().subject_public_key.data.to_vec())
}

fn read(path: &Path) -> Result<Option<String>, CliError> {
    match service_user::open(path).and_then(io::read_to_string) {
        Ok(text) => Ok(Some(text)),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(CliError::cannot_read(path, &e)),
    }
}

fn write(path: &Path, pem: &str, mode: u32) -> Result<(), CliError> {
    let _link_owner = service_user::act_as_link_owner(path).map_err(|e| CliError::cannot_write(path, &e))?;
    files::replace_private(path, pem.as_bytes(), mode).map_err(|e| CliError::cannot_write(path, &e))
}
