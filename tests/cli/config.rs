//! Tests `tidegate config`, from key generation to a document that a gateway accepts, and the rejected cases.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::path::{Path, PathBuf};

use tidegate_fleet::artifact::PublicKey;

use crate::support::binary;
use crate::support::joining::{fake_token_with, join};
use crate::support::keys::Keys;
use crate::support::process::run;

/// A temporary directory in which CLI commands run.
struct ConfigWorkspace(tempfile::TempDir);

impl ConfigWorkspace {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.path(name), text).unwrap();
    }

    /// Runs `tidegate config` or `tidegate keys`. Arguments starting with `./` are files in this directory.
    fn config(&self, words: &[&str]) -> (i32, String, String) {
        let command = if words.first() == Some(&"signing") { "keys" } else { "config" };
        let words: Vec<String> = words
            .iter()
            .map(|word| {
                word.strip_prefix("./").map_or((*word).to_owned(), |name| self.path(name).display().to_string())
            })
            .collect();
        let words: Vec<&str> = [command].into_iter().chain(words.iter().map(String::as_str)).collect();
        let (code, out, err) = run(binary(), &words);
        let dir = format!("{}/", self.0.path().display());
        (code, out.replace(&dir, ""), err.replace(&dir, ""))
    }

    fn ok(&self, words: &[&str]) -> String {
        let (code, out, err) = self.config(words);
        assert_eq!(code, 0, "{words:?}: {out}{err}");
        out
    }

    fn refused(&self, words: &[&str]) -> String {
        let (code, out, err) = self.config(words);
        assert_eq!((code, out.as_str()), (64, ""), "{words:?}: {err}");
        err
    }

    /// Generates a key and returns its public key and ID.
    fn key(&self, name: &str) -> (String, String) {
        let out = self.ok(&["signing", name]);
        let after = |label: &str| out.lines().find_map(|line| line.strip_prefix(label)).unwrap().trim().to_owned();
        (after("public key"), after("key id"))
    }

    /// Writes a local configuration, and joins a fleet whose keys are in these files.
    fn gateway(&self, artifact: &str, controller: &str, root: &str) {
        self.gateway_revoking(artifact, controller, root, &[]);
    }

    fn gateway_revoking(&self, artifact: &str, controller: &str, root: &str, revoked: &[PublicKey]) {
        self.write(
            "edge.toml",
            "[gateway]\nid = \"press-7\"\ndata_dir = \"$CONFIG_DIR/data\"\n\
             [uplink]\npulsar = [\"pulsar://127.0.0.1\"]\ntoken = \"own-s3cret\"\n\
             [downlink]\nallowed_servers = [\"pulsar+ssl://broker.example\"]\n",
        );
        let key = |file| tidegate_fleet::artifact::SecretKey::from_pem(&fs::read(self.path(file)).unwrap()).unwrap();
        let keys = Keys { root: key(root), artifact: key(artifact), controller: key(controller) };
        join(&self.path("edge.toml"), &fake_token_with(&keys, revoked));
    }
}

const PRESS: &str =
    "[uplink]\npulsar = [\"pulsar+ssl://broker.example\"]\nbatch_bytes = \"2MiB\"\n\n[log]\nlevel = \"warn\"\n";

