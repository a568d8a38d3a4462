//! `tidegate config rollback`: returns gateways to their previous document or to a given version.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use crate::shared::cloud_client::{CloudArgs, CloudClient, encode};
use crate::shared::error::CliError;
use crate::shared::rollout::request::{RolloutArgs, RolloutRequest, TargetArgs};
use crate::shared::rollout::status::describe;
use crate::shared::rollout::wait::wait;
use crate::shared::text::document_label;

pub(super) const AFTER: &str = "\
A rollback changes one layer: the fleet's (--all), the group's (--group) or the gateway's own (--gateway). A gateway that
never had that layer takes back its last change instead.

Without --to, each gateway returns to the last document that it ran successfully before the current one, ignoring
aborted rollouts. If that differs between gateways, one rollout per document starts, all at the same time. With --group
or --all, the rollouts that are undone are also closed for those gateways, so a gateway that joins later receives the
earlier document. To undo an unfinished rollout, use \"tidegate rollout abort\".

  tidegate config rollback --gateway press-7 --wait
  tidegate config rollback --group plant-7 --to 12
  tidegate config rollback --gateway press-7 --to none   removes its own layer
  tidegate config rollback --all --to local              only the local configuration, no document

All gateways roll back at the same time unless you pass --waves and --soak. A rollback can start even when the limit on
concurrent rollouts is reached.

Exit codes: 0 started (with --wait: all gateways run it); 1 with --wait: a rollout failed; 2 with --wait: it completed,
but the listed gateways failed, are offline or have not reported; 64 rejected, or nothing to roll back to; 75 the cloud
is unreachable, or --timeout expired; 130 interrupted by Ctrl-C. With several rollouts, the worst result counts.";

#[derive(clap::Args, Clone, Debug)]
pub struct Args {
    #[command(flatten)]
    to_whom: TargetArgs,
    /// Document to return to: a version, a SHA-256, "none" to remove the layer, or "local" to remove all layers
    #[arg(long, value_name = "VERSION")]
    to: Option<String>,
    #[command(flatten)]
    how: RolloutArgs,
    #[command(flatten)]
    at: CloudArgs,
}

pub(super) fn run(args: &Args) -> Result<String, CliError> {
    let plan = args.how.plan(false)?;
    let cloud = args.at.client()?;
    let (targets, ends) = match &args.to {
        // This rollout has the same audience, so no earlier rollout needs to be closed.
        Some(to) if to == "none" => {
            (vec![([Value::Null, json!(args.to_whom.layer()?)], args.to_whom.clone())], BTreeSet::new())
        }
        Some(to) => (vec![([document(&cloud, to)?, Value::Null], args.to_whom.clone())], BTreeSet::new()),
        None => previous_documents(&cloud, &args.to_whom)?,
    };
    let id = args.how.id("rollback");
    // Start all rollouts before waiting for any. A rejected one does not prevent the others.
    let (mut started, mut out, mut failed) = (Vec::new(), String::new(), None);
    for (i, ([document, layer], to)) in targets.iter().enumerate() {
        let id = if targets.len() == 1 { id.clone() } else { format!("{id}-{}", i + 1) };
        let request = RolloutRequest { id: &id, to, plan: &plan, how: &args.how, rollback: true };
        match request.send(&cloud, "/v1/rollouts", &[("document", document.clone()), ("layer", layer.clone())]) {
            Ok(rollout) => {
                out += &describe(&rollout);
                started.push(id);
            }
            Err(e) => failed = Some(merge_errors(failed, e)),
        }
    }
    for id in ends.iter().filter(|_| !started.is_empty()) {
        let groups = if args.to_whom.all { &[][..] } else { &args.to_whom.group };
        let request = json!({ "groups": groups }).to_string();
        match cloud.post(&format!("/v1/rollouts/{}/retire", encode(id)), &request) {
            Ok(_) => eprintln!("closed rollout {id}: gateways that join later receive the earlier document"),
            Err(e) => failed = Some(merge_errors(failed, e)),
        }
    }
    if args.how.wait.wait && !started.is_empty() {
        started.iter().for_each(|id| eprintln!("rollout {id}"));
        match wait(&cloud, &started, &args.to_whom.gateway, args.how.wait.timeout) {
            Ok(text) => out = text,
            Err(e) => failed = Some(merge_errors(failed, e)),
        }
    }
    match failed {
        None => Ok(out),
        Some(mut e) => {
            if !started.is_empty() && !args.how.wait.wait {
                e.message += &format!("\nthese rollouts were started anyway: {}", started.join(", "));
            }
            Err(e)
        }
    }
}

/// Joins the messages of two errors, keeping the exit code of the first.
fn merge_errors(before: Option<CliError>, e: CliError) -> CliError {
    match before {
        None => e,
        Some(before) => CliError { message: format!("{}\n{}", before.message, e.message), ..before },
    }
}

