//! `tidegate config push`: signs a document, uploads it to the cloud, and starts its rollout.

use std::path::PathBuf;

use clap::{ArgGroup, ValueEnum};
use serde_json::{Value, json};

use super::super::cloud_client::{CloudArgs, CloudClient};
use super::super::rollout::{WaitArgs, describe, wait};
use super::{CliError, secret_key, sign};
use tidegate_common::sys::duration::millis;
use tidegate_common::sys::random;
use tidegate_config::ConfigErrors;
use tidegate_config::overlay::{Header, PushedDocument, VERSION_MAX, check_alone};
use tidegate_config::units::parse_duration;
use tidegate_fleet::artifact::Sha256Digest;
use tidegate_fleet::plan::{ALL_PPM, OnFailure, Ppm, RolloutPlan, Wave};

pub(super) const AFTER: &str = "\
The document is validated and signed on this machine. The cloud validates it again, applies its policy, and stores it.
A rollout then delivers it to the selected gateways. Each gateway runs it on trial, commits it if Pulsar is still
reachable, and otherwise reverts on its own.

  tidegate config push press.toml --sign anna.key --node press-7 --wait
  tidegate config push press.toml --sign anna.key --group plant-7 --reason \"larger batches\"
  tidegate config push press.toml --sign anna.key --all --waves 1%,10%,100% --require-approval
  tidegate config push press.signed --all         already signed with \"tidegate config sign\"

With --node, the gateways receive the document immediately. With --group or --all, they receive it in waves of 1%, 10%,
50% and 100% that soak for ten minutes each. If more than 5% fail, the rollout is aborted and every gateway that
received the document is reverted, including healthy ones; \"--failures-share 100%\" lets those keep it. Gateways that
join the group later receive it too.

If neither --version nor the document sets a version, it gets the cloud's highest version plus one.

A gateway can be in only one rollout at a time. If a gateway given with --node is in another rollout, the push is
rejected unless you pass --skip-busy. With --group or --all, busy gateways are skipped with a warning.

Exit codes: 0 stored and started (with --wait: all target gateways run it); 1 with --wait: it failed and was reverted,
or is paused; 2 with --wait: it completed, but the listed gateways were skipped, failed, are offline or have not
reported; 64 rejected; 75 the cloud is unreachable (repeat the command with the same --id to continue), or --timeout
expired; 130 interrupted by Ctrl-C (the rollout continues).";

#[derive(clap::Args, Clone, Debug)]
pub struct Args {
    /// Document to push, as plain TOML or signed
    file: PathBuf,
    /// File with the secret key to sign the document with
    #[arg(long, value_name = "FILE")]
    sign: Option<PathBuf>,
    /// Version of the document [default: the one in the document, or else the next one]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=VERSION_MAX))]
    version: Option<u64>,
    /// Time after which gateways reject the document: absolute (2027-01-31T12:00:00Z) or relative (90d)
    #[arg(long, value_name = "TIME")]
    expires: Option<String>,
    #[command(flatten)]
    to: TargetArgs,
    #[command(flatten)]
    how: RolloutArgs,
    #[command(flatten)]
    at: CloudArgs,
}

/// Options that select the target gateways.
#[derive(clap::Args, Clone, Debug)]
#[command(group(ArgGroup::new("gateways").required(true).multiple(true).args(["node", "group", "all"])))]
pub struct TargetArgs {
    /// Target this gateway (node.id); can be repeated
    #[arg(long, value_name = "NODE")]
    pub node: Vec<String>,
    /// Target the gateways in this group (node.groups); can be repeated
    #[arg(long, value_name = "GROUP")]
    pub group: Vec<String>,
    /// Target all gateways
    #[arg(long, conflicts_with_all = ["node", "group"])]
    pub all: bool,
}

