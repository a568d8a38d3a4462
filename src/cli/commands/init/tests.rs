//! Tests which files `tidegate init` creates and leaves alone, and the trust bundles that follow its first one.

use std::fs;
use std::os::unix::fs::MetadataExt as _;

use clap::Parser;

use super::staging::STAGING_DIR;
use super::*;
use crate::credentials::server_files::first_certificate;
use tidegate_fleet::artifact::BundleChain;
use tidegate_fleet::join::{JoinToken, TokenKind};

#[derive(Parser)]
struct Cli {
    #[command(flatten)]
    args: InitArgs,
}

fn init(place: &Place, options: &str) -> Result<String, CliError> {
    let cli = Cli::try_parse_from(format!("init {options}").split(' ')).map_err(CliError::usage)?;
    create(&cli.args, place, &Clock::system()).map(|secrets| secrets.login)
}

fn place(dir: &Path) -> Place {
    Place::of(Some(dir), Path::new("/")).unwrap()
}

fn load(dir: &Path) -> CloudConfig {
    let (config, warnings) = CloudConfig::load(Some(&dir.join(CONFIG_FILE)), &Env::empty()).unwrap();
    assert_eq!(warnings, []);
    config
}

fn entries(dir: &Path) -> Vec<String> {
    let mut names: Vec<_> = fs::read_dir(dir).unwrap().map(|e| e.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

#[test]
fn init_creates_a_consistent_server_for_names_and_ip_addresses() {
    for (name, host) in
        [("Cloud.example", "cloud.example"), ("192.0.2.7", "192.0.2.7"), ("2001:db8::7", "[2001:db8::7]")]
    {
        let dir = tempfile::tempdir().unwrap();
        let login = init(&place(dir.path()), &format!("--name {name} --port 443")).unwrap();
        let config = load(dir.path());
        assert_eq!(bundle::problems(&config), [""; 0]);
        assert!(config.join.required && config.http.anonymous_view == Some(false));
        let token = JoinToken::parse(&login, TokenKind::Operator).unwrap();
        let bundle = token
            .verify(&BundleChain::decode(&fs::read_to_string(dir.path().join(BUNDLE_FILE)).unwrap()).unwrap())
            .unwrap();
        assert_eq!(bundle.addresses, [format!("{host}:443"), token.address]);
        assert_eq!(bundle.broker.pulsar, [format!("pulsar+ssl://{host}:443")]);
        for private in ["offline-keys", "admin.token", "cloud/ca.key", "cloud/broker.secret", "cloud/join.secret"] {
            assert_eq!(fs::metadata(dir.path().join(private)).unwrap().mode() & 0o077, 0, "{private}");
        }
    }
}

#[test]
fn failed_init_leaves_nothing_and_second_init_overwrites_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let place = place(dir.path());
    for (options, words) in [
        ("--name https://a", "without a scheme"),
        ("--name a --port 8900", "port 8900 is already in use"),
        ("--name a --tenant a/b", "pulsar.tenant"),
        ("--name a --token-file t", "--pulsar"),
        ("--name a --pulsar pulsar://a --cluster c --token-file t", "--token-key-file"),
        ("--name a --pulsar pulsar://127.0.0.1:1 --cluster c", "cannot connect to 127.0.0.1:1"),
    ] {
        let error = init(&place, options).unwrap_err().message;
        assert!(error.contains(words), "{options}: {error}");
        assert_eq!(entries(dir.path()), [""; 0], "{options}");
    }
    init(&place, "--name a").unwrap();
    let root = || fs::read(dir.path().join("offline-keys/root-1.key")).unwrap();
    let before = root();
    assert!(init(&place, "--name a").unwrap_err().message.contains("cloud.toml already exists"));
    fs::remove_file(dir.path().join(CONFIG_FILE)).unwrap();
    assert!(init(&place, "--name a").unwrap_err().message.contains("offline-keys already exists"));
    assert_eq!(root(), before);
}

#[test]
fn init_starts_over_after_a_power_cut_while_it_moved_its_files() {
    let dir = tempfile::tempdir().unwrap();
    init(&place(dir.path()), "--name a").unwrap();
    let complete = entries(dir.path());
    fs::create_dir(dir.path().join(STAGING_DIR)).unwrap();
    for name in [CONFIG_FILE, BUNDLE_FILE] {
        fs::rename(dir.path().join(name), dir.path().join(STAGING_DIR).join(name)).unwrap();
    }
    init(&place(dir.path()), "--name b").unwrap();
    assert_eq!((entries(dir.path()), bundle::problems(&load(dir.path()))), (complete, Vec::new()));
}

#[test]
fn init_replaces_only_the_untouched_example_of_the_installer() {
    let root = tempfile::tempdir().unwrap();
    assert!(Place::of(None, root.path()).is_err_and(|e| e.message.contains("--dir")));
    let installer = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/install.sh");
    let mut install = Command::new("sh");
    install.args([installer, "--role", "cloud", "--binary", "/bin/true", "--root"]).arg(root.path());
    assert!(install.output().unwrap().status.success());
    // Only root can give the directory to another user.
    let user = rustix::process::geteuid().as_raw();
    let service = if user == 0 { 10_001 } else { user };
    std::os::unix::fs::chown(root.path().join("etc/tidegate/tls"), Some(service), None).unwrap();
    let place = Place::of(None, root.path()).unwrap();
    let (file, options) = (place.dir.join(CONFIG_FILE), "--name a --port 1 --local-port 2");
    let example = fs::read_to_string(&file).unwrap();
    fs::write(&file, example.replace("#tenant =", "tenant =")).unwrap();
    assert!(init(&place, options).unwrap_err().message.contains("cloud.toml already exists"));
    fs::write(&file, example).unwrap();
    init(&place, options).unwrap();
    assert_eq!(load(&place.dir).broker.dir, Path::new("/var/lib/tidegate-cloud/broker"));
    let owner = |name: &str| fs::metadata(place.dir.join(name)).unwrap().uid();
    assert_eq!(["cloud", "cloud/ca.key"].map(owner), [service; 2]);
    assert_eq!(
        ["offline-keys", "offline-keys/root-1.key", ADMIN_TOKEN, CONFIG_FILE, BUNDLE_FILE].map(owner),
        [user; 5]
    );
}

#[test]
fn trust_bundle_check_names_what_differs_from_configuration_or_certificate() {
    let (dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    init(&place(dir.path()), "--name a").unwrap();
    init(&place(other.path()), "--name b").unwrap();
    let (config, other) = (load(dir.path()), load(other.path()));
    let found = |change: &dyn Fn(&mut CloudConfig)| {
        let mut config = config.clone();
        change(&mut config);
        bundle::problems(&config).join("\n")
    };
    assert!(found(&|c| c.pulsar.tenant.push('x')).contains("does not match pulsar.tenant"));
    let controller = found(&|c| c.control.controller_key.clone_from(&other.control.controller_key));
    assert!(controller.contains("does not match control.controller_key"));
    assert!(found(&|c| c.broker.tls_listen = Some(([0; 4], 443).into())).contains("port of broker.tls_listen"));
    let foreign = found(&|c| c.tls = other.tls.clone());
    assert!(foreign.contains("no CA that issued") && foreign.contains("has the address a:6651"), "{foreign}");
}

#[test]
fn trust_bundle_follows_a_migration_to_pulsar() {
    let dir = tempfile::tempdir().unwrap();
    init(&place(dir.path()), "--name a").unwrap();
    let mut config = load(dir.path());
    let ca_file = dir.path().join("cloud/server.pem");
    let ca = first_certificate(&ca_file).unwrap();
    config.is_embedded = false;
    config.pulsar.service = "pulsar+ssl://pulsar:6651".to_owned();
    config.pulsar.clusters = vec!["east".to_owned()];
    config.pulsar.ca_file = Some(ca_file);
    assert!(bundle::problems(&config).concat().contains("does not match pulsar.service"));
    let old = bundle::load(&config).unwrap().unwrap().bundle;
    let new = bundle::next(&config, Some(&old), &Changes::default()).unwrap();
    assert_eq!((new.addresses, new.broker.pulsar), (vec!["a:8900".to_owned()], vec![config.pulsar.service]));
    assert_eq!((new.broker.cluster, &new.broker.cas[0].0[..]), (old.broker.cluster, &ca[..]));
    assert_eq!((new.cas, new.former_cas), (old.cas, Vec::new()));
}
