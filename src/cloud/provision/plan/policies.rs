//! Plans for the policies of a lane's own topic, and for those that namespaces and topics have in common. `[pure]`

use serde_json::{Value, json};

use super::{Planner, inactive_json};
use crate::desired::{Retention, Topic};
use crate::observe::{BacklogQuota, Observed, Policies};
use tidegate_common::observe::diagnosis::Diagnosis;
use tidegate_pulsar::admin::Verb;
use tidegate_pulsar::names;

impl Planner<'_> {
    /// Raises the policies with which a topic overrides its namespace.
    pub(super) fn topic_policies(&mut self, observed: &Observed, expected: &Topic) {
        let Some(existing) = observed.topics.get(&expected.name) else { return };
        let Some(namespace) = observed.namespaces.get(names::TELEMETRY) else { return };
        let Some(desired) = self.desired.namespaces.iter().find(|namespace| namespace.name == names::TELEMETRY) else {
            return;
        };
        let topic = &expected.name;
        if existing.policies.is_unreadable {
            self.warn(Diagnosis::new(
                format!("the token's role may not read the policies of topic {topic}, which can drop events"),
                "ask the cluster's administrator to add it to the tenant's admins",
            ));
        }
        let topic_path = self.topic_path(topic);
        for (policies, is_global) in [(&existing.policies.local, false), (&existing.policies.global, true)] {
            let name = if is_global { format!("topic {topic} (global policies)") } else { format!("topic {topic}") };
            let path = |policy| format!("{topic_path}/{policy}?isGlobal={is_global}");
            if policies.deduplication == Some(false) {
                let description = format!("turn deduplication on in {name}");
                self.step(description, Verb::Post, path("deduplicationEnabled"), Some(json!(true)));
            }
            if policies.retention_policies.is_some() {
                let quotas = policies.backlog_quota_map.values().chain(namespace.backlog_quota_map.values());
                self.raise_retention(&name, path("retention"), policies.retention_policies, desired.retention, quotas);
            }
            let inactive = policies.inactive_topic_policies.as_ref();
            if inactive.is_some_and(|policy| policy.get("deleteWhileInactive") == Some(&Value::Bool(true))) {
                let description = format!("disable deletion of {name} while it is inactive");
                self.step(description, Verb::Post, path("inactiveTopicPolicies"), Some(inactive_json(inactive)));
            }
            self.risks(&name, policies);
        }
    }

    /// Adds a step unless the retention is at least as `expected`. Returns the retention that will then apply.
    pub(super) fn raise_retention<'q>(
        &mut self,
        name: &str,
        path: String,
        now: Option<Retention>,
        expected: Retention,
        quotas: impl Iterator<Item = &'q BacklogQuota>,
    ) -> Retention {
        let needed = now.map_or(expected, |now| now.or_stronger(expected));
        if now == Some(needed) {
            return needed;
        }
        let target = quotas.fold(needed, above_quota);
        let from = now.map_or_else(|| "the broker's default".to_owned(), |now| now.to_string());
        let reason = if target == needed { "" } else { ", because Pulsar wants it above the backlog quota" };
        let description = format!("raise retention of {name} from {from} to {target}{reason}");
        self.step(description, Verb::Post, path, Some(json!(target)));
        target
    }

    /// Warns about policies that lose events silently. They are not changed, since an operator set them deliberately.
    pub(super) fn risks(&mut self, name: &str, existing: &Policies) {
        if let Some(seconds) = existing.message_ttl_in_seconds.filter(|&n| n > 0) {
            self.warn(Diagnosis::new(
                format!("{name} drops unconsumed events after {seconds} s"),
                "set its message TTL to 0",
            ));
        }
        if let Some(minutes) = existing.subscription_expiration_time_minutes.filter(|&n| n > 0) {
            self.warn(Diagnosis::new(
                format!(
                    "{name} deletes the server's subscription and its backlog if no server process runs for {minutes} \
                     minutes"
                ),
                "remove its subscription expiration time",
            ));
        }
        let evicts = |quota: &BacklogQuota| {
            quota.policy == "consumer_backlog_eviction" && (quota.bytes > 0 || quota.seconds > 0)
        };
        if existing.backlog_quota_map.values().any(evicts) {
            self.warn(Diagnosis::new(
                format!("{name} drops the oldest events of a backlog over its quota"),
                "use producer_request_hold instead",
            ));
        }
    }
}

/// Raises each limit of `retention` that does not exceed the quota. Pulsar refuses it otherwise, with status 412.
fn above_quota(retention: Retention, quota: &BacklogQuota) -> Retention {
    let above = |limit: i64, quota: i64| if limit > 0 { limit.max(quota + 1) } else { limit };
    Retention {
        minutes: above(retention.minutes, quota.seconds / 60),
        megabytes: above(retention.megabytes, quota.bytes >> 20),
    }
}
