//! `tidegate broker promote`: moves the control plane to another cluster.

#![allow(rustdoc::broken_intra_doc_links)] // the help texts name TOML tables in brackets

use std::path::PathBuf;

use clap::Args;

use crate::installation::embedded;
use crate::server::clusters::{block_on, copy_to_standbys};
use crate::terminal::error::CliError;
use crate::terminal::output::print;
use tidegate_clusters::{PromoteError, Promotion, Sites, Term, promote};

pub const AFTER: &str = "\
With several [[cluster]] tables, the fleet is changed in one cluster, and the others have a copy. If that cluster is
lost, the server stores events from another one by itself. This command lets it change the fleet there too. It starts a
new term, and gateways that have seen the term refuse the assignments of older ones. Running server processes follow.

  sudo tidegate broker promote west
  sudo tidegate broker promote west --discard

The command is safe to repeat. It also lists the changes that a returned cluster had not passed on.

Exit codes: 0 the cluster has the control plane; 64 it cannot take it; 75 it is unreachable.";

#[derive(Args, Clone, Debug)]
pub struct PromoteArgs {
    /// Name of the cluster, as in its [[cluster]] table
    cluster: String,
    /// Delete the listed changes that only another cluster has, so that it gets a new copy
    #[arg(long)]
    discard: bool,
    /// Server configuration file [default: the installed one]
    #[arg(long, short, value_name = "FILE", env = "TIDEGATE_CONFIG")]
    config: Option<PathBuf>,
}

pub fn run(args: &PromoteArgs) -> Result<(), CliError> {
    let config = embedded::load_cloud_config(args.config.as_deref())?;
    let Some(sites) = Sites::of(&config).map_err(CliError::usage)? else {
        return Err(CliError::usage("this server has only one cluster; to add a standby, see docs/how-to/clusters.md"));
    };
    block_on(async {
        let promotion = promote(&sites, &args.cluster).await.map_err(|error| match error {
            PromoteError::Unreachable { .. } | PromoteError::Topic(_) => CliError::temporary(error),
            _ => CliError::usage(error),
        })?;
        let (term, remark) = describe(promotion);
        print(&format!("{} has the control plane in term {}{remark}\n", term.cluster, term.number));
        let report = copy_to_standbys(&sites, &term, args.discard).await;
        print(&report.copied);
        print(&report.warnings);
        Ok(())
    })?
}

fn describe(promotion: Promotion) -> (Term, String) {
    match promotion {
        Promotion::Unchanged(term) => (term, " already".to_owned()),
        Promotion::Complete(term) => (term, ", with every change".to_owned()),
        Promotion::Forced { term, former, reason } => {
            let remark = format!(
                "\nwarning: it may lack the last changes of {former}, which is not available: {reason}\n\
                 Repeat each revocation that did not name {} as having it.",
                term.cluster
            );
            (term, remark)
        }
        Promotion::Outdated { term, former } => {
            (term, format!("\nwarning: it lacks every change that was made while {former} had the control plane"))
        }
    }
}