#[test]
fn cli_creates_key_and_signs_document_that_gateway_accepts() {
    let desk = ConfigWorkspace::new();
    let (_, anna_id) = desk.key("./anna.key");
    desk.key("./cloud.key");
    desk.key("./root.key");
    assert_eq!(fs::metadata(desk.path("anna.key")).unwrap().permissions().mode() & 0o777, 0o600);
    desk.gateway("anna.key", "cloud.key", "root.key");
    desk.write("press.toml", PRESS);

    let checked = desk.ok(&["check", "./press.toml"]);
    assert_eq!(
        checked,
        "press.toml: ok (document, without a version)\n  sets log.level, uplink.batch_bytes, uplink.pulsar\n"
    );
    desk.ok(&["check", "./press.toml", "--config", "./edge.toml"]);
    let signed = desk.ok(&[
        "sign",
        "./press.toml",
        "--sign",
        "./anna.key",
        "--version",
        "12",
        "--expires",
        "90d",
        "-o",
        "./press.signed",
    ]);
    assert_eq!(signed, format!("press.signed: signed by {anna_id}\n"));
    let verified = desk.ok(&["check", "./press.signed", "--config", "./edge.toml"]);
    assert!(verified.starts_with("press.signed: ok (document, version 12, until "), "{verified}");
    assert!(verified.contains(&format!("  signed by {anna_id}\n  sha256 ")), "{verified}");
    // To standard output as well, for pipes.
    let json = desk.ok(&["sign", "./press.toml", "--sign", "./anna.key", "--version", "12"]);
    assert!(json.starts_with("{\"payloadType\":\"application/vnd.tidegate.config.v1+toml\",\"payload\":\""), "{json}");

    assert!(desk.ok(&["check", "./press.signed"]).contains("the signature is not verified"));

    desk.write("next.toml", &PRESS.replace("2MiB", "3MiB").replace("[log]", "token = \"new-s3cret\"\n[log]"));
    let difference = "compared with press.signed\n  - uplink.batch_bytes = \"2MiB\"\n  \
                      + uplink.batch_bytes = \"3MiB\"\n  + uplink.token = (hidden)\n";
    let compared = desk.ok(&["check", "./next.toml", "--base", "./press.signed"]);
    assert!(compared.ends_with(difference), "{compared}");
    let compared = desk.ok(&["check", "./press.toml", "--base", "./press.toml"]);
    assert!(compared.ends_with("no setting differs from press.toml\n"), "{compared}");
}

#[test]
fn check_tells_a_local_configuration_from_a_document() {
    let desk = ConfigWorkspace::new();
    for name in ["edge.toml", "cloud.toml", "press.toml"] {
        desk.write(name, "[log]\nlevel = \"warn\"\n");
    }
    desk.write("prod.toml", "[pulsar]\ntenant = \"plant\"\n");
    assert!(desk.refused(&["check", "./press.toml", "--config", "./prod.toml"]).contains("configures a server"));
    desk.write("typo.toml", "[log]\nlevl = \"warn\"\n");
    assert!(desk.refused(&["check", "./press.toml", "--base", "./typo.toml"]).contains("log.levl"));
    for (line, kind) in [
        ("check ./prod.toml", "cloud"),
        ("check ./edge.toml", "edge"),
        ("check ./cloud.toml", "cloud"),
        ("check --config ./edge.toml", "edge"),
        ("check ./press.toml --role cloud", "cloud"),
        ("check ./press.toml", "document"),
        ("check ./cloud.toml --config ./edge.toml", "document"),
    ] {
        let out = desk.ok(&line.split(' ').collect::<Vec<_>>());
        assert!(out.contains(&format!(": ok ({kind}")), "{line}: {out}");
    }
}

#[test]
fn document_of_a_revoked_key_is_accepted_once_another_key_has_signed_it() {
    let desk = ConfigWorkspace::new();
    let (anna, anna_id) = desk.key("./anna.key");
    let (_, ben_id) = desk.key("./ben.key");
    desk.key("./cloud.key");
    desk.key("./root.key");
    desk.gateway_revoking("ben.key", "cloud.key", "root.key", &[PublicKey::parse(&anna).unwrap()]);
    desk.write("press.toml", PRESS);
    desk.ok(&["sign", "./press.toml", "--sign", "./anna.key", "--version", "1", "-o", "./press.signed"]);
    let verify = |file: &'static str| ["check", file, "--config", "./edge.toml"];
    assert_eq!(
        desk.refused(&verify("./press.signed")),
        format!(
            "tidegate: press.signed: revoked-key: the configuration document is signed by {anna_id}, which is revoked; \
             sign it again with another key\n"
        )
    );
    // Ben's signature is added next to Anna's.
    desk.ok(&["sign", "./press.signed", "--sign", "./ben.key", "-o", "./press.both"]);
    assert!(desk.ok(&verify("./press.both")).contains(&format!("signed by {ben_id}")));
}

