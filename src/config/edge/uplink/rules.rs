//! The rules between the keys of `[uplink]`.

use crate::edge::Uplink;
use crate::shared::rules::{Credentials, first_duplicate};
use crate::syntax::reader::{ConfigReader, KeyPath};

pub(crate) fn check(uplink: &Uplink, reader: &mut ConfigReader<'_>) {
    // Check only files that the configuration itself names, and not those from joining. The gateway repairs those
    // itself. They are also in its data directory, where a command that runs as root must not follow symbolic links.
    let is_set = |key| reader.is_set(KeyPath::of::<Uplink>(key));
    let standby_urls = uplink.standby.iter().map(|standby| &standby.url);
    Credentials {
        token: uplink.token.as_ref(),
        token_file: uplink.token_file.as_deref().filter(|_| is_set("token_file")),
        ca_file: uplink.ca_file.as_deref().filter(|_| is_set("ca_file")),
        urls: uplink.pulsar.iter().chain(standby_urls).map(String::as_str).collect(),
    }
    .check::<Uplink>(reader);
    if uplink.certificate_file.is_some() != uplink.key_file.is_some() {
        let given = if uplink.key_file.is_some() { "key_file" } else { "certificate_file" };
        reader.error(KeyPath::of::<Uplink>(given), "certificate_file and key_file belong together; write both");
    }
    if let Some(url) = first_duplicate(&uplink.pulsar) {
        reader.warn(KeyPath::of::<Uplink>("pulsar"), format!("names {url} twice; write every address once"));
    }
    check_standby(uplink, reader);
}

/// Checks the standby clusters. Delivery progress is tracked by cluster name, so an address must belong to only one
/// name.
fn check_standby(uplink: &Uplink, reader: &mut ConfigReader<'_>) {
    let key = KeyPath::of::<Uplink>("standby");
    if !uplink.standby.is_empty() && uplink.pulsar.is_empty() {
        reader.warn(key, "has no effect without uplink.pulsar; name the first cluster's address there");
        return;
    }
    if uplink.standby.iter().any(|standby| standby.cluster == uplink.cluster) {
        let text = format!(
            "names {}, which is uplink.cluster: write that cluster's addresses into uplink.pulsar, or give each \
             cluster its own name",
            uplink.cluster
        );
        reader.error(key, text);
        return;
    }
    let clusters = uplink.clusters();
    for cluster in &clusters {
        for url in &cluster.urls {
            if let Some(other) = clusters.iter().find(|other| other.name != cluster.name && other.urls.contains(url)) {
                let text = format!(
                    "{url} is an address of {} and of {}; list each address under only one cluster name",
                    cluster.name, other.name
                );
                reader.error(key, text);
                return;
            }
        }
    }
}
