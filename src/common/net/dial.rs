//! Resolves a host name and opens a TCP connection to the first of its addresses that answers.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::{sleep, timeout};

use super::last_addresses::last_address;
use super::traffic::{connect, lookup, needs_name_server};
use super::{ByteCounter, CountingStream, DialedAddress, ProxyError, TimeoutError};

/// Delay between TCP connection attempts while none is answered.
///
/// The kernel retransmits a lost SYN only after 1, 3, 7 and 15 s. Sending should resume within a second after the link
/// recovers.
const DIAL_INTERVAL: Duration = Duration::from_millis(800);

#[derive(Debug, thiserror::Error)]
pub enum DialError {
    #[error("{0}")]
    Dns(io::Error),
    #[error("{0}")]
    Connect(io::Error),
    #[error("{0}")]
    Timeout(#[from] TimeoutError),
    #[error("{0}")]
    Proxy(ProxyError),
}

/// Connects directly to `host`, and counts the connection's bytes in `traffic`. The lookup and the connection may each
/// take `limit`. If the lookup fails, the host's last good address is tried.
pub(super) async fn dial(
    host: &str,
    port: u16,
    traffic: &ByteCounter,
    limit: Duration,
) -> Result<CountingStream, DialError> {
    let unanswered = |_| Err(io::Error::new(io::ErrorKind::TimedOut, "the DNS server does not respond"));
    let (found, lookup_error) = match timeout(limit, lookup(host, port, traffic)).await.unwrap_or_else(unanswered) {
        Ok(found) => (found, None),
        Err(error) => {
            let Some(ip) = last_address(host) else { return Err(DialError::Dns(error)) };
            tracing::debug!(host, %ip, %error, "cannot look up the name; trying its last good address");
            (vec![SocketAddr::new(ip, port)], Some(error.to_string()))
        }
    };
    let connected = timeout(limit, connect_any(&found, traffic)).await.map_err(|_| TimeoutError(limit))?;
    let mut stream = connected.map_err(DialError::Connect)?;
    if needs_name_server(host) {
        stream.dialed = stream.peer_ip().map(|ip| DialedAddress { host: host.to_owned(), ip, lookup_error });
    }
    Ok(stream)
}

/// Connects to whichever of `addresses` responds first. Fails only after every address has failed.
///
/// One address may keep failing immediately (IPv6 on a host without it) while another is only slow. The first attempt
/// at each address waits for as long as it takes. Later ones end before the kernel repeats their SYN, which would
/// multiply the cost of a dead link.
async fn connect_any(addresses: &[SocketAddr], traffic: &ByteCounter) -> io::Result<CountingStream> {
    let mut failed = Vec::new();
    let mut attempts = FuturesUnordered::new();
    for (number, address) in addresses.iter().copied().cycle().enumerate() {
        if failed.contains(&address) {
            continue;
        }
        let limit = if number < addresses.len() { Duration::MAX } else { DIAL_INTERVAL };
        attempts.push(async move { (address, timeout(limit, connect(address, traffic)).await) });
        let mut interval = std::pin::pin!(sleep(DIAL_INTERVAL));
        loop {
            match tokio::select! {
                Some(ended) = attempts.next() => ended,
                () = &mut interval => break,
            } {
                (_, Ok(Ok(stream))) => return Ok(stream),
                (address, Ok(Err(reason))) => {
                    failed.push(address);
                    if addresses.iter().all(|address| failed.contains(address)) {
                        return Err(reason);
                    }
                    break;
                }
                (_, Err(_abandoned)) => {}
            }
        }
    }
    Err(io::Error::other("the host name resolves to no address"))
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpStream;

    use super::*;

    #[tokio::test]
    async fn failing_address_does_not_abort_connect_to_slow_address() {
        let [refusing, listening] = [(); 2].map(|()| {
            let socket = tokio::net::TcpSocket::new_v4().unwrap();
            socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
            socket
        });
        let listener = listening.listen(1).unwrap();
        let slow = listener.local_addr().unwrap();
        // The kernel ignores connection attempts while the accept queue is full.
        let mut streams = Vec::new();
        while let Ok(stream) = timeout(Duration::from_millis(300), TcpStream::connect(slow)).await {
            streams.push(stream.unwrap());
        }
        let answer = async {
            sleep(3 * DIAL_INTERVAL).await;
            while let Ok((stream, _)) = listener.accept().await {
                streams.push(stream);
            }
        };
        let (addresses, traffic) = ([refusing.local_addr().unwrap(), slow], ByteCounter::default());
        tokio::select! {
            connected = connect_any(&addresses, &traffic) => drop(connected.unwrap()),
            () = answer => unreachable!(),
        }
    }
}
