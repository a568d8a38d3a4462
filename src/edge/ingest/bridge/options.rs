//! Builds a bridge's connection options from its configuration.
//!
//! Files are read on every connection attempt, so that a rotated password or certificate takes effect automatically.

use std::path::Path;

use super::codec::{Codec, ConnectOptions};
use super::connection::Target;
use super::error::BridgeError;
use tidegate_common::security::tls;
use tidegate_common::sys::files;
use tidegate_config::edge::Bridge;

/// Maximum password length in bytes (MQTT 3.1.1 §3.1.3.5).
const PASSWORD_BYTES_MAX: u64 = 65_535;

/// Returns the configured client ID, or `tidegate-{gateway}-{bridge}` by default.
pub fn client_id(bridge: &Bridge, gateway: &str) -> String {
    bridge.client_id.clone().unwrap_or_else(|| format!("tidegate-{gateway}-{}", bridge.name))
}

/// Reads the password and TLS files and returns the connection target. Performs blocking I/O.
pub fn read(bridge: &Bridge, gateway: &str) -> Result<Target, BridgeError> {
    let (secure, host, port) = address(&bridge.url);
    let identity = bridge.certificate_file.as_deref().zip(bridge.key_file.as_deref());
    let tls = if secure { Some(tls::client_as(bridge.ca_file.as_deref(), identity)?) } else { None };
    let password = match (&bridge.password, &bridge.password_file) {
        (_, Some(path)) => read_password(path)?,
        (Some(password), None) => password.reveal().to_owned(),
        (None, None) => String::new(),
    };
    let login = ConnectOptions {
        client_id: client_id(bridge, gateway),
        // The configuration already limits `keep_alive` to MQTT's 16-bit range.
        keep_alive_s: u16::try_from(bridge.keep_alive.as_secs()).unwrap_or(u16::MAX),
        credentials: bridge.user_name.clone().map(|user| (user, password)),
        receive_max: bridge.in_flight,
    };
    let host = host.to_owned();
    let codec = Codec(bridge.version);
    Ok(Target { url: bridge.url.clone(), host, port, tls, codec, login })
}

/// Splits a bridge URL into a TLS flag, the host (IPv6 without brackets) and the port.
fn address(url: &str) -> (bool, &str, u16) {
    let (scheme, rest) = url.split_once("://").unwrap_or(("mqtt", url));
    let (host, port) = rest.rsplit_once(':').unwrap_or((rest, ""));
    let host = host.strip_prefix('[').and_then(|h| h.strip_suffix(']')).unwrap_or(host);
    let secure = scheme == "mqtts";
    (secure, host, port.parse().unwrap_or(if secure { 8883 } else { 1883 }))
}

/// Reads a password file, without its trailing line break.
fn read_password(path: &Path) -> Result<String, BridgeError> {
    let failed = |reason: String| BridgeError::Password { path: path.to_owned(), reason };
    // Read past the line break, so that a longer password is noticed.
    let text = files::read_text_prefix(path, PASSWORD_BYTES_MAX + 3).map_err(|e| failed(e.to_string()))?;
    let password = text.strip_suffix('\n').map_or(text.as_str(), |t| t.strip_suffix('\r').unwrap_or(t));
    match password.len() as u64 {
        0 => Err(failed("the file is empty; write the password into it".to_owned())),
        1..=PASSWORD_BYTES_MAX => Ok(password.to_owned()),
        _ => Err(failed(format!("the password is longer than {PASSWORD_BYTES_MAX} bytes"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bridge_url_is_split_into_tls_host_and_port() {
        assert_eq!(address("mqtt://broker:1"), (false, "broker", 1));
        assert_eq!(address("mqtts://[::1]:8883"), (true, "::1", 8883));
    }

    #[test]
    fn bridge_password_is_read_as_single_line_from_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("password");
        let written = |text: &str| {
            std::fs::write(&path, text).unwrap();
            read_password(&path).map_err(|e| e.to_string())
        };
        assert_eq!(written("secret\n").unwrap(), "secret");
        assert_eq!(written(" s p \r\n").unwrap(), " s p ");
        assert!(written("\n").unwrap_err().contains("empty"));
        assert!(written(&"x".repeat(65_536)).unwrap_err().contains("65535"));
        std::fs::remove_file(&path).unwrap();
        assert!(read_password(&path).unwrap_err().to_string().contains("password: No such file"));
    }

    #[test]
    fn bridge_client_id_is_stable_and_configurable() {
        let bridge = Bridge { name: "old".into(), url: "mqtt://b:1".into(), ..Bridge::default() };
        assert_eq!(read(&bridge, "n").unwrap_or_else(|e| panic!("{e}")).login.client_id, "tidegate-n-old");
        let bridge = Bridge { client_id: Some("c".into()), ..bridge };
        assert_eq!(read(&bridge, "n").unwrap_or_else(|e| panic!("{e}")).login.client_id, "c");
    }
}
