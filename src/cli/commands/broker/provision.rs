//! `tidegate broker provision`: creates everything that Tidegate needs in Pulsar, on all clusters.

#![allow(rustdoc::broken_intra_doc_links)] // the help texts name TOML tables in brackets

use std::io::{self, Write};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use crate::installation::embedded;
use crate::server::clusters;
use crate::terminal::error::{CliError, EXIT_INTERNAL, provision_exit_code};
use crate::terminal::text::pluralize;
use tidegate_cloud_config::CloudConfig;
use tidegate_provision::desired::ClusterEndpoint;
use tidegate_provision::{Progress, ProvisionError, ProvisionPlan, Step, Summary, provision};
use tidegate_pulsar::admin_error::AdminError;

/// Largest accepted value of `--wait` (one day). A larger value was probably given in the wrong unit.
const WAIT_SECONDS_MAX: u64 = 86_400;

/// Largest accepted value of `--gateways`. The audit of a lane and a rollout both end there.
const GATEWAYS_MAX: i64 = 100_000;

pub const AFTER: &str = "\
Creates the tenant, namespaces, topics and subscriptions, and the settings that keep events safe. The command compares
the broker with the configuration, applies what is missing, and checks again, so it is safe to repeat. It raises
settings that are too weak, but never lowers one and deletes nothing. With several [[cluster]] entries, it
registers the clusters with each other, proves replication with a message in each partition, and gives each standby
a copy of the fleet's state. Run it also after a cluster was built again or restored.

The token of a tenant's admin is enough. If a step needs more, the command prints it for the cluster's administrator.

  tidegate broker provision --config cloud.toml --dry-run    shows the plan
  tidegate broker provision --config cloud.toml
  tidegate broker provision --config cloud.toml --gateways 20000

With more than 1,000 gateways, it adds namespaces and partitions, and names the broker settings that are too low. Later
runs keep that size. If the broker matches wildcards, all joined gateways share one permission on the lanes, so a
revoked one can send until its token expires. The server sets those events aside. See docs/how-to/large-fleets.md.

Exit codes: 0 fully provisioned; 64 the configuration, token or cluster must be fixed first; 75 the cluster is
unreachable, or a step failed temporarily (try again).";

#[derive(Clone, Debug, Default, clap::Args)]
pub struct ProvisionArgs {
    /// Server configuration file; only [pulsar], [[lane]] and [[cluster]] are used
    #[arg(long, short, value_name = "FILE", env = "TIDEGATE_CONFIG")]
    pub config: Option<PathBuf>,
    /// Size Pulsar for a fleet of this many gateways [default: its present size, at least 1000]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=GATEWAYS_MAX))]
    pub gateways: Option<u32>,
    /// Print the plan without changing anything
    #[arg(long)]
    pub dry_run: bool,
    /// Retry for this long while clusters are unreachable or starting, for scripts that have just started them
    #[arg(long, value_name = "SECONDS", default_value_t = 0)]
    #[arg(value_parser = clap::value_parser!(u64).range(..=WAIT_SECONDS_MAX))]
    pub wait: u64,
}

#[derive(Debug, thiserror::Error)]
pub enum RunError {
    #[error(transparent)]
    Provision(#[from] ProvisionError),
    #[error("cannot write the progress output: {0}")]
    Output(#[from] io::Error),
    #[error(transparent)]
    Clusters(#[from] CliError),
}

impl RunError {
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Provision(e) => provision_exit_code(e),
            Self::Output(_) => EXIT_INTERNAL,
            Self::Clusters(e) => e.code,
        }
    }
}

/// Provisions all clusters, writing the plan and the progress to `out`.
pub fn run(
    args: &ProvisionArgs,
    config: &CloudConfig,
    out: &mut dyn Write,
    warnings: &mut dyn Write,
) -> Result<(), RunError> {
    let started = Instant::now();
    let summary = apply(args, config, out, warnings)?;
    if !args.dry_run {
        clusters::prepare_failover(config, &summary, out, warnings)?;
    }
    let seconds = started.elapsed().as_secs_f64();
    let steps = pluralize(summary.steps, "step");
    if summary.steps == 0 {
        writeln!(out, "nothing to do: the broker is fully provisioned ({seconds:.1} s)")?;
    } else if args.dry_run {
        writeln!(out, "{steps} to do; --dry-run: nothing was changed")?;
    } else {
        writeln!(out, "done: {steps} in {seconds:.1} s; a second check found nothing left to do")?;
    }
    Ok(())
}

/// Creates and changes what the clusters need, but neither proves their replication nor gives them a term.
pub(crate) fn apply(
    args: &ProvisionArgs,
    config: &CloudConfig,
    out: &mut dyn Write,
    warnings: &mut dyn Write,
) -> Result<Summary, RunError> {
    let mut report =
        ProgressPrinter { out, warnings, dry_run: args.dry_run, error: None, waiting: false, line_open: false };
    let gateways = args.gateways.unwrap_or(0) as usize;
    let summary = provision(config, gateways, args.dry_run, Duration::from_secs(args.wait), &mut report);
    let ProgressPrinter { out, error, .. } = report;
    let summary = summary.inspect_err(|_| {
        let _ = writeln!(out); // end the failed step's line; the provisioning error matters more than a write error
    })?;
    error.map_or(Ok(summary), |error| Err(error.into()))
}

/// Prints provisioning progress. A failed write stops the output but not the work, to avoid a half-provisioned cluster.
struct ProgressPrinter<'a> {
    out: &'a mut dyn Write,
    warnings: &'a mut dyn Write,
    dry_run: bool,
    error: Option<io::Error>,
    waiting: bool,
    /// `true` while the current step's output line is unfinished.
    line_open: bool,
}

