//! A minimal WebSocket subscriber, light enough to run 100,000 of them in one test.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpSocket, TcpStream};

/// Connections per source address: a third of its ephemeral ports.
const PER_ADDRESS: usize = 10_000;

/// Kernel receive buffer, kept small so that a stalled subscriber falls behind quickly.
const RECEIVE_BYTES: u32 = 4 << 10;

/// Read buffer size; fits one test message.
const READ_BYTES: usize = 512;

pub struct Listener(BufReader<TcpStream>);

impl Listener {
    /// Returns once the subscription is active. `number` selects the loopback source address.
    pub async fn connect(cloud: SocketAddr, path: &str, number: usize) -> Self {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_recv_buffer_size(RECEIVE_BYTES).unwrap();
        let from = Ipv4Addr::new(127, 0, 1, u8::try_from(1 + number / PER_ADDRESS).unwrap());
        socket.bind((IpAddr::V4(from), 0).into()).unwrap();
        let mut stream = BufReader::with_capacity(READ_BYTES, socket.connect(cloud).await.unwrap());
        let request = format!(
            "GET {path} HTTP/1.1\r\nhost: {cloud}\r\nconnection: upgrade\r\nupgrade: websocket\r\n\
             sec-websocket-version: 13\r\nsec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"
        );
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(stream.read_u8().await.unwrap());
        }
        let head = String::from_utf8(head).unwrap().to_ascii_lowercase();
        assert!(head.starts_with("http/1.1 101 ") && head.contains("s3pplmbitxaq9kygzzhzrbk+xoo="), "{head}");
        let mut listener = Self(stream);
        assert_eq!(listener.next().await.unwrap()["event"], "listening");
        listener
    }

    /// Returns the next message, or `None` if the connection is closed.
    pub async fn next(&mut self) -> Option<Value> {
        let stream = &mut self.0;
        let (first, short) = (stream.read_u8().await.ok()?, stream.read_u8().await.ok()?);
        let len = match short {
            126 => stream.read_u16().await.ok()?.into(),
            127 => stream.read_u64().await.ok()?,
            short => short.into(),
        };
        let mut payload = vec![0; usize::try_from(len).unwrap()];
        stream.read_exact(&mut payload).await.ok()?;
        (first == 0x81).then(|| serde_json::from_slice(&payload).unwrap())
    }

    /// Returns the next event, skipping control messages.
    pub async fn event(&mut self) -> Value {
        loop {
            let message = self.next().await.expect("the server closed");
            if message.get("event").is_none() {
                return message;
            }
        }
    }
}
