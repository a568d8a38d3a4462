//! `tidegate config apply`: makes the fleet's layers match the files in a directory.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::{DocumentFile, fetch, is_within, labels_of, layers_of, push, sign};
use crate::shared::cloud_client::{CloudArgs, CloudClient};
use crate::shared::error::CliError;
use crate::shared::rollout::request::{RolloutArgs, RolloutRequest, TargetArgs};
use crate::shared::rollout::wait::{EXIT_PARTIAL, wait};
use crate::shared::server_files::ARTIFACT_KEY;
use crate::shared::terminal::print;
use crate::shared::text::{pluralize, text};
use tidegate_config::layers::{Layer, LayerDocument, merge};
use tidegate_config::overlay::{Header, PushedDocument, check_alone};
use tidegate_fleet::artifact::SecretKey;

pub(super) const AFTER: &str = "\
The directory holds one file per layer, and each is optional:

  fleet.toml             for all gateways
  groups/plant-7.toml    for a group
  gateways/press-7.toml     for one gateway

The command prints what differs, checks the result for every gateway, and then pushes the changed layers one after the
other, waiting for each. A layer without a file is removed. Running it again changes nothing, so a pipeline can run it
on every commit.

  tidegate config apply fleet/ --dry-run
  tidegate config apply fleet/ --sign ci.key --reason \"$COMMIT\"

Exit codes: 0 the fleet matches; 1 a rollout failed, and later layers were not pushed; 2 some gateways are offline or
were skipped; 64 invalid files; 75 the cloud is unreachable, or --timeout expired.";

#[derive(clap::Args, Clone, Debug)]
#[command(mut_arg("wait", |wait| wait.hide(true)), mut_arg("id", |id| id.hide(true)))]
#[command(mut_arg("timeout", |timeout| timeout.requires(clap::builder::Resettable::Reset)))]
pub struct Args {
    /// Directory with the layers
    dir: PathBuf,
    /// Only print and check what would change
    #[arg(long)]
    dry_run: bool,
    /// File with the secret key to sign with [default: the one from `tidegate init`, while it is on this machine]
    #[arg(long, value_name = "FILE")]
    sign: Option<PathBuf>,
    #[command(flatten)]
    how: RolloutArgs,
    #[command(flatten)]
    at: CloudArgs,
}

/// A layer, with the gateway's name if it is a gateway's own. The order is that of the pushes.
type Place = (Layer, String);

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
    let mut gateways = cloud.gateways(&[], &[], true)?;
    gateways.retain(|gateway| !gateway["last_seen_at"].is_null() && gateway["standing"] != "revoked");
    let files = read_files(&args.dir, &gateways)?;
    gateways.iter().try_for_each(|gateway| check_result(&files, gateway))?;
    let assigned = gateways
        .iter()
        .flat_map(|gateway| layers_of(gateway).into_iter().map(move |(layer, _)| place_of(gateway, layer)));
    let removed: BTreeSet<Place> = assigned.filter(|place| !files.contains_key(place)).collect();
    // A layer comes after those that it needs, and goes before them.
    let all =
        files.iter().map(|(place, file)| (place, Some(file))).chain(removed.iter().rev().map(|place| (place, None)));
    let mut changes = Vec::new();
    for (place, file) in all {
        if let Some(diff) = difference(&cloud, &gateways, place, file)? {
            print(&diff);
            changes.push((place, file));
        }
    }
    match (changes.len(), args.dry_run) {
        (0, _) => return Ok("the fleet matches the directory\n".to_owned()),
        (count, true) => return Ok(format!("{} would change\n", pluralize(count, "layer"))),
        (_, false) => {}
    }
    let (key, mut gaps) = (args.at.signing_key(args.sign.as_deref(), ARTIFACT_KEY)?, Vec::new());
    for (place, file) in &changes {
        let is_online = gateways.iter().any(|gateway| is_in(gateway, place) && gateway["present"] == true);
        match roll_out(&cloud, args, (place, *file), &key, is_online) {
            Err(error) if error.code == EXIT_PARTIAL => gaps.push(error.message),
            done => print(&done?),
        }
    }
    match gaps.is_empty() {
        true => Ok(format!("{} changed\n", pluralize(changes.len(), "layer"))),
        false => Err(CliError { code: EXIT_PARTIAL, message: gaps.join("\n") }),
    }
}

