//! Configuration and set-up that most end-to-end tests begin with.

use std::path::Path;

use super::broker::Broker;
use super::process::run;

/// `tidegate broker provision` for one lane, "telemetry".
pub fn provision(binary: &Path, dir: &Path, broker: &Broker, partitions: u32) {
    provision_lanes(binary, dir, broker, &["telemetry"], partitions);
}

/// `tidegate broker provision` for several lanes.
pub fn provision_lanes(binary: &Path, dir: &Path, broker: &Broker, lanes: &[&str], partitions: u32) {
    provision_as(binary, dir, &cloud_toml(broker, lanes, partitions));
}

/// Provisions two clusters that replicate the lane "telemetry" to each other, using the first as the primary.
pub fn provision_replicated(binary: &Path, dir: &Path, clusters: [&Broker; 2], partitions: u32) {
    let [here, _] = clusters;
    let names = clusters.map(|cluster| format!("{:?}", cluster.cluster())).join(", ");
    let mut toml = cloud_toml(here, &["telemetry"], partitions);
    toml = toml.replace(&format!("clusters = [{:?}]", here.cluster()), &format!("clusters = [{names}]"));
    for cluster in clusters {
        let (name, service, admin) = (cluster.cluster(), cluster.service_url(), cluster.admin_url());
        toml += &format!("\n[[cluster]]\nname = {name:?}\nservice = {service:?}\nadmin = {admin:?}\n");
    }
    provision_as(binary, dir, &toml);
}

/// Provisions `tenant`, whose lanes get the default number of partitions.
pub fn provision_tenant(broker: &Broker, tenant: &str, lanes: &[&str]) {
    let mut toml = format!("{}tenant = {tenant:?}\n", cloud_toml(broker, &[], 0));
    for lane in lanes {
        toml += &format!("\n[[lane]]\nname = {lane:?}\n");
    }
    provision_as(super::binary(), tempfile::tempdir().expect("create a directory").path(), &toml);
}

fn provision_as(binary: &Path, dir: &Path, toml: &str) {
    let file = dir.join("provision.toml");
    std::fs::write(&file, toml).expect("write the configuration");
    let (code, out, err) = run(binary, &["broker", "provision", "--config", &file.to_string_lossy()]);
    assert_eq!(code, 0, "tidegate broker provision: {out}{err}");
}

/// A cloud's configuration without its `[http]` and `[[sink]]` sections.
pub fn cloud_toml(broker: &Broker, lanes: &[&str], partitions: u32) -> String {
    let mut toml = format!(
        "[pulsar]\nservice = \"{}\"\nadmin = \"{}\"\nclusters = [\"{}\"]\n",
        broker.service_url(),
        broker.admin_url(),
        broker.cluster()
    );
    if let Some(file) = broker.admin_token_file() {
        toml += &format!("token_file = {file:?}\n");
    }
    for lane in lanes {
        toml += &format!("\n[[lane]]\nname = \"{lane}\"\npartitions = {partitions}\n");
    }
    toml
}

/// An edge's configuration with one lane and this broker, its data in `dir/data`.
pub fn edge_toml(dir: &Path, broker: &Broker) -> String {
    edge_toml_in(&dir.join("data"), "edge-1", broker)
}

/// Returns an edge configuration with the given data directory and gateway name.
pub fn edge_toml_in(data: &Path, gateway: &str, broker: &Broker) -> String {
    format!(
        "[gateway]\nid = \"{gateway}\"\ndata_dir = {data:?}\n\n[[lane]]\nname = \"telemetry\"\n\n[uplink]\npulsar = [\"{}\"]\n",
        broker.service_url()
    )
}
