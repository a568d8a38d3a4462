//! `tidegate config push`: signs a document, uploads it to the server, and starts its rollout.

#![allow(rustdoc::broken_intra_doc_links)] // the help texts name TOML tables in brackets

use std::collections::BTreeSet;
use std::path::PathBuf;

use super::preview::{Documents, confirm_removals};
use super::{DocumentFile, invalid_document, is_within, layers_of, restart_keys, sign};
use crate::client::cloud::{CloudArgs, CloudClient};
use crate::client::inference::warn_of_idle_tables;
use crate::client::rollout::request::{Change, NewRollout, RolloutArgs, TargetArgs, print_cloud_warnings};
use crate::credentials::key_file::secret_key;
use crate::credentials::server_files::ARTIFACT_KEY;
use crate::terminal::error::CliError;
use crate::terminal::output::print_error;
use tidegate_api::documents::{DocumentPage, StoredDocument};
use tidegate_api::gateways::GatewayView;
use tidegate_api::members::Standing;
use tidegate_api::routes::Operation;
use tidegate_config::layers::{Layer, LayerDocument};
use tidegate_config::overlay::{Header, VERSION_MAX};
use tidegate_config::syntax::suggest::closest;
use tidegate_fleet::artifact::{Envelope, PayloadKind, SecretKey, Sha256Digest};
use tidegate_fleet::plan::RolloutPlan;

pub(super) const AFTER: &str = "\
The document is validated and signed on this machine. The server validates it again, applies its policy, and stores it.
A rollout then delivers it to the selected gateways. Each gateway runs it on trial, commits it if the broker is still
reachable, and otherwise reverts on its own.

  tidegate config push press.toml --gateway press-7 --wait
  tidegate config push press.toml --group plant-7 --reason \"larger batches\"
  tidegate config push press.toml --sign anna.key --all --waves 1%,10%,100% --require-approval
  tidegate config push press.signed --all         already signed with \"tidegate config sign\"

A gateway runs up to three kinds of layers, each from its own push: the fleet's (--all), its groups' (--group, in the
order of their names) and its own (--gateway). A later layer replaces single keys of an earlier one. \"${NAME}\" in a
string is the gateway's label NAME; list its allowed values in [document.variables].

Tables such as [[alert]] add up across the layers and the local file. An equal name replaces the whole table, and
remove = [\"alert.siren\"] in [document] removes one. [[lane]] is replaced as a whole.

A push replaces its whole layer; \"tidegate config set\" changes single keys. It shows the difference first, and asks
before it removes anything. Without a terminal, it then needs --yes. --dry-run stops after the difference.

With --gateway, the gateways receive the document immediately. With --group or --all, they receive it in waves of 1%,
10%, 50% and 100% that soak for ten minutes each, unless they have no gateway. If more than 5% fail, the rollout is
aborted and every gateway that received the document is reverted, including healthy ones; \"--failures-max 100%\" lets
those keep it. Gateways that join the group later receive it too.

If neither --version nor the document sets a version, it gets the server's highest version plus one.

A gateway can be in only one rollout at a time. If a gateway given with --gateway is in another rollout, the push is
rejected unless you pass --skip-busy. With --group or --all, busy gateways are skipped with a warning.

Exit codes: 0 stored and started (with --wait: all target gateways run it); 1 with --wait: it failed and was reverted,
or is paused; 2 with --wait: it completed, but the listed gateways were skipped, failed, are offline or have not
reported; 64 rejected; 75 the server is unreachable (repeat the command with the same --id to continue), or --timeout
expired; 130 interrupted by Ctrl-C (the rollout continues).";

#[derive(clap::Args, Clone, Debug)]
pub struct Args {
    /// Document to push, as plain TOML or signed
    file: PathBuf,
    /// Version of the document [default: the one in the document, or else the next one]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=VERSION_MAX))]
    version: Option<u64>,
    #[command(flatten)]
    options: PushOptions,
}

/// The options of every command that pushes one layer.
#[derive(clap::Args, Clone, Debug)]
pub(super) struct PushOptions {
    /// File with the secret key to sign the document with [default: the login's, or that of `tidegate init`]
    #[arg(long, value_name = "FILE")]
    sign: Option<PathBuf>,
    /// Time after which gateways reject the document: absolute (2027-01-31T12:00:00Z) or relative (90d)
    #[arg(long, value_name = "TIME")]
    pub expires: Option<String>,
    /// Remove settings and end watches without asking
    #[arg(long)]
    yes: bool,
    /// Only print what would change
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    pub to: TargetArgs,
    #[command(flatten)]
    how: RolloutArgs,
    #[command(flatten)]
    at: CloudArgs,
}

impl PushOptions {
    /// Returns the options for a change to the layer of `gateway` that the operator has accepted, and waits for.
    #[cfg(feature = "cloud")]
    pub fn accepted(gateway: &str, sign: Option<PathBuf>, at: CloudArgs) -> Self {
        let to = TargetArgs { gateway: vec![gateway.to_owned()], ..TargetArgs::default() };
        Self { sign, expires: None, yes: true, dry_run: false, to, how: RolloutArgs::waiting("devices listen"), at }
    }

    pub fn signing_key(&self) -> Result<SecretKey, CliError> {
        self.at.signing_key(self.sign.as_deref(), ARTIFACT_KEY)
    }
}

pub(super) fn run(args: &Args) -> Result<String, CliError> {
    let options = &args.options;
    let name = args.file.display().to_string();
    match DocumentFile::read(&args.file)? {
        DocumentFile::Signed(_) => {
            let mut envelope = sign::envelope(&args.file, args.version, options.expires.as_deref())?;
            if let Some(file) = &options.sign {
                envelope = envelope.signed_by(&secret_key(file)?);
            }
            Push::prepare(options)?.send(&envelope)
        }
        DocumentFile::Text(text) if options.dry_run => {
            let push = Push::prepare(options)?;
            push.send(&push.complete(&name, &text, args.version)?)
        }
        DocumentFile::Text(text) => {
            let key = options.signing_key();
            let key = key.map_err(|e| CliError { message: format!("{name} is not signed: {e}"), ..e })?;
            Push::prepare(options)?.send_text(&name, &text, args.version, &key)
        }
    }
}

/// A push whose targets are known.
pub(super) struct Push<'o> {
    options: &'o PushOptions,
    plan: RolloutPlan,
    pub cloud: CloudClient,
    /// The targets, with the layers that they have now.
    pub gateways: Vec<GatewayView>,
    /// The keys, tables and sections that the operator has asked to remove, so that they need no confirmation.
    pub unset: &'o [String],
    /// Whether the text is the layer's present one, with some changes.
    pub keeps_other_keys: bool,
    /// Whether the operator has seen the changes already.
    pub is_reviewed: bool,
}

