//! Reads the policies that a topic has of its own. They win over those of its namespace.

use serde::de::DeserializeOwned;

use super::broker::BrokerSettings;
use super::observe::Policies;
use tidegate_pulsar::admin::Admin;
use tidegate_pulsar::admin_error::AdminError;

/// Pulsar keeps two sets of policies for a topic, and a request sees only one of them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TopicPolicies {
    /// For this cluster.
    pub local: Policies,
    /// For all clusters to which the topic is replicated.
    pub global: Policies,
    /// Whether the token may not read them.
    pub is_unreadable: bool,
}

/// Reads the policies of the topic at `path`.
///
/// Without the `broker`'s settings, the local set also gets its default TTL and quotas, wherever those apply.
pub(super) fn observe(
    admin: &Admin,
    path: &str,
    namespace: &Policies,
    broker: Option<&BrokerSettings>,
) -> Result<TopicPolicies, AdminError> {
    let read_all = || -> Result<TopicPolicies, AdminError> {
        let mut local = read_set(admin, path, "isGlobal=false")?;
        if broker.is_none() && namespace.message_ttl_in_seconds.is_none() {
            local.message_ttl_in_seconds = read(admin, path, "messageTTL", "applied=true")?;
        }
        if broker.is_none() && namespace.backlog_quota_map.is_empty() && local.backlog_quota_map.is_empty() {
            local.backlog_quota_map = read(admin, path, "backlogQuotaMap", "applied=true")?.unwrap_or_default();
        }
        Ok(TopicPolicies { local, global: read_set(admin, path, "isGlobal=true")?, is_unreadable: false })
    };
    match read_all() {
        // The embedded broker has no such policies, nor has a Pulsar without `topicLevelPoliciesEnabled`.
        Err(AdminError::Refused { status: 405, .. }) => Ok(TopicPolicies::default()),
        Err(error) if error.is_denial() => Ok(TopicPolicies { is_unreadable: true, ..TopicPolicies::default() }),
        policies => policies,
    }
}

fn read_set(admin: &Admin, path: &str, query: &str) -> Result<Policies, AdminError> {
    Ok(Policies {
        deduplication: read(admin, path, "deduplicationEnabled", query)?,
        retention_policies: read(admin, path, "retention", query)?,
        inactive_topic_policies: read(admin, path, "inactiveTopicPolicies", query)?,
        message_ttl_in_seconds: read(admin, path, "messageTTL", query)?,
        backlog_quota_map: read(admin, path, "backlogQuotaMap", query)?.unwrap_or_default(),
        ..Policies::default()
    })
}

/// Returns `None` for a policy that is not set.
fn read<T: DeserializeOwned>(admin: &Admin, path: &str, policy: &str, query: &str) -> Result<Option<T>, AdminError> {
    Ok(admin.get::<Option<T>>(&format!("{path}/{policy}?{query}"))?.flatten())
}
