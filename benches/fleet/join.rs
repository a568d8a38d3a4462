//! Joins one gateway through the cloud's API, from an address of its own.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::Request;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use tokio::net::TcpSocket;
use tokio_rustls::TlsConnector;

use crate::Settings;
use tidegate_common::sys::random;
use tidegate_fleet::artifact::SecretKey;
use tidegate_fleet::join::{Credentials, Greeting, JoinReply, JoinRequest, JoinToken, PATH, TokenKind};

const ATTEMPTS: u32 = 30;

/// The seed of a gateway's key, and its credentials.
pub type Member = ([u8; 32], Credentials);

pub async fn join(settings: &Settings, tls: Arc<ClientConfig>, number: usize) -> Member {
    let seed = random::bytes();
    for _ in 0..ATTEMPTS {
        match attempt(settings, tls.clone(), number, &SecretKey::from_seed(&seed).unwrap()).await {
            Ok(credentials) => return (seed, credentials),
            Err(error) => eprintln!("gateway {number} cannot join: {error}"),
        }
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
    panic!("gateway {number} cannot join");
}

async fn attempt(
    settings: &Settings,
    tls: Arc<ClientConfig>,
    number: usize,
    key: &SecretKey,
) -> Result<Credentials, crate::gateway::Error> {
    let socket = TcpSocket::new_v4()?;
    socket.set_nodelay(true)?;
    socket.bind((Ipv4Addr::from_bits(0x7f01_0001 + number as u32), 0).into())?;
    let stream = socket.connect((Ipv4Addr::LOCALHOST, settings.api_port).into()).await?;
    let stream = TlsConnector::from(tls).connect("localhost".try_into()?, stream).await?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    let exchange = async move {
        let mut call = async |method, body: String| {
            let request = Request::builder().method(method).uri(PATH).header("host", "localhost");
            let request = request.header("content-type", "application/json").body(Full::<Bytes>::from(body))?;
            sender.ready().await?;
            Ok::<_, crate::gateway::Error>(sender.send_request(request).await?.collect().await?.to_bytes())
        };
        let Greeting { challenge, .. } = serde_json::from_slice(&call("GET", String::new()).await?)?;
        let secret = Some(JoinToken::parse(&settings.join_token, TokenKind::Gateway)?.secret);
        let (name, hardware) = (format!("gw-{number:06}"), format!("machine-{number}"));
        let request = JoinRequest {
            challenge,
            key: key.public().clone(),
            gateway: name,
            hardware,
            secret,
            receipt: None,
            cas: Vec::new(),
            tag_generation: String::new(),
        };
        let reply = call("POST", request.signed_by(key)).await?;
        match serde_json::from_slice(&reply) {
            Ok(JoinReply::Granted(credentials)) => Ok(credentials),
            _ => Err(String::from_utf8_lossy(&reply).into()),
        }
    };
    tokio::join!(exchange, connection).0
}