#[test]
fn config_check_rejects_document_denied_by_rego_policy() {
    let desk = ConfigWorkspace::new();
    let policy = Path::new(env!("CARGO_MANIFEST_DIR")).join("config/policy.rego");
    fs::copy(policy, desk.path("policy.rego")).unwrap();
    desk.write("good.toml", &PRESS.replace("broker.example", "broker.example.com"));
    desk.write("bad.toml", "[uplink]\npulsar = [\"pulsar://10.0.0.1\"]\n[outbox]\nmax_bytes = \"16MiB\"\n");
    desk.ok(&["check", "./good.toml", "--policy", "./policy.rego"]);
    let err = desk.refused(&["check", "./bad.toml", "--policy", "./policy.rego"]);
    assert_eq!(
        err,
        "tidegate: bad.toml: denied by policy.rego: outbox.max_bytes is less than 100 MiB\n\
         bad.toml: denied by policy.rego: uplink.pulsar: 10.0.0.1 is not one of our hosts\n\
         bad.toml: denied by policy.rego: uplink.pulsar: pulsar://10.0.0.1:6650 has no TLS; write pulsar+ssl://\n"
    );
    desk.write("policy.rego", "package tidegate\nallow := true\n");
    let err = desk.refused(&["check", "./good.toml", "--policy", "./policy.rego"]);
    assert!(
        err.starts_with("tidegate: policy.rego: the policy has no set \"deny\" in package tidegate; start with "),
        "{err}"
    );
}

#[test]
fn cli_rejects_untrusted_unsigned_and_invalid_documents() {
    let desk = ConfigWorkspace::new();
    let (_, anna_id) = desk.key("./anna.key");
    let (_, cloud_id) = desk.key("./cloud.key");
    desk.key("./root.key");
    let (_, stranger_id) = desk.key("./stranger.key");
    desk.gateway("anna.key", "cloud.key", "root.key");
    desk.write("press.toml", PRESS);
    let sign = |key: &str, more: &[&str]| {
        let words: Vec<&str> = ["sign", "./press.toml", "--sign", key, "--version", "1", "-o", "./out"]
            .into_iter()
            .chain(more.iter().copied())
            .collect();
        desk.ok(&words);
    };
    let verify = || desk.refused(&["check", "./out", "--config", "./edge.toml"]);
    sign("./stranger.key", &[]);
    assert!(
        verify().contains(&format!("out: unknown-key: the configuration document is signed only by {stranger_id}"))
    );
    sign("./cloud.key", &[]);
    assert!(verify().contains(&format!(
        "out: wrong-role: the configuration document is signed by {cloud_id}, which is a controller key"
    )));
    sign("./anna.key", &["--expires", "2026-01-01T00:00:00Z"]);
    assert!(verify().contains("out: expired: the configuration document expired at 2026-01-01T00:00:00Z"));
    sign("./anna.key", &[]);
    let json = fs::read_to_string(desk.path("out")).unwrap();
    desk.write("out", &json.replace("\"payload\":\"W", "\"payload\":\"X"));
    assert!(verify().contains(&format!(
        "out: bad-signature: the signature by {anna_id} does not match the configuration document"
    )));
    desk.write("out", &json[..100]);
    assert!(
        verify()
            .contains("out is not a valid signed file: the signature envelope is invalid: the JSON input is truncated")
    );
    desk.write("out", PRESS);
    assert!(desk.ok(&["check", "./out", "--config", "./edge.toml"]).contains("  not signed; "));
    desk.write("out.signed", PRESS);
    assert!(desk.refused(&["check", "./out.signed", "--config", "./edge.toml"]).contains("has no signature"));

    // Signed or not, a document cannot set local-only keys, and errors include the line.
    desk.write("press.toml", "[log]\nlevel = \"warm\"\n[uplink]\ntenant = \"other\"\n[downlink]\nroot_keys = []\n");
    for words in
        [["check", "./press.toml"].as_slice(), &["sign", "./press.toml", "--sign", "./anna.key", "--version", "1"]]
    {
        let err = desk.refused(words);
        let lines: Vec<&str> = err.lines().collect();
        assert!(lines[0].starts_with("tidegate: press.toml:2:9: log.level: \"warm\" is not a log level"), "{err}");
        assert!(lines[1].starts_with("press.toml:4:1: uplink.tenant: is a local setting"), "{err}");
        assert!(lines[2].starts_with("press.toml:5:2: downlink: is a local setting"), "{err}");
        assert_eq!(lines[3], "press.toml: 3 errors");
    }
    desk.write("press.toml", "[uplink]\npulsar = [\"pulsar+ssl://a\"]\nca_file = \"/nowhere/ca.pem\"\n");
    desk.ok(&["check", "./press.toml"]);
    assert!(
        desk.refused(&["check", "./press.toml", "--config", "./edge.toml"])
            .contains("press.toml:3:11: uplink.ca_file: /nowhere")
    );
}