/// Options for a rollout's waves and failure limits.
#[derive(clap::Args, Clone, Debug)]
pub struct RolloutArgs {
    /// Cumulative share of the gateways in each wave, such as 1%,10%,50%,100%
    #[arg(long, value_name = "SHARES")]
    waves: Option<String>,
    /// Time that a wave must stay healthy before the next one starts, such as 10min
    #[arg(long, value_name = "TIME")]
    soak: Option<String>,
    /// Require `tidegate rollout approve` before every wave after the first
    #[arg(long)]
    require_approval: bool,
    /// Maximum number of gateways that may fail
    #[arg(long, value_name = "N", default_value_t = RolloutPlan::default().failures_max)]
    failures_max: u32,
    /// Maximum percentage of the updated gateways that may fail
    #[arg(long, value_name = "SHARE", default_value = "5%")]
    failures_share: String,
    /// Action when either failure limit is exceeded
    #[arg(long, value_name = "ACTION", value_enum, default_value_t = OnFailureArg::Abort)]
    on_failure: OnFailureArg,
    /// Reason to record in the history
    #[arg(long, value_name = "TEXT", default_value = "")]
    reason: String,
    /// ID of the rollout; repeating the command with the same ID does not start a second rollout
    #[arg(long)]
    id: Option<String>,
    /// Skip gateways given with --node that are in another rollout
    #[arg(long)]
    skip_busy: bool,
    #[command(flatten)]
    pub wait: WaitArgs,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum OnFailureArg {
    /// Abort the rollout and revert every gateway
    Abort,
    /// Pause the rollout until an operator resumes or aborts it
    Pause,
}

pub(super) fn run(args: &Args) -> Result<String, CliError> {
    // Validate the options before contacting the cloud.
    let plan = args.how.plan(!args.to.group.is_empty() || args.to.all)?;
    let cloud = args.at.client()?;
    let envelope = envelope(args, &cloud)?;
    let stored = cloud.post("/v1/documents", &envelope)?;
    print_cloud_warnings(&stored);
    let version = stored["version"].as_u64().unwrap_or(0);
    eprintln!("stored as version {version}, sha256 {}", stored["sha256"].as_str().unwrap_or_default());
    let id = args.how.id(&format!("push-{version}"));
    let request = RolloutRequest { id: &id, to: &args.to, plan: &plan, how: &args.how, rollback: false };
    request.run(&cloud, "/v1/rollouts", &[("document", stored["sha256"].clone())])
}

/// A request to create and start the rollout of a document or a model version.
pub(crate) struct RolloutRequest<'o> {
    pub id: &'o str,
    pub to: &'o TargetArgs,
    pub plan: &'o RolloutPlan,
    pub how: &'o RolloutArgs,
    pub rollback: bool,
}

impl RolloutRequest<'_> {
    /// Starts the rollout and returns its status as text. With `--wait`, first waits for the rollout to finish.
    pub(crate) fn run(&self, cloud: &CloudClient, path: &str, what: &[(&str, Value)]) -> Result<String, CliError> {
        let rollout = self.send(cloud, path, what)?;
        if !self.how.wait.wait {
            return Ok(describe(&rollout));
        }
        eprintln!("rollout {}", self.id);
        wait(cloud, &[self.id.to_owned()], &self.to.node, self.how.wait.timeout)
    }

    /// Creates the rollout through the cloud's API and returns its initial state.
    ///
    /// The JSON fields in `what` identify the configuration or model to roll out.
    pub(super) fn send(&self, cloud: &CloudClient, path: &str, what: &[(&str, Value)]) -> Result<Value, CliError> {
        let id = self.id;
        let mut request = json!({
            "id": id,
            "nodes": self.to.node,
            "groups": self.to.group,
            "all": self.to.all,
            "plan": self.plan,
            "reason": self.how.reason,
            "start": true,
            "rollback": self.rollback,
            "skip_busy": self.how.skip_busy,
        });
        for (key, value) in what {
            request[*key] = value.clone();
        }
        let answer = cloud.post(path, &request.to_string()).map_err(|mut e| {
            // The response may have been lost after the cloud accepted the request.
            if e.code == super::super::EXIT_TEMPORARY {
                e.message += &format!(
                    "\ncheck with `tidegate rollout show {id}`, or repeat the command with --id {id} to continue"
                );
            }
            e
        })?;
        print_cloud_warnings(&answer);
        Ok(answer["rollout"].clone())
    }
}

pub(crate) fn print_cloud_warnings(answer: &Value) {
    for warning in answer["warnings"].as_array().into_iter().flatten().filter_map(Value::as_str) {
        eprintln!("warning: {warning}");
    }
}

