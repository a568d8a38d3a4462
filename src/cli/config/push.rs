//! `tidegate config push`: signs a document, uploads it to the cloud, and starts its rollout.

use std::path::PathBuf;

use super::sign;
use crate::shared::cloud_client::{CloudArgs, CloudClient};
use crate::shared::error::CliError;
use crate::shared::files::secret_key;
use crate::shared::rollout::request::{RolloutArgs, RolloutRequest, TargetArgs, print_cloud_warnings};
use crate::shared::server_files::ARTIFACT_KEY;
use tidegate_config::ConfigErrors;
use tidegate_config::overlay::{Header, PushedDocument, VERSION_MAX, check_alone};
use tidegate_fleet::artifact::Sha256Digest;

pub(super) const AFTER: &str = "\
The document is validated and signed on this machine. The cloud validates it again, applies its policy, and stores it.
A rollout then delivers it to the selected gateways. Each gateway runs it on trial, commits it if Pulsar is still
reachable, and otherwise reverts on its own.

  tidegate config push press.toml --node press-7 --wait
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
    /// File with the secret key to sign the document with [default: the one from `tidegate init`, while it is on this
    /// machine]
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

/// Returns the signed document as JSON, signing it first if it is plain text or `--sign` is given.
fn envelope(args: &Args, cloud: &CloudClient) -> Result<String, CliError> {
    let mut version = args.version;
    let is_text = matches!(super::DocumentFile::read(&args.file)?, super::DocumentFile::Text(_));
    if !is_text && args.sign.is_none() {
        let envelope = sign::envelope(&args.file, version, args.expires.as_deref())?;
        return Ok(envelope.encode());
    }
    let Some(key) = args.sign.clone().or(args.at.offline_key(ARTIFACT_KEY)?) else {
        let name = args.file.display();
        return Err(CliError::usage(format!(
            "{name} is not signed; pass an artifact key with --sign FILE, such as the artifact.key of `tidegate init`"
        )));
    };
    let key = secret_key(&key)?;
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

#[cfg(test)]
mod tests {
    use tidegate_fleet::plan::{ALL_PPM, OnFailure, RolloutPlan};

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
    fn config_push_uses_waves_except_for_named_gateways() {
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
    fn config_push_tolerates_the_configured_share_of_failures() {
        for (share, most) in [("10%", 1), ("20%", 2), ("50%", 5), ("100%", 9)] {
            let plan = plan(&["--all", "--waves", "100%", "--failures-share", share]).unwrap();
            assert_eq!([most, most + 1].map(|failed| goes_on(plan.clone(), failed)), [true, false], "{share}");
        }
    }

    #[test]
    fn config_push_rejects_invalid_rollout_options() {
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
