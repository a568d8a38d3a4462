//! `tidegate broker provision` against a real broker.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};

use crate::broker::provision::{api, config_for, everything, failure, provision};
use crate::cloud::history::eventually;
use crate::support::broker::{Broker, Options};
use crate::support::certificates::certificates;
use crate::support::pulsar_client::{client, receive, send};
use tidegate_cli::commands::broker::provision::{ProvisionArgs, run};
use tidegate_cloud_config::{CloudConfig, Cluster, Lane};
use tidegate_pulsar::admin::{Change, Verb};

fn lane(name: &str, partitions: u32) -> Lane {
    Lane { name: name.into(), partitions }
}

#[test]
fn second_provisioning_run_changes_nothing() {
    let broker = Broker::shared();
    let mut config = config_for(&broker, "twice");
    config.lanes = vec![lane("alarms", 1), lane("telemetry", 3)];
    let first = provision(&config, false).unwrap();
    assert!(first.contains("done: 21 steps"), "{first}");

    let api = api(&broker);
    let before = everything(&api);
    assert_eq!(before["topics"]["persistent://twice/telemetry/telemetry-partition-2"], json!(["tidegate-cloud"]));
    assert_eq!(before["topics"]["persistent://twice/telemetry/episodes-partition-0"], json!(["tidegate-cloud"]));
    assert_eq!(before["topics"]["persistent://twice/telemetry/alarms-dead"], json!(["tidegate-cloud"]));
    assert_eq!(before["namespaces"]["twice/telemetry"]["retention_policies"]["retentionTimeInMinutes"], 7 * 1440);
    for namespace in ["telemetry", "control", "reports", "rollouts", "models", "replays"] {
        let is_on = !["control", "reports"].contains(&namespace);
        assert_eq!(api.namespace_deduplication("twice", namespace).unwrap(), Some(is_on), "{namespace}");
    }
    // The log has unlimited retention, reports do not; auto-created topics are not partitioned.
    let policies = |namespace: &str| before["namespaces"][format!("twice/{namespace}")].clone();
    let kept =
        |minutes: i64, megabytes: i64| json!({ "retentionTimeInMinutes": minutes, "retentionSizeInMB": megabytes });
    assert_eq!(policies("rollouts")["retention_policies"], kept(-1, -1));
    assert_eq!(policies("reports")["retention_policies"], kept(3 * 1440, 2048));
    assert_eq!(policies("control")["retention_policies"], kept(-1, 1024));
    assert_eq!(policies("control")["bundles"]["numBundles"], 64);
    assert_eq!(policies("rollouts")["autoTopicCreationOverride"]["topicType"], "non-partitioned");

    let second = provision(&config, false).unwrap();
    assert!(second.contains("nothing to do"), "{second}");
    for namespace in ["twice/telemetry", "twice/control", "twice/reports", "twice/rollouts", "twice/models"] {
        assert_eq!(everything(&api)["namespaces"][namespace], before["namespaces"][namespace]);
    }

    // A pipeline gets its permissions before it has sent an update.
    broker.admin("POST", "persistent/twice/models/updates/permissions/pipeline", r#"["produce"]"#);
    broker.admin("POST", "persistent/twice/models/results/permissions/pipeline", r#"["consume"]"#);
}

#[test]
fn provisioning_dry_run_prints_plan_and_changes_nothing() {
    let broker = Broker::start_with(Options { name: Some("dry"), ..Options::default() }); // dedicated broker: other tests would change the compared state
    let config = config_for(&broker, "dry");
    let api = api(&broker);
    let empty = everything(&api);
    let plan = provision(&config, true).unwrap();
    assert_eq!(everything(&api), empty);
    assert!(plan.contains("1. dry: create tenant dry, allowed in dry\n"), "{plan}");
    assert!(plan.contains("create topic telemetry with 4 partitions"), "{plan}");
    assert!(plan.contains("17 steps to do; --dry-run: nothing was changed"), "{plan}");

    let done = provision(&config, false).unwrap();
    assert!(done.contains("done: 17 steps"), "{done}");
    let full = everything(&api);
    assert_ne!(full, empty);
    let mut wider = config.clone();
    wider.lanes[0].partitions = 6;
    assert!(provision(&wider, true).unwrap().contains("grow topic telemetry from 4 to 6 partitions"));
    assert_eq!(everything(&api), full);
}

#[test]
fn provisioning_adds_subscribed_partitions_and_never_removes_any() {
    let broker = Broker::shared();
    let api = api(&broker);
    let mut config = config_for(&broker, "grow");
    config.lanes = vec![lane("telemetry", 2)];
    provision(&config, false).unwrap();
    config.lanes = vec![lane("telemetry", 5)];
    let grown = provision(&config, false).unwrap();
    assert!(grown.contains("grow topic telemetry from 2 to 5 partitions"), "{grown}");
    for i in 0..5 {
        let path = format!("persistent/grow/telemetry/telemetry-partition-{i}/subscriptions");
        assert_eq!(api.get::<Value>(&path).unwrap(), Some(json!(["tidegate-cloud"])), "{i}");
    }

    config.lanes = vec![lane("telemetry", 3), lane("new", 1)];
    let before = everything(&api)["topics"].clone();
    let (error, code) = failure(&config);
    assert!(error.contains("lane \"telemetry\" has 5 partitions at shared and 3 in the configuration"), "{error}");
    assert!(error.contains("set partitions = 5"), "{error}");
    assert_eq!(code, 64);
    assert_eq!(only("grow", &everything(&api)["topics"]), only("grow", &before), "nothing may change before an error");
}

/// Returns one tenant's topics, because other tests share the broker.
fn only(tenant: &str, topics: &Value) -> Vec<String> {
    let prefix = format!("persistent://{tenant}/");
    topics.as_object().unwrap().keys().filter(|k| k.starts_with(&prefix)).cloned().collect()
}

#[test]
fn provisioning_raises_weaker_settings_and_keeps_stronger_ones() {
    let broker = Broker::shared();
    let api = api(&broker);
    let put = |path: &str, body: Value| {
        api.change(&Change { verb: Verb::Put, path: path.into(), body: Some(body) }).unwrap();
    };
    put("tenants/mixed", json!({ "adminRoles": ["ops"], "allowedClusters": ["shared"] }));
    let policies = json!({
        "deduplicationEnabled": false,
        "message_ttl_in_seconds": 60,
        "retention_policies": { "retentionTimeInMinutes": -1, "retentionSizeInMB": 1 },
        "inactive_topic_policies": {
            "inactiveTopicDeleteMode": "delete_when_subscriptions_caught_up", "maxInactiveDurationSeconds": 7, "deleteWhileInactive": true },
    });
    put("namespaces/mixed/telemetry", policies);
    put("persistent/mixed/telemetry/telemetry/partitions", json!(4));
    put("persistent/mixed/telemetry/telemetry-partition-2/subscription/tidegate-cloud", json!("latest"));

    let text = provision(&config_for(&broker, "mixed"), false).unwrap();
    assert!(text.contains("turn deduplication on in mixed/telemetry"), "{text}");
    assert!(
        text.contains("raise retention of mixed/telemetry from forever up to 1 MiB to forever up to 10 GiB"),
        "{text}"
    );
    assert!(text.contains("note: shared: mixed/telemetry keeps forever up to 10 GiB"), "{text}");
    assert!(text.contains("warning: shared: mixed/telemetry drops unconsumed events after 60 s"), "{text}");
    assert!(text.contains("create subscription tidegate-cloud on telemetry-partition-3,"), "{text}");
    assert!(!text.contains("on telemetry-partition-2,"), "{text}");

    let now = everything(&api);
    assert_eq!(now["tenants"]["mixed"]["adminRoles"], json!(["ops"]));
    let namespace = &now["namespaces"]["mixed/telemetry"];
    let inactive = &namespace["inactive_topic_policies"];
    assert_eq!(inactive["deleteWhileInactive"], false);
    assert_eq!(inactive["maxInactiveDurationSeconds"], 7);
    assert_eq!(namespace["message_ttl_in_seconds"], 60);
    assert!(provision(&config_for(&broker, "mixed"), false).unwrap().contains("nothing to do"));
}

#[test]
fn provisioned_subscription_starts_at_the_earliest_event() {
    let broker = Broker::shared();
    let mut config = config_for(&broker, "holds");
    config.lanes = vec![lane("telemetry", 3)];
    provision(&config, false).unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let client = client(&broker.service_url()).await;
        let topic = "persistent://holds/telemetry/telemetry";
        let events: Vec<_> = (0..30).map(|i| (format!("device-{}", i % 7), format!("event {i}"))).collect();
        send(&client, topic, "early", &events).await;

        let mut got = receive(&client, topic, "tidegate-cloud", 30, Duration::from_millis(500)).await;
        let mut wanted = events.clone();
        got.sort();
        wanted.sort();
        assert_eq!(got, wanted);

        // All of it is consumed now. A subscription that is made later still begins at the first event: retention kept it.
        config.pulsar.subscription = "second".into();
        let config = config.clone();
        tokio::task::spawn_blocking(move || provision(&config, false).unwrap()).await.unwrap();
        let mut got = receive(&client, topic, "second", 30, Duration::from_millis(500)).await;
        got.sort();
        assert_eq!(got, wanted);
    });
}