/// Returns the signed document as JSON, signing it first if `--sign` is given.
fn envelope(args: &Args, cloud: &CloudClient) -> Result<String, CliError> {
    let mut version = args.version;
    let is_text = matches!(super::DocumentFile::read(&args.file)?, super::DocumentFile::Text(_));
    if !is_text && args.sign.is_none() {
        let envelope = sign::envelope(&args.file, version, args.expires.as_deref())?;
        return Ok(envelope.encode());
    }
    let Some(key) = &args.sign else {
        let name = args.file.display();
        return Err(CliError::usage(format!(
            "{name} is not signed; pass a key with --sign FILE (`tidegate keys signing` creates one)"
        )));
    };
    let key = secret_key(key)?;
    if is_text && version.is_none() {
        let (name, text) = (args.file.display().to_string(), super::DocumentFile::document(&args.file)?);
        let refused = |errors: ConfigErrors| super::check::invalid_document(&name, &errors);
        check_alone(PushedDocument { name: &name, text: &text }).map_err(refused)?;
        if Header::of(&name, &text).map_err(refused)?.version.is_none() {
            version = Some(next_version(args, cloud)?);
        }
    }
    Ok(sign::envelope(&args.file, version, args.expires.as_deref())?.signed_by(&key).encode())
}

/// Returns the next unused version number for a configuration document.
///
/// If the text is unchanged, reuses the latest version, so that an interrupted push can resume.
fn next_version(args: &Args, cloud: &CloudClient) -> Result<u64, CliError> {
    let known = cloud.get("/v1/documents?limit=1")?;
    let highest = known["version_max"].as_u64().unwrap_or(0);
    if highest > 0 {
        let again = sign::envelope(&args.file, Some(highest), args.expires.as_deref())?;
        if known["items"][0]["sha256"] == Sha256Digest::of(again.unverified_payload()).to_string() {
            return Ok(highest);
        }
    }
    Ok(highest + 1)
}

impl RolloutArgs {
    /// Builds the waves and failure limits. `many` is `true` if the rollout targets a group or all gateways.
    pub(crate) fn plan(&self, many: bool) -> Result<RolloutPlan, CliError> {
        let mut plan = RolloutPlan::default();
        let soak_ms = match &self.soak {
            Some(text) => {
                let soak = parse_duration(text).map_err(|e| CliError::usage(format!("--soak: {e}")))?;
                millis(soak)
            }
            None if many => plan.waves.first().map_or(0, |wave| wave.soak_ms),
            None => 0,
        };
        let shares: Vec<Ppm> = match &self.waves {
            Some(text) => text.split(',').map(|part| parse_share("--waves", part)).collect::<Result<_, _>>()?,
            None if many => plan.waves.iter().map(|wave| wave.share_ppm).collect(),
            None => vec![ALL_PPM],
        };
        let wave = |(i, share_ppm)| Wave { share_ppm, soak_ms, approval: self.require_approval && i > 0 };
        plan.waves = shares.into_iter().enumerate().map(wave).collect();
        plan.wait_for_all = !many;
        plan.failures_max = self.failures_max;
        plan.failures_share_max_ppm = parse_share("--failures-share", &self.failures_share)?;
        // Lower the required success share to match: allowing 20% failures conflicts with waiting for 90% successes.
        plan.successes_share_min_ppm = plan.successes_share_min_ppm.min(ALL_PPM - plan.failures_share_max_ppm);
        plan.on_failure = match self.on_failure {
            OnFailureArg::Abort => OnFailure::Abort,
            OnFailureArg::Pause => OnFailure::Pause,
        };
        plan.check().map_err(|e| CliError::usage(format!("--waves: {e}")))?;
        Ok(plan)
    }

    /// Returns the rollout ID given with `--id`, or else a random one that starts with `prefix`.
    pub(crate) fn id(&self, prefix: &str) -> String {
        self.id.clone().unwrap_or_else(|| format!("{prefix}-{}", &random::hex16()[..8]))
    }
}

