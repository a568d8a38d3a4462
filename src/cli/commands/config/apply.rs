//! `tidegate config apply`: makes the fleet's layers match the files in a directory.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use super::difference::Difference;
use super::preview::{Documents, confirm_removals};
use super::{DocumentFile, is_within, layers_of, push, sign};
use crate::client::cloud::{CloudArgs, CloudClient};
use crate::client::rollout::request::{Change, NewRollout, RolloutArgs, TargetArgs};
use crate::client::rollout::wait::{EXIT_PARTIAL, wait};
use crate::credentials::server_files::ARTIFACT_KEY;
use crate::terminal::error::CliError;
use crate::terminal::output::print;
use crate::terminal::text::pluralize;
use tidegate_api::gateways::GatewayView;
use tidegate_api::members::Standing;
use tidegate_config::layers::{Layer, LayerDocument, merge};
use tidegate_config::overlay::{Header, PushedDocument, check_alone};
use tidegate_fleet::artifact::SecretKey;

pub(super) const AFTER: &str = "\
The directory holds one file per layer, and each is optional:

  fleet.toml             for all gateways
  groups/plant-7.toml    for a group
  gateways/press-7.toml     for one gateway, by its name or ID

The command prints what differs, checks the result for every gateway, and then pushes the changed layers one after the
other, waiting for each. A layer without a file is removed. It asks before it removes anything, unless you pass --yes.
Running it again changes nothing, so a pipeline can run it on every commit.

  tidegate config apply fleet/ --dry-run
  tidegate config apply fleet/ --sign ci.key --yes --reason \"$COMMIT\"

Exit codes: 0 the fleet matches; 1 a rollout failed, and later layers were not pushed; 2 some gateways are offline or
were skipped; 64 invalid files; 75 the server is unreachable, or --timeout expired.";

#[derive(clap::Args, Clone, Debug)]
#[command(mut_arg("wait", |wait| wait.hide(true)), mut_arg("id", |id| id.hide(true)))]
#[command(mut_arg("timeout", |timeout| timeout.requires(clap::builder::Resettable::Reset)))]
pub struct Args {
    /// Directory with the layers
    dir: PathBuf,
    /// Only print and check what would change
    #[arg(long)]
    dry_run: bool,
    /// Remove settings and layers, and end watches, without asking
    #[arg(long)]
    yes: bool,
    /// File with the secret key to sign with [default: the login's, or that of `tidegate init`]
    #[arg(long, value_name = "FILE")]
    sign: Option<PathBuf>,
    #[command(flatten)]
    how: RolloutArgs,
    #[command(flatten)]
    at: CloudArgs,
}

/// The place of one file. The order is that of the pushes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    layer: Layer,
    /// The gateway's ID if the layer is a gateway's own, and otherwise empty.
    gateway: String,
}

impl Place {
    fn new(layer: Layer, gateway: &str) -> Self {
        let gateway = if layer == Layer::Gateway { gateway.to_owned() } else { String::new() };
        Self { layer, gateway }
    }

    fn includes(&self, gateway: &GatewayView) -> bool {
        is_within(gateway, &self.layer) && (self.layer != Layer::Gateway || gateway.gateway == self.gateway)
    }

    /// Returns whether a file in this place may rely on the layer `lower`. `gateway` is one of the place's gateways.
    fn needs(&self, lower: &Layer, gateway: &GatewayView) -> bool {
        match lower {
            Layer::Fleet => self.layer != Layer::Fleet,
            Layer::Group(_) => self.layer == Layer::Gateway && is_within(gateway, lower),
            Layer::Gateway => false,
        }
    }

    fn targets(&self) -> TargetArgs {
        match &self.layer {
            Layer::Fleet => TargetArgs { all: true, ..TargetArgs::default() },
            Layer::Group(group) => TargetArgs { group: vec![group.to_string()], ..TargetArgs::default() },
            Layer::Gateway => TargetArgs { gateway: vec![self.gateway.clone()], ..TargetArgs::default() },
        }
    }
}