/// Resolves `--to` to a document's SHA-256, or to JSON null for the local configuration.
fn document(cloud: &CloudClient, to: &str) -> Result<Value, CliError> {
    if to == "local" {
        return Ok(Value::Null);
    }
    let all = cloud.get_all("/v1/documents", "")?;
    let is_it = |known: &&Value| known["sha256"] == to || to.parse().is_ok_and(|v: u64| known["version"] == v);
    let found: Vec<&Value> = all.iter().filter(is_it).collect();
    match found.as_slice() {
        [one] => Ok(one["sha256"].clone()),
        [] => Err(CliError::usage(format!(
            "--to {to}: no such document; `tidegate config log` lists the pushed versions"
        ))),
        several => {
            let digests: Vec<&str> = several.iter().filter_map(|known| known["sha256"].as_str()).collect();
            Err(CliError::usage(format!(
                "--to {to}: several documents have this version; select one by its SHA-256: {}",
                digests.join(", ")
            )))
        }
    }
}

/// A rollback plan: the SHA-256 and the layer of each document to restore, with the gateways to restore it on.
type Targets = Vec<([Value; 2], TargetArgs)>;

/// Plans a rollback by grouping the selected gateways by their previous configuration.
///
/// Also returns the IDs of the rollouts to close. These delivered the current configurations to a group or to all
/// gateways.
fn previous_documents(cloud: &CloudClient, to: &TargetArgs) -> Result<(Targets, BTreeSet<String>), CliError> {
    let is_meant = |gateway: &Value| {
        let groups = gateway["groups"].as_array().map(Vec::as_slice).unwrap_or_default();
        to.all
            || to.gateway.iter().any(|name| gateway["gateway"] == **name)
            || to.group.iter().any(|group| groups.iter().any(|of| of == group.as_str()))
    };
    let gateways: Vec<Value> =
        cloud.get_all("/v1/gateways", "")?.into_iter().filter(|gateway| is_meant(gateway)).collect();
    let name = |gateway: &Value| gateway["gateway"].as_str().unwrap_or_default().to_owned();
    if let Some(missing) = to.gateway.iter().find(|wanted| !gateways.iter().any(|gateway| name(gateway) == **wanted)) {
        return Err(CliError::usage(format!(
            "the gateway {missing:?} has never reported to the cloud; `tidegate gateways list` lists the known gateways"
        )));
    }
    if let Some(gateway) = gateways.iter().find(|gateway| gateway["rollout"].is_string()) {
        let rollout = gateway["rollout"].as_str().unwrap_or_default();
        return Err(CliError::usage(format!(
            "{} is in the unfinished rollout {rollout}; `tidegate rollout abort {rollout}` reverts all of its \
             gateways",
            name(gateway)
        )));
    }
    // A rollout that lists its gateways by name never applies to others, so it need not be closed.
    let rollouts = cloud.get("/v1/rollouts")?;
    let stands = |rollout: &&Value| {
        let groups = rollout["audience"]["groups"].as_array().is_some_and(|groups| !groups.is_empty());
        rollout["stage"] == "completed" && (groups || rollout["audience"]["all"] == true)
    };
    let completed: Vec<&Value> = rollouts["items"].as_array().into_iter().flatten().filter(stands).collect();
    let own_layer = json!(to.layer().ok());
    let (mut targets, mut ends) = (BTreeMap::<String, ([Value; 2], TargetArgs)>::new(), BTreeSet::new());
    for gateway in &gateways {
        let all = gateway["previous"].as_array().map(Vec::as_slice).unwrap_or_default();
        let Some(previous) = all.iter().find(|entry| entry["layer"] == own_layer).or(all.first()) else {
            eprintln!("{}: skipped, because no previous document is known", name(gateway));
            continue;
        };
        let key = previous.to_string();
        let none = || {
            (
                [previous["sha256"].clone(), previous["layer"].clone()],
                TargetArgs { gateway: Vec::new(), group: Vec::new(), all: false },
            )
        };
        targets.entry(key).or_insert_with(none).1.gateway.push(name(gateway));
        ends.extend(
            source_rollout(&completed, gateway, &previous["layer"])
                .and_then(|rollout| rollout["id"].as_str())
                .map(str::to_owned),
        );
        let layer = previous["layer"].as_str().unwrap_or_default();
        match previous["sha256"].is_null() {
            true => eprintln!("{}: removing the {layer} layer", name(gateway)),
            false => eprintln!("{}: rolling back to {} of the {layer} layer", name(gateway), document_label(previous)),
        }
    }
    if targets.is_empty() {
        return Err(CliError::usage("there is nothing to roll back to; select a version with --to"));
    }
    if to.group.is_empty() && !to.all {
        ends.clear();
    }
    Ok((targets.into_values().collect(), ends))
}

fn source_rollout<'r>(completed: &[&'r Value], gateway: &Value, layer: &Value) -> Option<&'r Value> {
    let mut layers = gateway["assignment"]["layers"].as_array().into_iter().flatten();
    let assigned = layers.find(|own| own["layer"] == *layer).unwrap_or(&Value::Null);
    let is_of = |audience: &Value| {
        let has = |group: &Value| gateway["groups"].as_array().is_some_and(|groups| groups.contains(group));
        audience["all"] == true || audience["groups"].as_array().into_iter().flatten().any(has)
    };
    // The document comes from the newest rollout of its layer that still applies to the gateway.
    let newest =
        completed.iter().copied().find(|r| r["layer"] == *layer && is_of(&r["audience"]) && !is_of(&r["retired"]));
    newest.filter(|rollout| rollout["document"]["sha256"] == assigned["sha256"])
}