#[test]
fn provisioning_reports_auto_created_topic_and_leaves_it_unchanged() {
    let broker = Broker::shared();
    let api = api(&broker);
    let mut config = config_for(&broker, "stray");
    config.lanes = vec![lane("other", 1)];
    provision(&config, false).unwrap();
    api.change(&Change { verb: Verb::Put, path: "persistent/stray/telemetry/telemetry".into(), body: None }).unwrap();
    config.lanes = vec![lane("telemetry", 4)];
    let (error, code) = failure(&config);
    assert!(error.contains("the topic stray/telemetry/telemetry at shared exists without partitions"), "{error}");
    assert_eq!(code, 64);
}

/// The embedded broker has no backlog quotas.
fn retention_is_raised_above_a_backlog_quota(broker: &Broker, config: &CloudConfig) {
    broker.admin("PUT", "tenants/policies", &json!({ "allowedClusters": [broker.cluster()] }).to_string());
    broker.admin("PUT", "namespaces/policies/telemetry", "");
    let quota = json!({ "limitSize": 20_u64 << 30, "policy": "producer_request_hold" });
    broker.admin("POST", "namespaces/policies/telemetry/backlogQuota", &quota.to_string());

    let body = Some(json!({ "retentionTimeInMinutes": 1, "retentionSizeInMB": 1 }));
    let too_low = Change { verb: Verb::Post, path: "namespaces/policies/telemetry/retention".into(), body };
    let error = api(broker).change(&too_low).unwrap_err().to_string();
    assert!(error.contains("for a backlog quota below the retention"), "{error}");

    let text = provision(config, false).unwrap();
    assert!(text.contains("to 7 d up to 20481 MiB, because Pulsar wants it above the backlog quota"), "{text}");
}