struct LayerFile {
    name: String,
    text: String,
    /// The target and the needed layers, which follow from the directory.
    header: Header,
    document: LayerDocument,
}

pub(super) fn run(args: &Args) -> Result<String, CliError> {
    args.how.plan(true)?;
    let cloud = args.at.client()?;
    let mut gateways = cloud.all_gateways()?;
    gateways.retain(|gateway| gateway.last_seen_at.is_some() && gateway.standing != Standing::Revoked);
    let files = read_files(&cloud, &args.dir, &gateways)?;
    let mut removed = BTreeSet::new();
    for gateway in &gateways {
        check_result(&files, gateway)?;
        let assigned = layers_of(gateway).into_iter().map(|(layer, _)| Place::new(layer, &gateway.gateway));
        removed.extend(assigned.filter(|place| !files.contains_key(place)));
    }
    // A layer comes after those that it needs, and goes before them.
    let mut changed = Vec::new();
    let mut documents = Documents::new(&cloud);
    let mut all = Difference::default();
    for place in files.keys().chain(removed.iter().rev()) {
        let targets: Vec<_> = gateways.iter().filter(|gateway| place.includes(gateway)).collect();
        let difference = documents.preview(&targets, &place.layer, files.get(place).map(|file| &file.document))?;
        if !difference.text.is_empty() {
            all.append(&difference);
            changed.push(place);
        }
    }
    print(&all.text);
    if changed.is_empty() {
        return Ok("the fleet matches the directory\n".to_owned());
    }
    if args.dry_run {
        return Ok(format!("{} would change\n", pluralize(changed.len(), "layer")));
    }
    if !args.yes {
        confirm_removals(&all)?;
    }
    let key = args.at.signing_key(args.sign.as_deref(), ARTIFACT_KEY)?;
    let mut gaps = Vec::new();
    for place in &changed {
        let id = start_rollout(&cloud, args, place, files.get(*place), &key)?;
        if !gateways.iter().any(|gateway| place.includes(gateway) && gateway.present) {
            gaps.push(format!("rollout {id} waits for gateways that are offline"));
            continue;
        }
        match wait(&cloud, &[id], &place.targets().gateway, args.how.wait.timeout) {
            Err(error) if error.code == EXIT_PARTIAL => gaps.push(error.message),
            done => print(&done?),
        }
    }
    if !gaps.is_empty() {
        return Err(CliError { code: EXIT_PARTIAL, message: gaps.join("\n") });
    }
    Ok(format!("{} changed\n", pluralize(changed.len(), "layer")))
}

fn find_files(cloud: &CloudClient, dir: &Path, gateways: &[GatewayView]) -> Result<BTreeMap<Place, PathBuf>, CliError> {
    let mut paths = BTreeMap::new();
    for folder in ["", "groups", "gateways"] {
        let entries = match std::fs::read_dir(dir.join(folder)) {
            Err(e) if e.kind() == std::io::ErrorKind::NotFound && !folder.is_empty() => continue,
            entries => entries.map_err(|e| CliError::cannot_read(dir, &e))?,
        };
        for entry in entries {
            let path = entry.map_err(|e| CliError::cannot_read(dir, &e))?.path();
            if path.extension().is_none_or(|extension| extension != "toml") {
                continue;
            }
            let stem = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
            let layer = match folder {
                "" if stem == "fleet" => Layer::Fleet,
                "" => {
                    let path = path.display();
                    return Err(CliError::usage(format!("{path} is no layer; move it to groups/ or gateways/")));
                }
                "groups" => Layer::parse(&format!("group:{stem}")).map_err(CliError::usage)?,
                _ => Layer::Gateway,
            };
            let id = match gateways.iter().find(|gateway| gateway.gateway == stem || gateway.name == stem) {
                Some(gateway) => gateway.gateway.clone(),
                // Skipping a file with a former name would remove that gateway's layer.
                None if layer == Layer::Gateway => cloud.gateway(&stem)?.gateway,
                None => stem,
            };
            if let Some(other) = paths.insert(Place::new(layer, &id), path.clone()) {
                let text = format!("{} and {} are for the same gateway; remove one", path.display(), other.display());
                return Err(CliError::usage(text));
            }
        }
    }
    if paths.is_empty() {
        let dir = dir.display();
        return Err(CliError::usage(format!(
            "{dir} has no fleet.toml, groups/*.toml or gateways/*.toml; check the path"
        )));
    }
    Ok(paths)
}

