//! The `cloud.toml` that `tidegate init` writes, and the example that it may replace. [pure]

use super::staging::Place;
use super::{BUNDLE_FILE, InitArgs, OPERATORS_FILE, SERVICE_DIR};
use tidegate_config::{CONFIG_DIR, cloud};

pub const PULSAR_TOKEN: &str = "pulsar.token";
pub const PULSAR_CA: &str = "pulsar-ca.pem";
pub const PULSAR_KEY: &str = "pulsar.key";

const INSTALLED_DATA_DIR: &str = "/var/lib/tidegate-cloud";

/// The keys that `config/cloud.toml` sets once the installer or the package has put it in place.
const EXAMPLE: &str = r#"
    broker = { dir = "/var/lib/tidegate-cloud/broker" }
    lane = [{ name = "telemetry" }]
    sink = [{ kind = "files", dir = "/var/lib/tidegate-cloud/events" }]
    models = { dir = "/var/lib/tidegate-cloud/models" }
"#;

/// Returns whether `text` sets the same keys as the installed example. Its comments differ between releases.
pub fn is_example(text: &str) -> bool {
    let Ok(mut keys) = text.parse::<toml::Table>() else { return false };
    keys.retain(|_, section| section.as_table().is_none_or(|section| !section.is_empty()));
    EXAMPLE.parse::<toml::Table>().is_ok_and(|example| example == keys)
}

pub fn text(args: &InitArgs, place: &Place, pulsar: Option<&cloud::Pulsar>) -> String {
    let quoted = |text: &str| toml::Value::from(text).to_string();
    let own = |key: &str, file: &str| format!("{key} = \"{CONFIG_DIR}/{SERVICE_DIR}/{file}\"\n");
    let own_if = |is_given: bool, key, file| if is_given { own(key, file) } else { String::new() };
    let data = if place.is_installed() { INSTALLED_DATA_DIR.to_owned() } else { format!("{CONFIG_DIR}/data") };
    let certificate = own("certificate_file", "server.pem") + &own("key_file", "server.key");
    let broker = match pulsar {
        Some(pulsar) => format!(
            "service = {}\nadmin = {}\nclusters = [{}]\n{}{}",
            quoted(&pulsar.service),
            quoted(&pulsar.admin),
            quoted(&pulsar.clusters.concat()),
            own_if(pulsar.token_file.is_some(), "token_file", PULSAR_TOKEN),
            own_if(pulsar.ca_file.is_some(), "ca_file", PULSAR_CA),
        ),
        None => format!(
            "service = \"embedded\"\n\n\
             [broker]\nlisten = \"127.0.0.1:{}\"\ntls_listen = \"{}\"\n{certificate}{}dir = \"{data}/broker\"\n",
            args.local_port,
            args.listen(args.broker_port().unwrap_or_default()),
            own("secret_file", "broker.secret"),
        ),
    };
    let issuer = match &args.token_command {
        Some(program) => format!("token_command = [{}]\n", quoted(&program.to_string_lossy())),
        None => own_if(args.token_key_file.is_some(), "token_key_file", PULSAR_KEY),
    };
    format!(
        "# Written by \"tidegate init\". Tidegate's config/cloud.toml explains every key.\n\
         # {CONFIG_DIR} is the directory of this file. After a change, \"tidegate doctor config\" says whether gateways\n\
         # need a new trust bundle.\n\n\
         [pulsar]\ntenant = {tenant}\n{broker}\n\
         [http]\nlisten = \"{api}\"\nanonymous_view = false\n\n\
         [tls]\n{certificate}\n\
         [[lane]]\nname = \"telemetry\"\n\n\
         [[sink]]\nkind = \"files\"\ndir = \"{data}/events\"\n\n\
         [control]\noperators_file = \"{CONFIG_DIR}/{OPERATORS_FILE}\"\n{controller}\n\
         [join]\nbundle_file = \"{CONFIG_DIR}/{BUNDLE_FILE}\"\n{secret}{issuer}required = true\n\n\
         [models]\ndir = \"{data}/models\"\n",
        tenant = quoted(&args.tenant),
        api = args.listen(args.api_port()),
        controller = own("controller_key", "controller.key"),
        secret = own("secret_file", "join.secret"),
    )
}