#[test]
#[ignore = "needs root"]
fn new_key_file_belongs_to_owner_of_its_directory() {
    const SERVICE: u32 = 4242;
    let desk = ConfigWorkspace::new();
    fs::create_dir(desk.path("tls")).unwrap();
    chown(desk.path("tls"), Some(SERVICE), Some(SERVICE)).unwrap();
    desk.key("./tls/controller.key");
    let made = fs::metadata(desk.path("tls/controller.key")).unwrap();
    assert_eq!((made.uid(), made.gid(), made.mode() & 0o777), (SERVICE, SERVICE, 0o600));
}

#[test]
fn config_and_key_command_usage_errors_include_remedies() {
    let desk = ConfigWorkspace::new();
    desk.key("./a.key");
    let before = fs::read(desk.path("a.key")).unwrap();
    assert!(desk.refused(&["signing", "./a.key"]).contains("already exists, and keys are never overwritten"));
    assert_eq!(fs::read(desk.path("a.key")).unwrap(), before);
    assert!(desk.refused(&["signing", "./none/a.key"]).contains("the directory of none/a.key does not exist"));
    desk.write("d.toml", "[document]\nversion = 3\nexpires = 2099-01-01T00:00:00Z\n");
    for (words, answer) in [
        (
            ["sign", "./d.toml", "--sign", "./d.toml"].as_slice(),
            "d.toml: the file does not contain an Ed25519 secret key",
        ),
        (
            &["sign", "./d.toml", "--sign", "./a.key", "--version", "4"],
            "the version in [document] differs from --version 4",
        ),
        (&["sign", "./d.toml", "--sign", "./a.key", "--expires", "1d"], "the expiry in [document] differs"),
        (&["sign", "./e.toml", "--sign", "./a.key"], "e.toml has no version; pass --version"),
        (
            &["sign", "./e.toml", "--sign", "./a.key", "--version", "1", "--expires", "soon"],
            "--expires: \"soon\" is not a valid duration",
        ),
        (&["sign", "./e.toml", "--sign", "./a.key", "--version", "0"], "0 is not in 1..=9007199254740991"),
        (&["sign", "./none.toml", "--sign", "./a.key"], "cannot read none.toml: No such file"),
        (&["check", "--base", "./d.toml"], "required arguments were not provided"),
    ] {
        desk.write("e.toml", "");
        let err = desk.refused(words);
        assert!(err.contains(answer), "{words:?}: {err}");
    }
    for command in ["check", "sign"] {
        let help = desk.ok(&[command, "--help"]);
        assert!(help.contains(&format!("tidegate config {command}")), "{help}");
    }
}