impl ProgressPrinter<'_> {
    fn warn(&mut self, warning: &dyn std::fmt::Display) {
        if self.error.is_none() {
            self.error = writeln!(self.warnings, "warning: {warning}").err();
        }
    }

    fn print(&mut self, text: std::fmt::Arguments<'_>) {
        if self.error.is_none() {
            self.error = self.out.write_fmt(text).and_then(|()| self.out.flush()).err();
        }
    }
}

impl Progress for ProgressPrinter<'_> {
    fn planned(&mut self, clusters: &[ClusterEndpoint], plan: &ProvisionPlan) {
        for warning in &plan.warnings {
            self.warn(warning);
        }
        for unchecked in &plan.unchecked {
            self.warn(unchecked);
        }
        for remark in plan.notes.iter().chain(&plan.waiting) {
            self.print(format_args!("note: {}: {}\n", remark.cluster, remark.text));
        }
        if self.dry_run {
            let width = plan.steps.len().to_string().len();
            for (n, step) in plan.steps.iter().enumerate() {
                self.print(format_args!(
                    "{:>width$}. {}: {}\n",
                    n + 1,
                    clusters[step.cluster_index].name,
                    step.description
                ));
            }
        }
    }

    fn step_started(&mut self, n: usize, of: usize, cluster: &str, step: &Step) {
        let width = of.to_string().len();
        self.print(format_args!("[{n:>width$}/{of}] {cluster}: {} …", step.description));
        self.line_open = true;
    }

    fn step_finished(&mut self, took: Duration) {
        self.print(format_args!(" done ({} ms)\n", took.as_millis()));
        self.line_open = false;
    }

    fn retrying(&mut self, cluster: &str, error: &AdminError) {
        if std::mem::take(&mut self.line_open) {
            self.print(format_args!("\n"));
        }
        if !self.waiting {
            self.print(format_args!("waiting for {cluster}: {error}\n"));
        }
        self.waiting = true;
    }
}

/// Loads the configuration and provisions its clusters, with the progress on standard output.
pub(crate) fn load_and_run(args: &ProvisionArgs) -> Result<(), CliError> {
    let config = embedded::load_cloud_config(args.config.as_deref())?;
    if config.is_embedded && args.gateways.is_some() {
        return Err(CliError::usage(
            "the embedded broker needs no sizing; leave out --gateways, or move to Pulsar with \"tidegate broker \
             migrate\"",
        ));
    }
    run(args, &config, &mut io::stdout(), &mut io::stdout())
        .map_err(|e| CliError { code: e.exit_code(), message: e.to_string() })
}

#[cfg(test)]
mod tests {
    use clap::{Args, FromArgMatches};

    use super::*;

    #[test]
    fn provision_arguments_are_parsed_and_range_checked() {
        let command = || ProvisionArgs::augment_args(clap::Command::new("provision"));
        command().debug_assert();
        let read = |words: &[&str]| {
            let all = std::iter::once("provision").chain(words.iter().copied());
            command().try_get_matches_from(all).map(|m| ProvisionArgs::from_arg_matches(&m).unwrap())
        };
        let args = read(&["--config", "cloud.toml", "--dry-run", "--wait", "60"]).unwrap();
        assert_eq!((args.config, args.dry_run, args.wait), (Some("cloud.toml".into()), true, 60));
        assert!(read(&["--wait", "86401"]).is_err());
    }
}
