//! The URL of a PostgreSQL sink, checked by the parser of the client that will use it. `[pure]`

use tidegate_config::syntax::value_error::ValueError;
use tidegate_config::syntax::value_types::ValueType;

/// Value type for `postgres://user@host:port/database`. A missing `sslmode` is set to `disable` for local hosts and
/// `require` otherwise.
pub(crate) struct PostgresUrl;

impl ValueType for PostgresUrl {
    type Value = String;

    fn expected(&self) -> String {
        "a database's address such as \"postgres://tidegate@127.0.0.1/tidegate\"".to_owned()
    }

    #[cfg(not(feature = "postgres"))]
    fn parse_text(&self, _: &str) -> Result<String, ValueError> {
        Err(ValueError::new("cannot be checked by the program for gateways", "use the full program, as on the server"))
    }

    #[cfg(feature = "postgres")]
    fn parse_text(&self, text: &str) -> Result<String, ValueError> {
        if !["postgres://", "postgresql://"].iter().any(|scheme| text.starts_with(scheme)) {
            return Err(ValueError::new("is not a PostgreSQL URL", self.remedy()));
        }
        // Tidegate always verifies the certificate, so `require` is equivalent to `verify-full`.
        let url = text.replace("sslmode=verify-full", "sslmode=require");
        let config: tokio_postgres::Config = url.parse().map_err(|e: tokio_postgres::Error| {
            let cause = std::error::Error::source(&e).map(ToString::to_string).unwrap_or_default();
            ValueError::new(format!("cannot be used: {cause}"), self.remedy())
        })?;
        if config.get_password().is_some() {
            return Err(ValueError::new("has a password in it", "put it in a file and name that as password_file"));
        }
        if config.get_hosts().is_empty() {
            return Err(ValueError::new("names no host", self.remedy()));
        }
        if url.contains("sslmode=prefer") {
            let fault = "has sslmode=prefer, which lets an attacker on the network disable TLS";
            return Err(ValueError::new(fault, "write require or disable"));
        }
        if url.contains("sslmode=") {
            return Ok(url);
        }
        let mode = if config.get_hosts().iter().all(is_local) { "disable" } else { "require" };
        let separator = if url.contains('?') { '&' } else { '?' };
        Ok(format!("{url}{separator}sslmode={mode}"))
    }

    fn render(&self, value: &String) -> Option<String> {
        Some(format!("{value:?}"))
    }
}

/// Returns whether `host` is a Unix socket or a loopback address.
#[cfg(feature = "postgres")]
fn is_local(host: &tokio_postgres::config::Host) -> bool {
    use tidegate_common::net::proxy::is_loopback_host;
    use tokio_postgres::config::Host;

    match host {
        Host::Unix(_) => true,
        Host::Tcp(name) => is_loopback_host(name),
    }
}

#[cfg(feature = "postgres")]
#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remote_postgres_url_requires_tls_and_no_password() {
        for (text, url) in [
            ("postgres://t@127.0.0.1/t", "postgres://t@127.0.0.1/t?sslmode=disable"),
            ("postgresql://t@%2Frun%2Fpg/t", "postgresql://t@%2Frun%2Fpg/t?sslmode=disable"),
            ("postgres://t@db,localhost/t?port=7", "postgres://t@db,localhost/t?port=7&sslmode=require"),
            ("postgres://t@db/t?sslmode=verify-full", "postgres://t@db/t?sslmode=require"),
            ("postgres://t@db/t?sslmode=disable", "postgres://t@db/t?sslmode=disable"),
        ] {
            assert_eq!(PostgresUrl.parse_text(text).as_deref(), Ok(url));
        }
        for (text, words) in [
            ("postgres://t:s3cret@db/t", "password_file"),
            ("host=db user=t password=s3cret", "not a PostgreSQL URL"),
            ("postgres://t@db/t?sslmode=prefer", "write require or disable"),
            ("postgres://t@db/t?sslmod=require", "sslmod"),
            ("postgres:///t", "names no host"),
        ] {
            let refusal = PostgresUrl.parse_text(text).unwrap_err().to_string();
            assert!(refusal.contains(words) && !refusal.contains("s3cret"), "{refusal}");
        }
    }
}
