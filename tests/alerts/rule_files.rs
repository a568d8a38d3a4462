//! Tests the commands and the API for rules and receivers: files, roles and secrets.

use std::fs;

use serde_json::{Value, json};

use super::center::{Center, RULES, status_of};
use tidegate_fleet::artifact::Sha256Digest;

const DESCRIPTIONS: &str = "/v1/descriptions";
const MATCHES: &str = "the fleet matches the directory\n";
const RECEIVERS: &str = "/v1/alerts/receivers";

#[test]
fn file_of_rules_is_applied_once_and_overwrites_nobody_unasked() {
    let center = Center::start();
    let apply = |text: &str, options: &str, code| center.apply("alerts.toml", text, options, code);
    let text = "[[alert]]\nname = \"warm\"\nlabels = { kind = \"freezer\" }\nseries = \"temp\"\nabove = -15.1\n\n\
                [[alert]]\nname = \"gateway-offline\"\nfor = \"30min\"\n";
    assert!(apply(text, "", 0).contains("+ [[alert]] name = \"gateway-offline\", for = \"30min\"\n"));
    assert_eq!(apply(text, "", 0), MATCHES);
    assert_eq!(center.exported_alerts(), text);
    assert!(apply(&text.replace("-15.1", "-16"), "--dry-run", 1).contains("nothing was changed"));

    center.run("alerts set audit-gap --enabled false --yes", 0);
    assert_eq!(status_of(&center.server.get(RULES).unwrap(), "audit-gap")["rule"]["enabled"], false);
    assert!(apply(text, "", 64).contains("- [[alert]] name = \"audit-gap\", enabled = false"));
    apply(text, "--yes", 0);
    assert_eq!(center.exported_alerts(), text);
    assert!(center.run("alerts remove audit-gap", 64).contains("--enabled false"));
    assert!(center.run("alerts set warm --below 0", 64).contains("above is less than below"));

    let post = |change: Value| center.request(&center.server.token(), "POST", DESCRIPTIONS, &change);
    assert_eq!(post(json!({ "version": 1, "rules": [] })).0, 409);
    for refusal in [
        apply(&format!("{text}topic = \"siren\"\n"), "", 64),
        post(json!({ "version": 3, "rules": [{ "topic": "siren" }] })).1,
    ] {
        assert!(refusal.contains("only a rule in edge.toml or in a signed document"), "{refusal}");
    }
}

#[test]
fn receivers_need_an_admin_and_their_secrets_never_come_back() {
    let mut center = Center::start();
    let admin = center.server.token();
    let operators = center.server.path("operators.toml");
    let otto = format!("otto = {{ role = \"operator\", token = \"{}\" }}\n", Sha256Digest::of(b"otto"));
    fs::write(&operators, otto + &fs::read_to_string(&operators).unwrap()).unwrap();
    let password = center.file("password", "s3cret-password\n");
    let mail = "--url smtps://s3cret-user@127.0.0.1:1 --from a@example.com --to b@example.com";
    let mut said = center.run(&format!("alerts receivers set mail {mail} --secret-file {password}"), 0);
    said += &center.run("alerts receivers set chat --url https://127.0.0.1:1/s3cret-path --format chat", 0);
    said += &center.run("alerts receivers set chat --severity critical", 0);
    said += &center.run("alerts receivers set mail --url smtps://s3cret-user@elsewhere.example", 64);
    said += &center.run("alerts receivers", 0);

    // The cloud still has all secrets, whether a file has them or not.
    let shown = center.exported_alerts();
    let whole = shown
        .replace("{ env = \"NOTIFY_CHAT_URL\" }", "\"https://127.0.0.1:1/s3cret-path\"")
        .replace("{ env = \"NOTIFY_MAIL_URL\" }", "\"smtps://s3cret-user@127.0.0.1:1\"")
        .replace("{ env = \"NOTIFY_MAIL_TOKEN\" }", "{ file = \"../password\" }");
    let apply = |text: &str| center.apply("alerts.toml", text, "", 0);
    for text in [&shown, &whole, ""] {
        assert_eq!(apply(text), MATCHES);
    }
    center.file("password", "s3cret-other");
    assert!(apply(&whole).contains("the secrets of mail changed"));

    let post = |token: &str, change: Value| center.request(token, "POST", DESCRIPTIONS, &change);
    assert_eq!(center.request("otto", "GET", RECEIVERS, &Value::Null).0, 403);
    assert_eq!(post("otto", json!({ "version": 4, "receivers": [] })).0, 403);
    assert_eq!(post("otto", json!({ "version": 4, "rules": [] })).0, 200);
    assert_eq!(post(&admin, json!({ "version": 4, "receivers": ["https://a/s3cret"] })).0, 400);
    assert_eq!(post(&admin, json!({ "version": 4, "receivers": [{ "name": "a", "url": "ftp://s3cret" }] })).0, 422);
    let replay = json!({ "topic": "tidegate/rollouts/descriptions", "target": "download" });
    let (_, refusal) = center.request(&admin, "POST", "/v1/replays", &replay);
    assert!(refusal.contains("the fleet's secrets"), "{refusal}");

    center.run("alerts receivers remove chat", 0);
    center.server.wait_until("/v1/operator-log", |log| log.to_string().contains("removed receiver chat"));
    for path in [DESCRIPTIONS, RECEIVERS, RULES, "/v1/alerts", "/v1/operator-log", "/v1/status"] {
        said += &center.request(&admin, "GET", path, &Value::Null).1;
    }
    let all = shown + &said + &center.server.log();
    assert!(!all.contains("s3cret"), "{all}");
}