impl<'o> Push<'o> {
    pub fn prepare(options: &'o PushOptions) -> Result<Self, CliError> {
        // Validate the options before contacting the server.
        let plan = options.how.plan(options.to.is_many())?;
        let cloud = options.at.client()?;
        let gateways = targets(&cloud, &options.to)?;
        Ok(Self { options, plan, cloud, gateways, unset: &[], keeps_other_keys: false, is_reviewed: false })
    }

    /// Completes and signs the document `text`, and pushes it. `name` stands for it in errors.
    pub fn send_text(&self, name: &str, text: &str, version: Option<u64>, key: &SecretKey) -> Result<String, CliError> {
        self.send(&self.complete(name, text, version)?.signed_by(key))
    }

    fn complete(&self, name: &str, text: &str, version: Option<u64>) -> Result<Envelope, CliError> {
        let expires = self.options.expires.as_deref().map(sign::parse_expiry).transpose()?;
        let header = Header { version, expires, ..self.scope()? };
        complete(&self.cloud, header, name, text)
    }

    fn send(&self, envelope: &Envelope) -> Result<String, CliError> {
        let text = String::from_utf8_lossy(envelope.unverified_payload());
        let new = LayerDocument::parse("document", &text).map_err(CliError::usage)?;
        restart_keys::refuse(&format!("{} layer", new.scope.layer), &new)?;
        warn_of_idle_tables(&new, &self.gateways);
        if !self.is_reviewed {
            self.review(&new)?;
        }
        if self.options.dry_run {
            return Ok("nothing was pushed\n".to_owned());
        }
        let StoredDocument { version, sha256, .. } = store(&self.cloud, envelope)?;
        let PushOptions { to, how, .. } = self.options;
        let id = how.id(&format!("push-{version}"));
        NewRollout { id: &id, to, plan: &self.plan, how, rollback: false, yes: self.options.yes }
            .run(&self.cloud, Change::Document(sha256))
    }

