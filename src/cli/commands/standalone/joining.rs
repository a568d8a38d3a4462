//! Lets the gateway of a standalone join the cloud in the same process.

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;

use crate::credentials::bundle::{self, SignedBundle};
use crate::terminal::error::CliError;
use tidegate_cloud_config::CloudConfig;
use tidegate_common::sys::random;
use tidegate_config::EdgeConfig;
use tidegate_control::Control;
use tidegate_fleet::join::{Fingerprint, Greeting, JoinReply, JoinToken, SharedSecret, TokenKind};
use tidegate_membership::{ContactError, InProcessCloud};

pub struct OwnCloud(pub Control);

impl InProcessCloud for OwnCloud {
    fn greet(&self, version: &str) -> Result<Greeting, ContactError> {
        self.0.joining.greet(version).map_err(ContactError::new)
    }

    fn join(&self, request: String) -> BoxFuture<'_, Result<JoinReply, ContactError>> {
        async move { self.0.joining.join_in_process(request.as_bytes()).await.map_err(ContactError::new) }.boxed()
    }
}

/// Gives the gateway a token for its name. The cloud learns the token from the gateway's request.
pub fn store_token(edge: &EdgeConfig, cloud: &CloudConfig) -> Result<(), CliError> {
    let Some(SignedBundle { bundle, signer }) = bundle::load(cloud)? else { return Ok(()) };
    let token = JoinToken {
        kind: TokenKind::Gateway,
        address: bundle.addresses[0].clone(),
        ca: bundle.ca(),
        root: Fingerprint::of_key(&signer),
        secret: SharedSecret::new(random::bytes()),
        gateway: Some(edge.gateway.id.clone()),
    };
    tidegate_membership::store_token(&edge.gateway, &token).map_err(CliError::temporary)
}
