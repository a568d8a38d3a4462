//! The `cloud.toml` that `tidegate init` writes, and the example that it may replace. `[pure]`

use super::staging::Place;
use super::{BUNDLE_FILE, InitArgs, OPERATORS_FILE, SERVICE_DIR, everywhere};
use tidegate_backup::repository::PASSWORD_FILE;
use tidegate_cloud_config::Pulsar;
use tidegate_config::CONFIG_DIR;

/// The names under which a Pulsar cluster's token, CA certificates and token key are copied to `SERVICE_DIR`.
pub const PULSAR_TOKEN: &str = "pulsar.token";
pub const PULSAR_CA: &str = "pulsar-ca.pem";
pub const PULSAR_KEY: &str = "pulsar.key";

const INSTALLED_DATA_DIR: &str = "/var/lib/tidegate-cloud";

/// The keys that `config/cloud.toml` sets once the installer or the package has put it in place.
const EXAMPLE: &str = r#"
    cloud = { data_dir = "/var/lib/tidegate-cloud" }
    lane = [{ name = "telemetry" }]
    sink = [{ kind = "files" }]
"#;

/// Returns whether `text` sets the same keys as the installed example. Its comments differ between releases.
pub fn is_example(text: &str) -> bool {
    let Ok(mut keys) = text.parse::<toml::Table>() else { return false };
    // The example has the header of every section, even if all of its keys are commented out.
    keys.retain(|_, section| section.as_table().is_none_or(|section| !section.is_empty()));
    EXAMPLE.parse::<toml::Table>().is_ok_and(|example| example == keys)
}

/// Returns the text of `cloud.toml`. `clusters` has a section for each cluster, and none for the embedded broker.
pub fn text(args: &InitArgs, place: &Place, clusters: &[Pulsar]) -> String {
    let data = if place.is_installed() { INSTALLED_DATA_DIR.to_owned() } else { format!("{CONFIG_DIR}/data") };
    let certificate = certificate_keys();
    let broker = match clusters.first() {
        Some(first) => cluster_keys(first, clusters),
        None => embedded_broker_keys(args),
    };
    // The key of `[join]` that says how gateways get their tokens for a Pulsar cluster.
    let issuer = match &args.token_command {
        Some(program) => format!("token_command = [{}]\n", quoted(&program.to_string_lossy())),
        None if args.token_key_file.is_some() => file_key("token_key_file", PULSAR_KEY),
        None => String::new(),
    };
    format!(
        "# Written by \"tidegate init\". Tidegate's config/cloud.toml explains every key.\n\
         # {CONFIG_DIR} is the directory of this file. After a change, \"tidegate config check\" says whether \
         gateways\n\
         # need a new trust bundle.\n\n\
         [cloud]\ndata_dir = \"{data}\"\n\n\
         [pulsar]\ntenant = {tenant}\n{broker}\n\
         [http]\nlisten = \"{api}\"\nanonymous_view = false\n\n\
         [tls]\n{certificate}\n\
         [[lane]]\nname = \"telemetry\"\n\n\
         [[sink]]\nkind = \"files\"\n\n\
         [backup]\n#dir = \"/mnt/backup/tidegate\"\npassword_file = \"{CONFIG_DIR}/{PASSWORD_FILE}\"\n\n\
         [control]\noperators_file = \"{CONFIG_DIR}/{OPERATORS_FILE}\"\n{controller}\n\
         [join]\nbundle_file = \"{CONFIG_DIR}/{BUNDLE_FILE}\"\n{secret}{issuer}required = true\n",
        tenant = quoted(&args.tenant),
        api = everywhere(args.api_port()),
        controller = file_key("controller_key", "controller.key"),
        secret = file_key("secret_file", "join.secret"),
    )
}

/// Returns the keys of `[pulsar]` for the first cluster, and the `[[cluster]]` tables if there are more.
fn cluster_keys(pulsar: &Pulsar, all: &[Pulsar]) -> String {
    // `PulsarArgs::sections` has made sure that each list has exactly one name.
    let name = |cluster: &Pulsar| quoted(&cluster.clusters.concat());
    let mut keys = format!(
        "service = {}\nadmin = {}\nclusters = [{}]\n",
        quoted(&pulsar.service),
        quoted(&pulsar.admin),
        all.iter().map(name).collect::<Vec<_>>().join(", "),
    );
    if pulsar.token_file.is_some() {
        keys += &file_key("token_file", PULSAR_TOKEN);
    }
    if pulsar.ca_file.is_some() {
        keys += &file_key("ca_file", PULSAR_CA);
    }
    if all.len() > 1 {
        for cluster in all {
            let service = quoted(&cluster.service);
            let admin = quoted(&cluster.admin);
            keys += &format!("\n[[cluster]]\nname = {}\nservice = {service}\nadmin = {admin}\n", name(cluster));
        }
    }
    keys
}

/// Returns the key of `[pulsar]` that selects the embedded broker, and the section `[broker]`.
fn embedded_broker_keys(args: &InitArgs) -> String {
    format!(
        "service = \"embedded\"\n\n\
         [broker]\nlisten = \"127.0.0.1:{local_port}\"\ntls_listen = \"{tls_listen}\"\n\
         {certificate}{secret}",
        local_port = args.local_port,
        tls_listen = everywhere(args.broker_port().unwrap_or_default()),
        certificate = certificate_keys(),
        secret = file_key("secret_file", "broker.secret"),
    )
}

fn certificate_keys() -> String {
    file_key("certificate_file", "server.pem") + &file_key("key_file", "server.key")
}

/// Returns the line that sets `key` to a file in the service's directory.
fn file_key(key: &str, file: &str) -> String {
    format!("{key} = \"{CONFIG_DIR}/{SERVICE_DIR}/{file}\"\n")
}

fn quoted(text: &str) -> String {
    toml::Value::from(text).to_string()
}
