//! The address of a Pulsar broker, and its form as a service URL. `[pure]`

use super::error::LinkError;

/// Pulsar's default ports.
const PORT: u16 = 6650;
const PORT_TLS: u16 = 6651;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Address {
    pub host: String,
    pub port: u16,
    pub tls: bool,
}

impl Address {
    /// Parses a `pulsar://` or `pulsar+ssl://` service URL.
    pub fn parse(url: &str) -> Result<Self, LinkError> {
        let unfit = |reason| LinkError::Url { url: url.to_owned(), reason };
        let (tls, rest) = match url.split_once("://") {
            Some(("pulsar", rest)) => (false, rest),
            Some(("pulsar+ssl", rest)) => (true, rest),
            _ => return Err(unfit("the scheme must be pulsar:// or pulsar+ssl://")),
        };
        let rest = rest.trim_end_matches('/');
        // The port follows the last colon, unless that colon is inside the brackets of an IPv6 address.
        let (host, port) = match rest.rsplit_once(':') {
            Some((host, port)) if !port.ends_with(']') => {
                (host, port.parse().map_err(|_| unfit("the port is not a valid number"))?)
            }
            _ => (rest, if tls { PORT_TLS } else { PORT }),
        };
        let host = host.trim_start_matches('[').trim_end_matches(']');
        if host.is_empty() || host.contains(['/', ',', ' ', '@']) {
            return Err(unfit("the URL must contain exactly one host"));
        }
        Ok(Self { host: host.to_owned(), port, tls })
    }

    /// Returns `host:port`, with brackets around an IPv6 address.
    pub fn authority(&self) -> String {
        if self.host.contains(':') {
            format!("[{}]:{}", self.host, self.port)
        } else {
            format!("{}:{}", self.host, self.port)
        }
    }
}

/// Formats the address as a service URL that [`Address::parse`] accepts.
impl std::fmt::Display for Address {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}://{}", if self.tls { "pulsar+ssl" } else { "pulsar" }, self.authority())
    }
}