fn read_files(
    cloud: &CloudClient,
    dir: &Path,
    gateways: &[GatewayView],
) -> Result<BTreeMap<Place, LayerFile>, CliError> {
    let paths = find_files(cloud, dir, gateways)?;
    let mut files = BTreeMap::new();
    for (place, path) in &paths {
        let name = path.display().to_string();
        let text = DocumentFile::document(path)?;
        let Some(gateway) = gateways.iter().find(|gateway| place.includes(gateway)) else {
            eprintln!("warning: {name} is skipped, because it is for no gateway that has reported");
            continue;
        };
        let to = place.targets();
        let needed = paths.keys().filter(|lower| place.needs(&lower.layer, gateway));
        let needs = needed.map(|lower| lower.layer.to_string()).collect();
        let header = Header { group: to.group.first().cloned(), gateways: to.gateway, needs, ..Header::default() };
        let version = Header::of(&name, &text).ok().and_then(|in_text| in_text.version).or(Some(1));
        let draft = sign::with_header(&Header { version, ..header.clone() }, &name, &text)?;
        let (document, _) = sign::validated(&name, &draft)?;
        if document.scope.layer != place.layer {
            return Err(CliError::usage(format!(
                "{name} calls itself the {} layer; remove group and gateways from it",
                document.scope.layer
            )));
        }
        files.insert(place.clone(), LayerFile { name, text, header, document });
    }
    Ok(files)
}

/// Checks what `gateway` would run in the end. The server checks each step again, with its policy.
fn check_result(files: &BTreeMap<Place, LayerFile>, gateway: &GatewayView) -> Result<(), CliError> {
    let documents: Vec<_> =
        files.iter().filter(|(place, _)| place.includes(gateway)).map(|(_, file)| &file.document).collect();
    let name = &gateway.gateway;
    let invalid = |error: &dyn std::fmt::Display| {
        CliError::usage(format!("nothing was pushed, because {name} could not run the result: {error}"))
    };
    let text = merge(&documents, name, &gateway.labels).map_err(|error| invalid(&error))?;
    check_alone(PushedDocument { name: "merged layers", text: &text }).map_err(|error| invalid(&error))?;
    Ok(())
}

/// Pushes `file`, or without one removes the layer. Returns the ID of the rollout.
fn start_rollout(
    cloud: &CloudClient,
    args: &Args,
    place: &Place,
    file: Option<&LayerFile>,
    key: &SecretKey,
) -> Result<String, CliError> {
    let change = match file {
        Some(file) => {
            let envelope = push::complete(cloud, file.header.clone(), &file.name, &file.text)?;
            Change::Document(push::store(cloud, &envelope.signed_by(key))?.sha256)
        }
        None => Change::Removal(Some(place.layer.clone())),
    };
    let to = place.targets();
    let id = format!("apply-{}", &tidegate_common::sys::random::hex16()[..8]);
    let plan = args.how.plan(to.is_many())?;
    NewRollout { id: &id, to: &to, plan: &plan, how: &args.how, rollback: false, yes: args.yes }
        .start(cloud, change)?;
    eprintln!("rollout {id}: {} layer {}", place.layer, place.gateway);
    Ok(id)
}
