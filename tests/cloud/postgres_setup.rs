//! Tests the first contact with a PostgreSQL: its certificate, and the creation of the tables.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use crate::support::broker::Broker;
use crate::support::cloud::{Cloud, NO_HISTORY};
use crate::support::eventually;
use crate::support::lane_producer::PARTITIONS;
use crate::support::postgres::Postgres;
use tidegate_cloud_config::PostgresSink;
use tidegate_store::sinks::postgres;

/// Makes the certificates of "Creating Certificates" in PostgreSQL's manual, and some that must be refused.
///
/// RSA keys take long to make, so all of the server's certificates have the same one.
const RECIPES: &str = r#"
set -e
ca="-extfile /etc/ssl/openssl.cnf -extensions v3_ca"
authority() { openssl req -new -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -keyout $1.key -out $1.csr -subj /CN=$2; }
issue() {
    request=$1 issuer=$2 name=$3
    shift 3
    openssl x509 -req -in $request.csr -text -days 365 -CA $issuer.crt -CAkey $issuer.key -CAcreateserial -out $name.crt "$@"
}

openssl req -new -x509 -days 365 -nodes -text -out self-signed.crt -keyout server.key -subj /CN=localhost
openssl req -new -x509 -key server.key -out named.crt -subj /CN=localhost -addext subjectAltName=IP:127.0.0.1

openssl req -new -nodes -text -out root.csr -keyout root.key -subj /CN=root
openssl x509 -req -in root.csr -text -days 3650 $ca -signkey root.key -out root.crt
openssl req -new -text -key server.key -out server.csr -subj /CN=localhost
issue server root signed

authority intermediate intermediate
issue intermediate root intermediate $ca
issue server intermediate chain
cat intermediate.crt >>chain.crt

issue server root expired -days -1
echo extendedKeyUsage=clientAuth >client.cnf
issue server root client -extfile client.cnf

authority namesake root
openssl x509 -req -in namesake.csr $ca -signkey namesake.key -out namesake.crt
issue server namesake of-namesake
cat namesake.crt >>of-namesake.crt

authority peer peer
issue peer root peer
issue server peer of-peer
cat peer.crt >>of-peer.crt

printf 'basicConstraints=CA:true\nnameConstraints=permitted;DNS:example\n' >limited.cnf
authority limited limited
issue limited root limited -extfile limited.cnf
issue server limited of-limited
cat limited.crt >>of-limited.crt
"#;

/// Returns the error of a connection over TLS, or "connected".
async fn connect(database: &Postgres, host: &str, ca_file: Option<&Path>) -> String {
    let url = format!("{}?sslmode=require", database.url().replace("127.0.0.1", host));
    let sink = PostgresSink { url, ca_file: ca_file.map(Path::to_owned), ..PostgresSink::default() };
    postgres::check(&sink).await.map_or_else(|error| error.to_string(), |()| "connected".to_owned())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL"]
async fn certificates_from_the_postgres_manual_are_verified() {
    const UNTRUSTED: &str = "has signed the server's certificate, or may do so; set ca_file";
    const WITHOUT_CA: &str = "no CA of this system vouches for the server's certificate; set ca_file";
    const OTHER_NAME: &str = "use a host in url that the server's certificate names";
    let dir = tempfile::tempdir().unwrap();
    let made = Command::new("sh").args(["-c", RECIPES]).current_dir(dir.path()).output().unwrap();
    assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
    let file = |name: &str| dir.path().join(format!("{name}.crt"));
    let key = dir.path().join("server.key");
    let mut database = Postgres::start();
    let mut served = "";
    for (certificate, host, trusted, expected) in [
        ("self-signed", "localhost", Some("self-signed"), "connected"),
        ("self-signed", "localhost", None, WITHOUT_CA),
        ("self-signed", "localhost", Some("root"), UNTRUSTED),
        ("self-signed", "127.0.0.1", Some("self-signed"), OTHER_NAME),
        ("named", "127.0.0.1", Some("named"), "connected"),
        ("named", "localhost", Some("named"), OTHER_NAME),
        ("chain", "localhost", Some("root"), "connected"),
        ("expired", "localhost", Some("root"), "has expired; renew it"),
        ("client", "localhost", Some("root"), "InvalidPurpose"),
        ("of-namesake", "localhost", Some("root"), UNTRUSTED),
        ("of-peer", "localhost", Some("root"), UNTRUSTED),
        ("of-limited", "localhost", Some("root"), "is not acceptable"),
        ("signed", "localhost", Some("root"), "connected"),
        ("signed", "localhost", None, WITHOUT_CA),
        ("signed", "127.0.0.1", Some("root"), OTHER_NAME),
    ] {
        if certificate != served {
            database.restart_with_certificate(&file(certificate), &key);
            served = certificate;
        }
        let result = connect(&database, host, trusted.map(file).as_deref()).await;
        assert!(result.contains(expected), "{certificate} at {host} with {trusted:?}: {result}");
    }

    database.sql("alter system set ssl_max_protocol_version = 'TLSv1.2'");
    database.restart_with_certificate(&file("signed"), &key);
    assert_eq!(connect(&database, "localhost", Some(&file("root"))).await, "connected");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL"]
async fn lanes_that_start_together_create_the_tables_without_an_error() {
    let (broker, database) = (Broker::shared(), Postgres::start());
    let lanes = ["alarms", "telemetry"];
    broker.create_namespace("first-start/telemetry");
    for lane in lanes {
        broker.create_partitioned_topic(&format!("first-start/telemetry/{lane}"), PARTITIONS);
    }
    // The sink's lock on the schema holds up each lane, after it has seen that no table exists.
    let (holder, mut connection) = tokio_postgres::connect(&database.url(), tokio_postgres::NoTls).await.unwrap();
    tokio::select! {
        locked = holder.batch_execute("select pg_advisory_lock(x'7469646567617465'::bigint)") => locked.unwrap(),
        ended = &mut connection => panic!("{ended:?}"),
    }
    let dir = tempfile::tempdir().unwrap();
    let mut cloud = Cloud::start_with(&broker, "first-start", &lanes, dir.path(), &(database.sink() + NO_HISTORY));
    let waiting = || database.sql("select count(*) from pg_locks where locktype = 'advisory' and not granted");
    let are_both = |count: &String| count.parse::<usize>().unwrap() >= lanes.len();
    eventually("the lanes to wait", Duration::from_secs(60), waiting, are_both).await;
    drop(connection);

    cloud.wait_for("/v1/status", |status| status["ready"] == true);
    assert!(!cloud.log().contains("already exists"), "{}", cloud.log());
}
