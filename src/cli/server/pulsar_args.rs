//! Options that describe a Pulsar cluster, for the commands that start to use one.

use std::path::PathBuf;

use clap::Args;

use crate::terminal::error::CliError;
use crate::terminal::text::pluralize;
use tidegate_cloud::migrate::MigrateError;
use tidegate_cloud_config::Pulsar;
use tidegate_pulsar::admin::Admin;
use tidegate_pulsar::admin_error::ErrorClass;
use tidegate_pulsar::credentials::Credentials;
use tidegate_pulsar::wire::Address;

#[derive(Args, Clone, Debug)]
pub struct PulsarArgs {
    /// URL of the cluster's admin API [default: the same host, with http on port 8080 or https on port 8443]
    #[arg(long, value_name = "URL")]
    admin: Vec<String>,
    /// Name of the cluster [default: the only one that its admin API lists]
    #[arg(long, value_name = "NAME")]
    cluster: Vec<String>,
    /// File with the token of an admin of the tenant, or of a superuser
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// PEM file with the CA certificates of the cluster [default: the system's CAs]
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
}

#[derive(Debug, thiserror::Error)]
#[error("{cause}; pass pulsar://host:6650 or pulsar+ssl://host:6651 here, and an http:// URL with --admin")]
pub struct ServiceUrlError {
    /// The parser's message without its remedy, which names a configuration key.
    cause: String,
}

pub fn service_url(url: &str) -> Result<Address, ServiceUrlError> {
    Address::parse(url).map_err(|error| ServiceUrlError { cause: error.diagnosis().cause })
}

impl PulsarArgs {
    /// Returns a `[pulsar]` section for the cluster at each of `services`, with the other keys of `source`.
    pub fn sections(&self, services: &[Address], source: &Pulsar) -> Result<Vec<Pulsar>, CliError> {
        for (option, given) in [("--admin", self.admin.len()), ("--cluster", self.cluster.len())] {
            if given != 0 && given != services.len() {
                let clusters = pluralize(services.len(), "cluster");
                return Err(CliError::usage(format!(
                    "{option} is given {given} time(s) for {clusters}; give it once for each, in the same order"
                )));
            }
        }
        services.iter().enumerate().map(|(index, service)| self.section(index, service, source)).collect()
    }

    fn section(&self, index: usize, service: &Address, source: &Pulsar) -> Result<Pulsar, CliError> {
        let (scheme, port) = if service.tls { ("https", 8443) } else { ("http", 8080) };
        let usual = || format!("{scheme}://{}", Address { port, ..service.clone() }.authority());
        let absolute = |file: &PathBuf| std::path::absolute(file).unwrap_or_else(|_| file.clone());
        let mut target = Pulsar {
            service: service.to_string(),
            admin: self.admin.get(index).cloned().unwrap_or_else(usual),
            clusters: self.cluster.get(index).cloned().into_iter().collect(),
            token: None,
            token_file: self.token_file.as_ref().map(absolute),
            ca_file: self.ca_file.as_ref().map(absolute),
            ..source.clone()
        };
        if target.clusters.is_empty() {
            let admin = Admin::new(&target.admin, &Credentials::from(&target), target.ca_file.as_deref());
            let listed = admin.and_then(|admin| admin.get("clusters")).map_err(MigrateError::from)?;
            target.clusters = listed.unwrap_or_default();
        }
        match target.clusters.len() {
            1 => Ok(target),
            _ => Err(CliError::usage(format!(
                "{} lists the clusters {:?}; name yours with --cluster",
                target.admin, target.clusters
            ))),
        }
    }
}

impl From<MigrateError> for CliError {
    fn from(e: MigrateError) -> Self {
        // The target is set by options, not by configuration keys.
        let options = [("uplink.pulsar", "the service URL"), ("`admin`", "--admin"), ("pulsar.ca_file", "--ca-file")];
        let text = options.iter().fold(e.to_string(), |text, (key, option)| text.replace(key, option));
        match &e {
            MigrateError::OtherData { .. } | MigrateError::TooLarge { .. } => Self::usage(text),
            MigrateError::Topic(topic) if topic.is_forbidden() => Self::usage(text),
            MigrateError::Admin(admin) if admin.class() != ErrorClass::Retry => Self::usage(text),
            _ => Self::temporary(text),
        }
    }
}