    /// Shows what `new` changes, and asks if it removes anything.
    fn review(&self, new: &LayerDocument) -> Result<(), CliError> {
        let gateways: Vec<_> = self.gateways.iter().collect();
        let difference = match Documents::new(&self.cloud).preview(&gateways, &new.scope.layer, Some(new)) {
            Ok(difference) => difference,
            // A push must be able to replace a document that the server has lost.
            Err(error) if self.options.yes => {
                print_error(&format!("warning: cannot show what changes: {error}\n"));
                return Ok(());
            }
            Err(error) => {
                let message = format!("cannot show what changes, so only --yes would push it: {error}");
                return Err(CliError { message, ..error });
            }
        };
        print_error(if difference.text.is_empty() { "no gateway's settings change\n" } else { &difference.text });
        if let Some(item) = &difference.useless_removal {
            return Err(CliError::usage(format!(
                "document.remove: these gateways have no table {item}; `tidegate config show` lists their tables"
            )));
        }
        if self.options.yes || self.options.dry_run || difference.removes_only(self.unset) {
            return Ok(());
        }
        let alternative = if self.keeps_other_keys { "" } else { ", or change single keys with `tidegate config set`" };
        confirm_removals(&difference, alternative)
    }

    /// Returns the target of the document. It needs the layers below it that all of its gateways have now.
    fn scope(&self) -> Result<Header, CliError> {
        let to = &self.options.to;
        let layer = to.layer()?;
        let needed_by_each = self.gateways.iter().map(|gateway| needed_layers(gateway, &layer));
        let common = needed_by_each.reduce(|common, needed| &common & &needed);
        let needs = common.iter().flatten().map(Layer::to_string).collect();
        let mut gateways = Vec::new();
        if layer == Layer::Gateway {
            gateways.extend(self.gateways.iter().map(|gateway| gateway.gateway.clone()));
        }
        Ok(Header { group: to.group.first().cloned(), gateways, needs, ..Header::default() })
    }
}

/// Uploads a signed document, whose validation on this machine has printed its warnings.
fn store(cloud: &CloudClient, envelope: &Envelope) -> Result<StoredDocument, CliError> {
    let stored: StoredDocument = cloud.post_envelope(Operation::StoreDocument, envelope)?;
    // Only a server of another version finds more.
    let (_, printed) = sign::validated("document", &String::from_utf8_lossy(envelope.unverified_payload()))?;
    let mut warnings = stored.warnings.clone();
    warnings.retain(|warning| !printed.iter().any(|known| known.to_string() == *warning));
    print_cloud_warnings(&warnings);
    eprintln!("stored as version {}", stored.version);
    Ok(stored)
}

/// Returns the gateways that `to` selects.
fn targets(cloud: &CloudClient, to: &TargetArgs) -> Result<Vec<GatewayView>, CliError> {
    let mut gateways = if to.all { cloud.all_gateways()? } else { Vec::new() };
    for group in &to.group {
        let members = cloud.gateways_in_group(group)?;
        // The server refuses such a rollout too, but only after it has stored the document.
        if members.is_empty() {
            return Err(unknown_group(group, &cloud.all_gateways()?));
        }
        gateways.extend(members);
    }
    gateways.retain(|gateway| gateway.standing != Standing::Revoked);
    for name in &to.gateway {
        gateways.push(cloud.gateway(name)?);
    }
    Ok(gateways)
}

fn unknown_group(group: &str, fleet: &[GatewayView]) -> CliError {
    let known = fleet.iter().flat_map(|gateway| &gateway.groups).map(String::as_str);
    CliError::usage(match closest(group, known) {
        Some(near) => format!("there is no group {group}; did you mean {near}?"),
        None => format!("there is no group {group}; `tidegate gateways list` shows the groups"),
    })
}

/// Returns the layers of `gateway` on which a document in the layer `pushed` may rely.
fn needed_layers(gateway: &GatewayView, pushed: &Layer) -> BTreeSet<Layer> {
    let is_needed = |layer: &Layer| match layer {
        Layer::Fleet => *pushed != Layer::Fleet,
        // A group's future gateways need not be in the other groups of today's.
        Layer::Group(_) => *pushed == Layer::Gateway && is_within(gateway, layer),
        Layer::Gateway => false,
    };
    layers_of(gateway).into_iter().map(|(layer, _)| layer).filter(is_needed).collect()
}