fn read_files(dir: &Path, gateways: &[Value]) -> Result<BTreeMap<Place, LayerFile>, CliError> {
    let mut paths = BTreeMap::new();
    for folder in ["", "groups", "gateways"] {
        let entries = match std::fs::read_dir(dir.join(folder)) {
            Err(e) if e.kind() == std::io::ErrorKind::NotFound && !folder.is_empty() => continue,
            entries => {
                entries.and_then(Iterator::collect::<Result<Vec<_>, _>>).map_err(|e| CliError::cannot_read(dir, &e))?
            }
        };
        for path in
            entries.iter().map(std::fs::DirEntry::path).filter(|path| path.extension().is_some_and(|own| own == "toml"))
        {
            let stem = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
            let place = match folder {
                "" if stem == "fleet" => (Layer::Fleet, String::new()),
                "" => {
                    return Err(CliError::usage(format!(
                        "{} is no layer; move it to groups/ or gateways/",
                        path.display()
                    )));
                }
                "groups" => (Layer::parse(&format!("group:{stem}")).map_err(CliError::usage)?, String::new()),
                _ => (Layer::Gateway, stem),
            };
            paths.insert(place, path);
        }
    }
    if paths.is_empty() {
        let dir = dir.display();
        return Err(CliError::usage(format!(
            "{dir} has no fleet.toml, groups/*.toml or gateways/*.toml; check the path"
        )));
    }
    let mut files = BTreeMap::new();
    for (place, path) in &paths {
        let (name, text) = (path.display().to_string(), DocumentFile::document(path)?);
        let Some(gateway) = gateways.iter().find(|gateway| is_in(gateway, place)) else {
            eprintln!("warning: {name} is skipped, because it is for no gateway that has reported");
            continue;
        };
        let is_needed = |(own, _): &&Place| {
            *own < place.0 && (*own == Layer::Fleet || place.0 == Layer::Gateway && is_within(gateway, own))
        };
        let TargetArgs { gateway: gateways, group, .. } = targets(place);
        let needs = paths.keys().filter(is_needed).map(|(layer, _)| layer.to_string()).collect();
        let header = Header { group: group.first().cloned(), gateways, needs, ..Header::default() };
        let version = Header::of(&name, &text).ok().and_then(|own| own.version).or(Some(1));
        let (document, _) =
            sign::validated(&name, &sign::with_header(&Header { version, ..header.clone() }, &name, &text)?)?;
        if document.scope.layer != place.0 {
            return Err(CliError::usage(format!(
                "{name} calls itself the {} layer; remove group and gateways from it",
                document.scope.layer
            )));
        }
        files.insert(place.clone(), LayerFile { name, text, header, document });
    }
    Ok(files)
}

/// Checks what `gateway` would run in the end. The cloud checks each step again, with its policy.
fn check_result(files: &BTreeMap<Place, LayerFile>, gateway: &Value) -> Result<(), CliError> {
    let documents: Vec<_> =
        files.iter().filter(|(place, _)| is_in(gateway, place)).map(|(_, file)| &file.document).collect();
    let name = text(gateway, "gateway");
    let checked = merge(&documents, &name, &labels_of(gateway))
        .map_err(|e| e.to_string())
        .and_then(|text| check_alone(PushedDocument { name: "merged layers", text: &text }).map_err(|e| e.to_string()));
    checked
        .map(drop)
        .map_err(|why| CliError::usage(format!("nothing was pushed, because {name} could not run the result: {why}")))
}

