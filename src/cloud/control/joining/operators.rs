//! Gives operators their tokens, and takes credentials away.

use std::sync::Arc;

use tokio::sync::watch;

use super::JoinSecrets;
use crate::state::operators::{AddedOperator, OPERATORS_MAX, OperatorRecord, REMOVALS_MAX, Roster, SealedOperator};
use crate::topics::{ControlTopics, OperatorsTopic, Replica, RequestError};
use tidegate_api::operators::Operator;
use tidegate_common::sys::random;
use tidegate_fleet::artifact::Sha256Digest;
use tidegate_fleet::join::SharedSecret;

/// The service for the operators that are fleet state. Those of `control.operators_file` are not.
pub struct FleetOperators {
    replica: Arc<Replica>,
    topic: Arc<OperatorsTopic>,
    secrets: Option<Arc<JoinSecrets>>,
    api_port: u16,
}

impl FleetOperators {
    pub(crate) fn new(topics: &ControlTopics, secrets: Option<Arc<JoinSecrets>>, api_port: u16) -> Self {
        Self { replica: topics.replica.clone(), topic: topics.operators.clone(), secrets, api_port }
    }

    pub fn roster(&self) -> Arc<Roster> {
        self.topic.roster()
    }

    pub fn subscribe(&self) -> watch::Receiver<Arc<Roster>> {
        self.topic.subscribe()
    }

    /// Returns whether a cloud with this process's join secret has added the operator.
    pub fn is_valid(&self, sealed: &SealedOperator) -> bool {
        self.secrets.as_ref().is_some_and(|secrets| secrets.seal.of_operator(&sealed.operator) == sealed.seal)
    }

    /// Adds an operator, and returns the token.
    pub async fn add(&self, Operator { name, role }: Operator, by: &str) -> Result<String, RequestError> {
        let Some(secrets) = &self.secrets else {
            let text = "this server has no join.secret_file, which protects added operators; set up [join], or run \
                \"tidegate operators add --file\" on the server";
            return Err(RequestError::conflict(text));
        };
        let token = secrets.bundle_file.current().login_token(self.api_port, SharedSecret::new(random::bytes()));
        let hash = Sha256Digest::of(token.as_bytes());
        let operator =
            AddedOperator { name, role, token: hash, by: by.to_owned(), at_ms: self.replica.clock.unix_ms() };
        let sealed = SealedOperator { seal: secrets.seal.of_operator(&operator), operator };
        if self.roster().added.len() < OPERATORS_MAX {
            self.topic.append(&OperatorRecord::Added(sealed.clone()), by).await.map_err(without_token)?;
        }
        if !self.roster().added.contains(&sealed) {
            let text = format!("the limit of {OPERATORS_MAX} operators is reached; remove one first");
            return Err(RequestError::Conflict(text));
        }
        Ok(token)
    }

    /// Ends the credential with the ID `id`, in all processes and for ever.
    pub async fn remove(&self, id: Sha256Digest, by: &str) -> Result<(), RequestError> {
        if self.roster().removed.len() >= REMOVALS_MAX {
            let text = format!("the limit of {REMOVALS_MAX} removals is reached; a new join secret ends all tokens");
            return Err(RequestError::Conflict(text));
        }
        self.topic.append(&OperatorRecord::Removed(id), by).await
    }
}

/// Turns a late result into a failure, because nobody will have the token.
fn without_token(error: RequestError) -> RequestError {
    match error {
        RequestError::Pending(_) => RequestError::unavailable(
            "the broker has not confirmed the operator in time; if \"tidegate operators list\" has the name, remove it, \
             and add it again",
        ),
        error => error,
    }
}
