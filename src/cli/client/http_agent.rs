//! HTTP client settings shared by all commands.

use std::sync::Arc;
use std::time::Duration;

use ureq::Agent;
use ureq::config::ConfigBuilder;
use ureq::tls::TlsConfig;
use ureq::typestate::AgentScope;

use tidegate_common::net::ProxyRule;
use tidegate_common::security::tls::crypto_provider;

/// Configures a client for `url`. A proxy from the environment is not used for this machine, because it would see the
/// local token.
pub fn builder(url: &str) -> ConfigBuilder<AgentScope> {
    // Only a password file can fail, and variables name none.
    base().proxy(ProxyRule::of_process().for_ureq(url).ok().flatten())
}

/// Configures a client that returns error statuses as responses, so that callers can read the problem document.
///
/// It follows no redirect. Tidegate's APIs send none, and one could lead to another host or away from TLS.
fn base() -> ConfigBuilder<AgentScope> {
    Agent::config_builder().http_status_as_error(false).max_redirects(0)
}

/// Configures a client for this machine, which bypasses proxies.
pub fn direct(timeout: Duration) -> ConfigBuilder<AgentScope> {
    base().proxy(None).timeout_global(Some(timeout))
}

/// Configures a client that bypasses proxies and accepts any certificate. Send no secret to another machine with it.
pub fn unverified(timeout: Duration) -> ConfigBuilder<AgentScope> {
    let tls = TlsConfig::builder()
        .disable_verification(true)
        .unversioned_rustls_crypto_provider(Arc::new(crypto_provider()))
        .build();
    direct(timeout).tls_config(tls)
}