/// Describes how `file` differs from what the gateways in `place` have. Returns `None` if it does not.
fn difference(
    cloud: &CloudClient,
    gateways: &[Value],
    place: &Place,
    file: Option<&LayerFile>,
) -> Result<Option<String>, CliError> {
    let mut current = BTreeMap::<Option<String>, usize>::new();
    for gateway in gateways.iter().filter(|gateway| is_in(gateway, place)) {
        *current
            .entry(layers_of(gateway).into_iter().find(|(own, _)| *own == place.0).map(|(_, sha256)| sha256))
            .or_default() += 1;
    }
    let (new, mut out) = (file.map(|file| &file.document), String::new());
    for (sha256, count) in current {
        let old = sha256.map(|sha256| fetch(cloud, &sha256)).transpose()?;
        let what = match (&old, new) {
            (None, None) => continue,
            (Some(old), Some(new)) if old.is_equivalent(new) => continue,
            (None, Some(_)) => "new",
            (Some(_), None) => "removed",
            (Some(_), Some(_)) => "changed",
        };
        let whom = if place.0 == Layer::Gateway { place.1.clone() } else { pluralize(count, "gateway") };
        out += &format!("{} layer: {what} for {whom}\n", place.0);
        let [old, new] = [old.as_ref(), new].map(|document| document.map(LayerDocument::values).unwrap_or_default());
        for key in old
            .keys()
            .chain(new.keys())
            .collect::<BTreeSet<_>>()
            .into_iter()
            .filter(|key| old.get(*key) != new.get(*key))
        {
            out.extend(
                [('-', &old), ('+', &new)]
                    .map(|(sign, all)| Some(format!("  {sign} {key} = {}\n", all.get(key)?)))
                    .into_iter()
                    .flatten(),
            );
        }
    }
    Ok(Some(out).filter(|out| !out.is_empty()))
}

/// Pushes or removes one layer, and waits for the result unless all of its gateways are offline.
fn roll_out(
    cloud: &CloudClient,
    args: &Args,
    (place, file): (&Place, Option<&LayerFile>),
    key: &SecretKey,
    is_online: bool,
) -> Result<String, CliError> {
    let signed = file.map(|file| push::complete(cloud, file.header.clone(), &file.name, &file.text)).transpose()?;
    let stored = signed.map(|envelope| push::store(cloud, &envelope.signed_by(key))).transpose()?;
    let (to, id) = (targets(place), format!("apply-{}", &tidegate_common::sys::random::hex16()[..8]));
    let request = RolloutRequest {
        id: &id,
        to: &to,
        plan: &args.how.plan(to.gateway.is_empty())?,
        how: &args.how,
        rollback: false,
    };
    request.send(cloud, "/v1/rollouts", &[("document", stored.unwrap_or_default().1), ("layer", json!(place.0))])?;
    eprintln!("rollout {id}: {} layer {}", place.0, place.1);
    if !is_online {
        let message = format!("rollout {id} waits for gateways that are offline");
        return Err(CliError { code: EXIT_PARTIAL, message });
    }
    wait(cloud, &[id], &to.gateway, args.how.wait.timeout)
}

fn place_of(gateway: &Value, layer: Layer) -> Place {
    let name = if layer == Layer::Gateway { text(gateway, "gateway") } else { String::new() };
    (layer, name)
}

fn is_in(gateway: &Value, (layer, name): &Place) -> bool {
    is_within(gateway, layer) && (*layer != Layer::Gateway || gateway["gateway"] == **name)
}

fn targets((layer, name): &Place) -> TargetArgs {
    let nobody = TargetArgs { gateway: Vec::new(), group: Vec::new(), all: false };
    match layer {
        Layer::Fleet => TargetArgs { all: true, ..nobody },
        Layer::Group(group) => TargetArgs { group: vec![group.to_string()], ..nobody },
        Layer::Gateway => TargetArgs { gateway: vec![name.clone()], ..nobody },
    }
}
