//! Writes the `pulsar-admin` commands for what a tenant's admin may not do. The cluster's administrator runs them.
//! `[pure]`

use super::desired::{ClusterEndpoint, DesiredSetup};
use tidegate_pulsar::names;

pub fn register_cluster(cluster: &ClusterEndpoint) -> String {
    let ClusterEndpoint { name, service, admin } = cluster;
    let url = if admin.starts_with("https:") { "--url-secure" } else { "--url" };
    let broker_url = if service.starts_with("pulsar+ssl:") {
        "--tls-enable --tls-trust-certs-filepath CA_FILE --broker-url-secure"
    } else {
        "--broker-url"
    };
    format!("pulsar-admin clusters create {name} {url} {admin} {broker_url} {service}")
}

pub fn create_tenant(desired: &DesiredSetup) -> String {
    let role = desired.role.as_deref().unwrap_or("ROLE");
    let clusters = desired.names.join(",");
    format!("pulsar-admin tenants create {} --admin-roles {role} --allowed-clusters {clusters}", desired.tenant)
}

/// The command replaces the list, which a tenant's admin may not read.
pub fn allow_clusters(desired: &DesiredSetup) -> String {
    let clusters = desired.names.join(",");
    format!("pulsar-admin tenants update {} --allowed-clusters {clusters}    # and those that it has", desired.tenant)
}

pub fn keep_inactive_topics(namespace: &str) -> String {
    format!(
        "pulsar-admin namespaces set-inactive-topic-policies {namespace} --disable-delete-while-inactive \
         --max-inactive-duration 60s --delete-mode delete_when_no_subscriptions"
    )
}

/// Returns the grant with which the administrator confirms that the brokers match wildcards.
pub fn confirm_wildcards(tenant: &str) -> String {
    format!(
        "pulsar-admin namespaces grant-permission {tenant}/{} --role '{}' --actions consume",
        names::MODELS,
        names::GATEWAY_ROLES
    )
}
