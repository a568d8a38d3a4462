//! Runs provisioning in-process and takes snapshots of the cluster state that it can change.

use serde_json::{Value, json};
use tidegate_cli::commands::broker::provision::{ProvisionArgs, RunError, run};
use tidegate_cloud_config::CloudConfig;
use tidegate_pulsar::admin::Admin;
use tidegate_pulsar::credentials::Credentials;

use crate::support::broker::Broker;

pub fn config_for(broker: &Broker, tenant: &str) -> CloudConfig {
    let mut config = CloudConfig::default();
    config.pulsar.service = broker.service_url();
    config.pulsar.admin = broker.admin_url();
    config.pulsar.clusters = vec![broker.cluster().to_owned()];
    config.pulsar.tenant = tenant.to_owned();
    config
}

/// Returns Tidegate's own admin client for `broker`.
pub fn api(broker: &Broker) -> Admin {
    Admin::new(&broker.admin_url(), &Credentials::None, None).unwrap()
}

/// Runs `tidegate broker provision` and returns what it printed.
pub fn provision(config: &CloudConfig, dry_run: bool) -> Result<String, RunError> {
    let mut out = Vec::new();
    let mut warnings = Vec::new();
    run(&ProvisionArgs { config: None, gateways: None, dry_run, wait: 0 }, config, &mut out, &mut warnings)?;
    let text = String::from_utf8([warnings, out].concat()).unwrap();
    println!("{text}");
    Ok(text)
}

/// The error of a run that must fail, and its exit code.
pub fn failure(config: &CloudConfig) -> (String, u8) {
    let error = provision(config, false).unwrap_err();
    println!("{error}");
    (error.to_string(), error.exit_code())
}

/// Everything about a cluster that provisioning could change.
pub fn everything(api: &Admin) -> Value {
    let get = |path: String| api.get::<Value>(&path).unwrap().unwrap_or_default();
    let names = |v: &Value| -> Vec<String> { serde_json::from_value(v.clone()).unwrap_or_default() };
    let mut all = json!({});
    for cluster in names(&get("clusters".into())) {
        all["clusters"][&cluster] = get(format!("clusters/{cluster}"));
    }
    for tenant in names(&get("tenants".into())) {
        all["tenants"][&tenant] = get(format!("tenants/{tenant}"));
        for namespace in names(&get(format!("namespaces/{tenant}"))) {
            all["namespaces"][&namespace] = get(format!("namespaces/{namespace}"));
            all["partitioned"][&namespace] = get(format!("persistent/{namespace}/partitioned"));
            for topic in names(&get(format!("persistent/{namespace}"))) {
                let path = topic.replace("persistent://", "persistent/");
                all["topics"][&topic] = get(format!("{path}/subscriptions"));
            }
        }
    }
    all
}