/// The embedded broker has no such policies.
fn policies_of_a_topic_are_raised_or_reported(broker: &Broker, config: &CloudConfig) {
    let inactive = json!({
        "inactiveTopicDeleteMode": "delete_when_no_subscriptions", "maxInactiveDurationSeconds": 600, "deleteWhileInactive": true,
    });
    for (policy, body) in [
        ("telemetry/deduplicationEnabled", json!(false)),
        ("telemetry/messageTTL?messageTTL=5", Value::Null),
        ("telemetry/backlogQuota", json!({ "limitSize": 1024, "policy": "consumer_backlog_eviction" })),
        ("telemetry/retention", json!({ "retentionTimeInMinutes": 1, "retentionSizeInMB": 1 })),
        ("telemetry/inactiveTopicPolicies", inactive),
        ("episodes/deduplicationEnabled?isGlobal=true", json!(false)),
    ] {
        broker.admin("POST", &format!("persistent/policies/telemetry/{policy}"), &body.to_string());
    }
    let findings = [
        "turn deduplication on in topic telemetry",
        "topic telemetry drops unconsumed events after 5 s",
        "topic telemetry drops the oldest events of a backlog over its quota",
        "raise retention of topic telemetry from 1 min up to 1 MiB to 7 d",
        "disable deletion of topic telemetry while it is inactive",
        "turn deduplication on in topic episodes (global policies)",
    ];
    // Pulsar applies the policies of topics in the background. `tidegate doctor` shows this same dry run.
    eventually("the plan to name each policy", || {
        let plan = provision(config, true).unwrap();
        findings.iter().all(|finding| plan.contains(finding))
    });
    provision(config, false).unwrap();
    let applied = broker.admin("GET", "persistent/policies/telemetry/telemetry/deduplicationEnabled?applied=true", "");
    assert_eq!(applied, "true");
    assert!(provision(config, false).unwrap().contains("nothing to do"));
}

