//! Clients that never authenticate take nothing that gateways and operators need.

use std::io::Write as _;
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;

use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use socket2::{Domain, Socket, Type};
use tidegate_common::security::certificates;
use tidegate_common::security::tls::crypto_provider;
use tidegate_common::sys::limits::raise_open_files;

use crate::support::gateway::Gateway;
use crate::support::server::{HOST, Server};

/// The largest body of a request to join.
const JOIN_BYTES: usize = 32 << 10;

/// Opens `count` connections to the local `port` that send nothing, from 250 addresses.
pub(super) fn silent_connections(port: u16, count: usize) -> Vec<TcpStream> {
    let connect = |host| {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        socket.bind(&SocketAddr::from(([127, 0, 1, host], 0)).into()).unwrap();
        socket.connect(&SocketAddr::from(([127, 0, 0, 1], port)).into()).unwrap();
        socket.into()
    };
    (1..=250).cycle().take(count).map(connect).collect()
}

/// Starts `count` requests to join, each of which lacks the last byte of its body.
fn unfinished_joins(server: &Server, count: usize) -> Vec<TcpStream> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates::read(&server.ca_file()).unwrap());
    let config = ClientConfig::builder_with_provider(Arc::new(crypto_provider()));
    let config = config.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
    let config = Arc::new(config.with_no_client_auth());
    let request = format!(
        "POST /v1/join HTTP/1.1\r\nhost: {HOST}\r\ncontent-type: application/json\r\ncontent-length: {JOIN_BYTES}\r\n\r\n{}",
        " ".repeat(JOIN_BYTES - 1)
    );
    let start = |_| {
        let socket = TcpStream::connect(("127.0.0.1", server.port)).unwrap();
        socket.set_nodelay(true).unwrap();
        let tls = ClientConnection::new(config.clone(), HOST.try_into().unwrap()).unwrap();
        let mut stream = StreamOwned::new(tls, socket);
        stream.write_all(request.as_bytes()).unwrap();
        stream.flush().unwrap();
        stream.sock
    };
    (0..count).map(start).collect()
}

#[test]
#[ignore = "needs many open files"]
fn operators_and_gateways_work_while_strangers_fill_the_gateways_port() {
    assert!(raise_open_files(4500).unwrap() >= 4500, "see `ulimit -Hn`");
    let mut server = Server::init();
    // 2,048 of these are as large as the memory for the operators' requests.
    let _joins = unfinished_joins(&server, 2100);
    let request = server.agent().post(format!("{}/v1/join-tokens", server.url()));
    let mut response = request.header("authorization", server.bearer()).send_json(serde_json::json!({})).unwrap();
    assert_eq!(response.status(), 201, "{:?}", response.body_mut().read_to_string());

    let token = server.join_token(&[]);
    let _silent = silent_connections(server.port, 2100);
    let _gateway = Gateway::builder().name("press-7").join(&token).start();
    server.wait_until("/v1/gateways/press-7", |gateway| gateway["present"] == true);
}

/// With Pulsar, gateways join at the API's port.
#[test]
#[ignore = "needs many open files"]
fn strangers_on_the_api_port_give_way_to_new_clients() {
    assert!(raise_open_files(4500).unwrap() >= 4500, "see `ulimit -Hn`");
    let mut server = Server::init();
    let _silent = silent_connections(server.api_port, 600);
    server.join_token(&[]);
    // The limit has closed a stranger's connection, and has not made the operator wait for a timeout.
    server.wait_until("/v1/status", |status| status["refused"].to_string().contains("\"127.0.1."));
}