/// Parses a percentage such as `2.5%` into parts per million.
pub(crate) fn parse_share(option: &str, text: &str) -> Result<Ppm, CliError> {
    let number = text.trim().strip_suffix('%').and_then(|number| number.trim().parse::<f64>().ok());
    let number = number.filter(|percent| (0.0..=100.0).contains(percent));
    let ppm = number.map(|percent| (percent * f64::from(ALL_PPM / 100)).round());
    // The range check above keeps the value between 0 and 1,000,000.
    ppm.map(|ppm| ppm as Ppm).ok_or_else(|| {
        CliError::usage(format!(
            "{option}: {:?} is not a valid percentage; use a value such as 10% or 0.5%",
            text.trim()
        ))
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use tidegate_cloud::fleet::rollout::{
        Audience, Author, Event, EventKind, NodeId, NodeVerdict, RolloutId, Rollouts, Verdict,
    };

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        args: Args,
    }

    fn plan(more: &[&str]) -> Result<RolloutPlan, String> {
        let all = [&["push", "press.toml"], more].concat();
        let cli = Cli::try_parse_from(all).map_err(|e| e.to_string())?;
        cli.args.how.plan(!cli.args.to.group.is_empty() || cli.args.to.all).map_err(|e| e.message)
    }

    #[test]
    fn named_gateways_get_it_at_once_and_many_in_waves() {
        assert!(plan(&["--node", "a"]).unwrap().wait_for_all);
        let of =
            |plan: RolloutPlan| plan.waves.iter().map(|w| (w.share_ppm, w.soak_ms, w.approval)).collect::<Vec<_>>();
        assert_eq!(of(plan(&["--node", "a", "--node", "b"]).unwrap()), [(ALL_PPM, 0, false)]);
        assert_eq!(plan(&["--all"]).unwrap(), RolloutPlan::default());
        assert_eq!(
            of(plan(&["--group", "g", "--waves", "0.5%, 100%", "--soak", "1h", "--require-approval"]).unwrap()),
            [(5_000, 3_600_000, false), (ALL_PPM, 3_600_000, true)]
        );
        let all_may_fail = plan(&["--all", "--failures-share", "100%", "--on-failure", "pause"]).unwrap();
        assert_eq!((all_may_fail.failures_share_max_ppm, all_may_fail.on_failure), (ALL_PPM, OnFailure::Pause));
    }

    /// Returns whether a rollout of `plan` continues after `failed` of its ten gateways fail in one wave.
    fn goes_on(plan: RolloutPlan, failed: usize) -> bool {
        let mut state = Rollouts::default();
        let order = |state: &mut Rollouts, what: EventKind| {
            let event = Event { at_ms: 0, by: Author::Operator { name: "anna".into() }, what };
            state.apply(&event).unwrap()
        };
        let (rollout, reason, audience) = (RolloutId::from("r"), String::new(), Audience::default());
        let nodes = (0..10).map(|n| NodeId::from(format!("press-{n}"))).collect();
        let id = rollout.clone();
        order(
            &mut state,
            EventKind::Created { rollout, target: None, model: None, plan, reason, audience, rollback: false },
        );
        order(&mut state, EventKind::Enrolled { rollout: id.clone(), nodes });
        let given = order(&mut state, EventKind::Started { rollout: id });
        let number = state.index();
        let fails = |node| NodeVerdict { node, number, model: None, verdict: Verdict::Failure, reason: String::new() };
        let reports = given.into_iter().take(failed).map(fails).collect();
        order(&mut state, EventKind::Reported { reports });
        state.decide(0).is_empty()
    }

    #[test]
    fn as_many_gateways_may_fail_as_the_operator_says() {
        for (share, most) in [("10%", 1), ("20%", 2), ("50%", 5), ("100%", 9)] {
            let plan = plan(&["--all", "--waves", "100%", "--failures-share", share]).unwrap();
            assert_eq!([most, most + 1].map(|failed| goes_on(plan.clone(), failed)), [true, false], "{share}");
        }
    }

    #[test]
    fn what_cannot_be_meant_is_said() {
        for (args, words) in [
            (&["--all", "--waves", "10"][..], "\"10\" is not a valid percentage"),
            (&["--all", "--waves", "10%"], "last wave must cover all"),
            (&["--all", "--waves", "50%,10%,100%"], "must be larger"),
            (&["--all", "--waves", "101%"], "is not a valid percentage"),
            (&["--all", "--soak", "soon"], "--soak"),
            (&[], "--node"),
            (&["--all", "--node", "a"], "cannot be used with"),
        ] {
            let error = plan(args).unwrap_err();
            assert!(error.contains(words), "{args:?}: {error}");
        }
    }
}
