//! HTTP client settings shared by all commands.

use std::sync::Arc;
use std::time::Duration;

use ureq::Agent;
use ureq::config::ConfigBuilder;
use ureq::tls::TlsConfig;
use ureq::typestate::AgentScope;

/// Configures a client that returns error statuses as responses, so that callers can read the problem document.
pub fn builder() -> ConfigBuilder<AgentScope> {
    Agent::config_builder().http_status_as_error(false)
}

/// Configures a client that bypasses proxies and accepts any certificate. Never send a secret with such a client.
pub fn unverified(timeout: Duration) -> ConfigBuilder<AgentScope> {
    let tls = TlsConfig::builder()
        .disable_verification(true)
        .unversioned_rustls_crypto_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .build();
    builder().tls_config(tls).proxy(None).timeout_global(Some(timeout))
}