#[test]
#[ignore = "needs Pulsar"]
fn provisioning_reports_wrong_address_and_unsafe_policies() {
    let broker = Broker::shared_pulsar();
    let config = config_for(&broker, "policies");
    retention_is_raised_above_a_backlog_quota(&broker, &config);
    policies_of_a_topic_are_raised_or_reported(&broker, &config);

    // Only Pulsar has a service port that can be mistaken for the admin port.
    let mut config = config_for(&broker, "nobody");
    let mut expect = |admin: String, parts: &[&str], code: u8| {
        config.pulsar.admin = admin;
        let (error, got) = failure(&config);
        for part in parts {
            assert!(error.contains(part), "{part:?} is not in {error:?}");
        }
        assert_eq!(got, code, "{error}");
    };
    expect("http://127.0.0.1:1".into(), &["http://127.0.0.1:1/admin/v2/", "connection refused", "8080"], 75);
    expect(broker.admin_url().replace("http:", "https:"), &["write http:// in `admin`"], 64);
    expect(broker.service_url().replace("pulsar:", "http:"), &["service port (6650)"], 75);
    expect(broker.service_url(), &["this is a service URL"], 64);
    expect(format!("{}/wrong", broker.admin_url()), &["HTTP 404", "not the broker's admin interface"], 64);
    expect("127.0.0.1:8080".into(), &["http://"], 64);

    let mut config = config_for(&broker, "nobody");
    config.pulsar.clusters = vec!["standalone".into()];
    let (error, code) = failure(&config);
    assert!(error.contains("belongs to the cluster shared, not \"standalone\""), "{error}");
    assert_eq!(code, 64);
}

#[test]
fn provisioning_changes_nothing_if_a_cluster_is_unreachable() {
    let broker = Broker::shared();
    let mut config = config_for(&broker, "half");
    let at =
        |name: &str, admin: &str| Cluster { name: name.into(), service: broker.service_url(), admin: admin.into() };
    config.clusters = vec![at("shared", &broker.admin_url()), at("away", "http://127.0.0.1:1")];
    config.pulsar.clusters = vec!["shared".into(), "away".into()];
    let (error, code) = failure(&config);
    assert!(
        error.starts_with("cannot access cluster away: cannot reach the broker's admin API at http://127.0.0.1:1/"),
        "{error}"
    );
    assert_eq!(code, 75);
    let api = api(&broker);
    assert_eq!(api.get::<Value>("tenants/half").unwrap(), None);
    assert_eq!(api.get::<Value>("clusters/away").unwrap(), None);
}

#[test]
fn provisioning_waits_for_unreachable_cluster_until_timeout() {
    let mut config = tidegate_cloud_config::CloudConfig::default();
    let mut out = Vec::new();
    config.pulsar.admin = "http://127.0.0.1:1".into();
    let args = ProvisionArgs { config: None, gateways: None, dry_run: true, wait: 2 };
    let begun = std::time::Instant::now();
    let error = run(&args, &config, &mut out, &mut std::io::stdout()).unwrap_err();
    assert!(begun.elapsed() >= Duration::from_secs(2), "gave up early");
    assert_eq!(error.exit_code(), 75);
    let text = String::from_utf8(out).unwrap();
    assert_eq!(
        text.matches("waiting for standalone: cannot reach the broker's admin API at http://127.0.0.1:1/").count(),
        1,
        "said once: {text}"
    );
}

/// HS256 over `{"sub":"admin"}` and `{"sub":"nobody"}` with the key below.
const ADMIN: &str = "eyJhbGciOiJIUzI1NiJ9.eyJzdWIiOiJhZG1pbiJ9.sGPzqX0VjU4tKQWYibg6dpekwIJzb9ECLG2qoFqHcP8";
const NOBODY: &str = "eyJhbGciOiJIUzI1NiJ9.eyJzdWIiOiJub2JvZHkifQ.OE-0HZjNYALXnnaiMaRzB0nsHPZ2cTfh3_V-FpGG0uo";
const KEY: &str = "data:;base64,YSBrZXkgZm9yIHRlc3RzIG9ubHksIDMyIGJ5dGVzISE=";

/// Starts a Pulsar with TLS, tokens and its default deduplication limits.
fn guarded(dir: &Path) -> Broker {
    let conf = [
        "authenticationEnabled=true",
        "authorizationEnabled=true",
        "authenticationProviders=org.apache.pulsar.broker.authentication.AuthenticationProviderToken",
        &format!("tokenSecretKey={KEY}"),
        "superUserRoles=admin",
        "brokerClientAuthenticationPlugin=org.apache.pulsar.client.impl.auth.AuthenticationToken",
        &format!("brokerClientAuthenticationParameters=token:{ADMIN}"),
        "brokerDeduplicationProducerInactivityTimeoutMinutes=360",
        "brokerDeduplicationMaxNumberOfProducers=10000",
    ];
    Broker::pulsar_with(Options {
        name: Some("guarded"),
        conf: conf.map(str::to_owned).to_vec(),
        tls: Some(certificates(dir, &["127.0.0.1"])),
        admin_token: Some(ADMIN.to_owned()),
        ..Options::default()
    })
}

