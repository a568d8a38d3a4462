//! Stands before an S3 server, and plays the faults of a provider.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;

use tidegate_common::sys::tasks;

/// A whole request from a client.
pub struct Request {
    /// The method, the target and the version.
    pub line: String,
    rest: Vec<u8>,
    server_port: u16,
}

/// Serves each request with the response that `respond` returns, and returns the port.
pub(super) fn start(server_port: u16, respond: impl Fn(&Request) -> Vec<u8> + Send + Sync + 'static) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let respond = Arc::new(respond);
    let accept = move || {
        for mut stream in listener.incoming().flatten() {
            let respond = respond.clone();
            // A client that was killed needs no response.
            let serve = move || {
                let _ = Request::read(&stream, server_port).and_then(|request| stream.write_all(&respond(&request)));
            };
            tasks::thread("s3 request", serve).unwrap();
        }
    };
    tasks::thread("s3 front", accept).unwrap();
    port
}

/// Returns an error response of S3.
pub fn refusal(status: &str, code: &str) -> Vec<u8> {
    format!("HTTP/1.1 {status}\r\nconnection: close\r\n\r\n<Error><Code>{code}</Code></Error>").into()
}

impl Request {
    fn read(stream: &TcpStream, server_port: u16) -> io::Result<Self> {
        let mut reader = BufReader::new(stream);
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            if reader.read_line(&mut head)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        let mut body = vec![0; length.unwrap_or(0)];
        reader.read_exact(&mut body)?;
        let (line, headers) = head.split_once("\r\n").unwrap();
        Ok(Self { line: line.to_owned(), rest: [headers.as_bytes(), &body].concat(), server_port })
    }

    /// Returns the real server's response. With HTTP/1.0, that has no chunks, and ends with the connection.
    pub fn forward(&self) -> Vec<u8> {
        let mut response = Vec::new();
        let mut exchange = || {
            let mut server = TcpStream::connect(("127.0.0.1", self.server_port))?;
            write!(server, "{}\r\n", self.line.replace("HTTP/1.1", "HTTP/1.0"))?;
            server.write_all(&self.rest)?;
            server.read_to_end(&mut response)
        };
        if exchange().is_err() {
            return refusal("502 Bad Gateway", "BadGateway");
        }
        // The server names its own version, with which the client would keep the connection.
        response.strip_prefix(b"HTTP/1.1").map_or_else(Vec::new, |rest| [b"HTTP/1.0", rest].concat())
    }
}
