//! Reads the files of `[join]`.

use std::sync::Arc;
use std::time::Duration;

use super::broker_tokens::BrokerTokens;
use super::seal::Seal;
use crate::state::membership::record::Generation;
use crate::state::rollout::GatewayName;
use crate::topics::{BundleFile, SetupError};
use tidegate_cloud_config::CloudConfig;
use tidegate_fleet::join::{JoinToken, SharedSecret};
use tidegate_pulsar::token;

/// The settings and secrets of `[join]`.
pub struct JoinSecrets {
    pub bundle_file: Arc<BundleFile>,
    pub generation: Generation,
    pub(crate) seal: Seal,
    pub(super) broker_tokens: Option<BrokerTokens>,
    pub(super) token_lifetime: Duration,
}

impl JoinSecrets {
    /// Returns `None` if gateways cannot join.
    pub fn read(config: &CloudConfig) -> Result<Option<Self>, SetupError> {
        let Some(bundle_path) = &config.join.bundle_file else { return Ok(None) };
        let Some(secret_path) = &config.join.secret_file else { return Ok(None) };
        let bundle_file =
            BundleFile::open(bundle_path).map_err(|e| SetupError::file("join.bundle_file", bundle_path, e))?;
        let secret =
            token::read_secret(secret_path).map_err(|e| SetupError::file("join.secret_file", secret_path, e))?;
        let seal = Seal::new(&secret);
        let broker_tokens = BrokerTokens::of(config)?;
        Ok(Some(Self {
            bundle_file: Arc::new(bundle_file),
            generation: seal.generation(broker_tokens.as_ref().and_then(BrokerTokens::key_fingerprint)),
            seal,
            broker_tokens,
            token_lifetime: config.join.token_lifetime,
        }))
    }

    pub fn has_broker_tokens(&self) -> bool {
        self.broker_tokens.is_some()
    }

    /// Says why gateways get no broker tokens, if that is so.
    pub(crate) fn problem(&self) -> Option<String> {
        self.broker_tokens.as_ref()?.problem()
    }

    /// Returns the token for `tidegate join`, with the address, CA and root key of the current trust bundle.
    pub(super) fn join_token(&self, secret: SharedSecret, gateway: Option<&GatewayName>) -> JoinToken {
        self.bundle_file.current().token(secret, gateway.map(GatewayName::to_string))
    }
}