#[test]
#[ignore = "needs Pulsar"]
fn provisioning_secured_cluster_needs_its_ca_and_an_admin_token() {
    let dir = tempfile::tempdir().unwrap();
    let broker = guarded(dir.path());
    let mut config = config_for(&broker, "guarded");
    config.pulsar.admin = broker.admin_tls_url();
    let expect = |config: &tidegate_cloud_config::CloudConfig, parts: &[&str]| {
        let (error, code) = failure(config);
        for part in parts {
            assert!(error.contains(part), "{part:?} is not in {error:?}");
        }
        assert_eq!(code, 64, "{error}");
    };
    expect(&config, &["UnknownIssuer", "set ca_file"]);
    config.pulsar.ca_file = Some(dir.path().join("ca.pem"));
    config.pulsar.admin = broker.admin_tls_url().replace("127.0.0.1", "localhost");
    expect(&config, &["localhost", "use a host name in `admin` that the certificate lists"]);
    config.pulsar.admin = broker.admin_tls_url();
    expect(&config, &["HTTP 401", "set token_file to a tenant admin's"]);
    let secret = tidegate_config::edge::Secret::new;
    config.pulsar.token = Some(secret(format!("{NOBODY}x")));
    expect(&config, &["HTTP 401", "the token is wrong, expired"]);
    config.pulsar.token = Some(secret(NOBODY.to_owned()));
    expect(&config, &["pulsar-admin tenants create guarded --admin-roles nobody --allowed-clusters guarded"]);

    let token_file = dir.path().join("admin.token");
    std::fs::write(&token_file, ADMIN).unwrap();
    config.pulsar.token_file = Some(token_file); // wins over the token
    let text = provision(&config, false).unwrap();
    assert!(text.contains("warning: guarded: the broker forgets a gateway that is offline for 360 minutes"), "{text}");
    assert!(text.contains("warning: guarded: the broker remembers 10000 producers per topic"), "{text}");
    assert!(provision(&config, false).unwrap().contains("nothing to do"));
    config.pulsar.token_file = None;
    expect(&config, &["Unauthorized", "[nobody]", "pulsar-admin tenants update"]);

    // Plain HTTP to the broker's TLS port.
    config.pulsar.admin = broker.admin_tls_url().replace("https:", "http:");
    let (error, code) = failure(&config);
    assert!(error.contains("if this port speaks TLS, write https://"), "{error}");
    assert_eq!(code, 75);
}

/// Proxies the admin API at `to`, rejecting the first `n` tenant requests like a broker that has just started.
fn just_starting(to: &str, n: usize) -> String {
    let to = to.strip_prefix("http://").unwrap().to_owned();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let mut left = n;
    let serve = move || {
        for mut client in listener.incoming().flatten() {
            let (mut head, mut byte) = (Vec::new(), [0]);
            while !head.ends_with(b"\r\n\r\n") && client.read(&mut byte).is_ok_and(|n| n == 1) {
                head.push(byte[0]);
            }
            let head = String::from_utf8(head).unwrap();
            let length =
                head.lines().find_map(|line| line.to_lowercase().strip_prefix("content-length: ")?.parse().ok());
            let mut body = vec![0; length.unwrap_or(0)];
            client.read_exact(&mut body).unwrap();
            if head.starts_with("PUT /admin/v2/tenants/") && left > 0 {
                left -= 1;
                let reason = r#"{"reason":"Clusters do not exist"}"#;
                let length = reason.len();
                let head = "HTTP/1.1 412 Precondition Failed\r\ncontent-type: application/json\r\nconnection: close";
                write!(client, "{head}\r\ncontent-length: {length}\r\n\r\n{reason}").unwrap();
                continue;
            }
            let mut server = TcpStream::connect(&to).unwrap();
            let head = head.replacen("\r\n", "\r\nconnection: close\r\n", 1);
            server.write_all(head.as_bytes()).and_then(|()| server.write_all(&body)).unwrap();
            let _ = std::io::copy(&mut server, &mut client);
        }
    };
    drop(tidegate_common::sys::tasks::thread("just starting", serve).unwrap());
    url
}

#[test]
fn provisioning_waits_for_freshly_started_cluster_to_initialize() {
    let broker = Broker::shared();
    let mut config = config_for(&broker, "starting");
    config.pulsar.admin = just_starting(&broker.admin_url(), 1);
    let (error, code) = failure(&config);
    assert!(code == 64 && error.contains("Clusters do not exist"), "{code} {error}");
    config.pulsar.admin = just_starting(&broker.admin_url(), 2);
    let args = ProvisionArgs { config: None, gateways: None, dry_run: false, wait: 60 };
    let mut out = Vec::new();
    run(&args, &config, &mut out, &mut std::io::stdout()).unwrap();
    let out = String::from_utf8(out).unwrap();
    assert!(out.contains("\nwaiting for ") && out.contains("done: "), "{out}");
}