/// Adds `header` to `text`, and validates the result. Without a version, it gets the server's next one.
///
/// If the text is that of the latest version, that version is used again, so that an interrupted push can resume.
fn complete(cloud: &CloudClient, header: Header, name: &str, text: &str) -> Result<Envelope, CliError> {
    let in_text = Header::of(name, text).map_err(|errors| invalid_document(name, &errors))?;
    let with_version = |version| sign::with_header(&Header { version: Some(version), ..header.clone() }, name, text);
    // Errors must name the lines of the operator's file, if the additions would move them.
    let draft = with_version(header.version.or(in_text.version).unwrap_or(1))?;
    let (_, warnings) =
        sign::validated(name, &draft).map_err(|error| sign::validated(name, text).err().unwrap_or(error))?;
    warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
    let text = match header.version.or(in_text.version) {
        Some(_) => draft,
        None => {
            let known: DocumentPage = cloud.get(Operation::ListDocuments.with("limit", "1"))?;
            let highest = known.version_max;
            let again = with_version(highest.max(1))?;
            let is_same = known.items.first().is_some_and(|newest| newest.sha256 == Sha256Digest::of(again.as_bytes()));
            if is_same { again } else { with_version(highest + 1)? }
        }
    };
    Ok(Envelope::new(PayloadKind::Config, text.into_bytes()))
}

#[cfg(test)]
mod tests {
    use tidegate_fleet::plan::{ALL_PPM, OnFailure};

    use clap::Parser;

    use super::*;
    use tidegate_control::state::rollout::{
        Audience, Author, Event, EventKind, GatewayName, GatewayVerdict, RolloutId, Rollouts, Verdict,
    };

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        args: Args,
    }

    fn plan(more: &[&str]) -> Result<RolloutPlan, CliError> {
        let all = [&["push", "press.toml"], more].concat();
        let cli = Cli::try_parse_from(all).map_err(CliError::usage)?;
        cli.args.options.how.plan(cli.args.options.to.is_many())
    }

    #[test]
    fn config_push_uses_waves_except_for_named_gateways() {
        assert!(plan(&["--gateway", "a"]).unwrap().wait_for_all);
        let of =
            |plan: RolloutPlan| plan.waves.iter().map(|w| (w.share_ppm, w.soak_ms, w.approval)).collect::<Vec<_>>();
        assert_eq!(of(plan(&["--gateway", "a", "--gateway", "b"]).unwrap()), [(ALL_PPM, 0, false)]);
        assert_eq!(plan(&["--all"]).unwrap(), RolloutPlan::default());
        assert_eq!(
            of(plan(&["--group", "g", "--waves", "0.5%, 100%", "--soak", "1h", "--require-approval"]).unwrap()),
            [(5_000, 3_600_000, false), (ALL_PPM, 3_600_000, true)]
        );
        let all_may_fail = plan(&["--all", "--failures-max", "100%", "--on-failure", "pause"]).unwrap();
        assert_eq!((all_may_fail.failures_share_max_ppm, all_may_fail.on_failure), (ALL_PPM, OnFailure::Pause));
        let both = plan(&["--all", "--failures-max", "3", "--failures-max", "20%"]).unwrap();
        assert_eq!((both.failures_max, both.failures_share_max_ppm), (3, 200_000));
    }

    /// Returns whether a rollout of `plan` continues after `failed` of its ten gateways fail in one wave.
    fn goes_on(plan: RolloutPlan, failed: usize) -> bool {
        let mut state = Rollouts::default();
        let append = |state: &mut Rollouts, what: EventKind| {
            let event = Event { at_ms: 0, by: Author::Operator { name: "anna".into() }, what, based_on: None };
            state.apply(&event).unwrap()
        };
        let (rollout, reason, audience) = (RolloutId::from("r"), String::new(), Audience::default());
        let gateways = (0..10).map(|n| GatewayName::from(format!("press-{n}"))).collect();
        let id = rollout.clone();
        append(
            &mut state,
            EventKind::Created { rollout, revision: None.into(), model: None, plan, reason, audience, rollback: false },
        );
        append(&mut state, EventKind::Enrolled { rollout: id.clone(), gateways });
        let given = append(&mut state, EventKind::Started { rollout: id });
        let number = state.index();
        let fails = |gateway| GatewayVerdict {
            gateway,
            number,
            model: None,
            verdict: Verdict::Failure,
            code: String::new(),
            reason: String::new(),
        };
        let reports = given.into_iter().take(failed).map(fails).collect();
        append(&mut state, EventKind::Reported { reports });
        state.decide(0).is_empty()
    }

    #[test]
    fn config_push_tolerates_the_configured_share_of_failures() {
        for (share, most) in [("10%", 1), ("20%", 2), ("50%", 5), ("100%", 9)] {
            let plan = plan(&["--all", "--waves", "100%", "--failures-max", share]).unwrap();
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
            (&[], "--gateway"),
            (&["--all", "--gateway", "a"], "cannot be used with"),
        ] {
            let error = plan(args).unwrap_err().message;
            assert!(error.contains(words), "{args:?}: {error}");
        }
    }
}
