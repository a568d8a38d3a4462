//! `tidegate config export`: writes the directory that describes the fleet as it is.

use std::fs;
use std::path::{Path, PathBuf};

use toml::{Table, Value};

use super::difference::NAME_KEYS;
use super::directory::secrets::variable_for;
use super::directory::{ALERTS_FILE, GATEWAYS_FILE, SERIES_FILE, all_files, is_toml};
use super::plan::fleet::Fleet;
use crate::client::cloud::{CloudArgs, CloudClient, print_cloud_warnings};
use crate::terminal::error::{CliError, EXIT_USAGE};
use crate::terminal::text::pluralize;
use tidegate_api::descriptions::DescriptionsView;
use tidegate_api::documents::DocumentText;
use tidegate_api::routes::Operation;
use tidegate_api::rules::{FleetReceivers, ReceiverSettings};
use tidegate_config::descriptions::{AlertsFile, DescriptionsFile};
use tidegate_config::layers::Place;
use tidegate_config::secrets::{self, HIDDEN};

pub(super) const AFTER: &str = "\
The directory has the layers, the names, groups and labels of the gateways, the rules, the receivers and the series
tables. It has no secrets, but names a variable for each. Comments are left out, because they may hold one.

  tidegate config export fleet/
  tidegate config apply fleet/ --dry-run

Only an admin gets the receivers. Read the layers before you apply them elsewhere: you would sign what this server sent.

Exit codes: 0 success; 64 the directory has TOML files already; 75 the server is unreachable.";

#[derive(clap::Args, Clone, Debug)]
pub struct Args {
    /// Directory to write; it is created if it is missing
    dir: PathBuf,
    #[command(flatten)]
    at: CloudArgs,
}

#[derive(Default)]
struct Export {
    /// The paths within the directory, with their texts.
    files: Vec<(String, String)>,
    variables: Vec<String>,
}

pub(super) fn run(args: &Args) -> Result<String, CliError> {
    let dir = &args.dir;
    if dir.exists()
        && let Some((_, path)) = all_files(dir)?.iter().find(|(_, path)| is_toml(path))
    {
        return Err(CliError::usage(format!(
            "{} exists; export to a new directory, and compare the two",
            path.display()
        )));
    }
    let cloud = args.at.client()?;
    let fleet = Fleet::load(&cloud)?;
    if let Some(running) = &fleet.running {
        return Err(CliError::temporary(format!(
            "rollout {} has not finished yet; wait for it, or abort it",
            running.id
        )));
    }
    let mut export = Export::default();
    for (place, sha256) in fleet.documents() {
        let DocumentText { text } = cloud.get(Operation::GetDocumentText.at(&[&sha256.to_string()]))?;
        export.add_layer(&place, &text)?;
    }
    export.files.push((GATEWAYS_FILE.to_owned(), fleet.inventory().to_toml()));
    export.add_descriptions(&cloud)?;
    export.write(dir)?;

    let mut out = format!("wrote {} to {}\n", pluralize(export.files.len(), "file"), dir.display());
    if !export.variables.is_empty() {
        out += "to change a layer that has a secret, or to apply the directory to another server, set its variables:\n";
        out.extend(export.variables.iter().map(|variable| format!("  {variable}\n")));
    }
    Ok(out)
}

impl Export {
    fn add_layer(&mut self, place: &Place, text: &str) -> Result<(), CliError> {
        let (path, owner) = match place {
            Place::Fleet => ("fleet.toml".to_owned(), "fleet".to_owned()),
            Place::Group(group) => (format!("groups/{group}.toml"), format!("group_{group}")),
            Place::Gateway(id) => (format!("gateways/{id}.toml"), format!("gateway_{id}")),
        };
        let mut sections: Table =
            text.parse().map_err(|_| CliError::internal(format!("the {place} layer is not TOML")))?;
        if let Some(Value::Table(header)) = sections.get_mut("document") {
            // `apply` fills these in. Only that one group needs another does not follow from the directory.
            let needs_group = matches!(place, Place::Group(_))
                && header
                    .get("needs")
                    .and_then(Value::as_array)
                    .is_some_and(|it| it.iter().any(|it| it.as_str() != Some("fleet")));
            header.retain(|key, _| !["version", "group", "gateways"].contains(&key) && (key != "needs" || needs_group));
            if header.is_empty() {
                sections.remove("document");
            }
        }
        let text = secrets::write(sections, |section, table, key| {
            let name = NAME_KEYS.iter().find_map(|key| table.get(*key)?.as_str());
            self.reference(&Vec::from_iter([owner.as_str(), section].into_iter().chain(name).chain([key])))
        });
        self.files.push((path, text));
        Ok(())
    }

    fn add_descriptions(&mut self, cloud: &CloudClient) -> Result<(), CliError> {
        let DescriptionsView { series, labels, rules, .. } = cloud.get(Operation::GetDescriptions)?;
        let mut paragraphs = Vec::from_iter(Some(AlertsFile::text_of(&rules)).filter(|text| !text.is_empty()));
        match cloud.get::<FleetReceivers>(Operation::ListReceivers) {
            Ok(receivers) => paragraphs.extend(receivers.items.iter().map(|settings| self.receiver_text(settings))),
            Err(error) if error.code == EXIT_USAGE => {
                print_cloud_warnings(&[format!("the receivers are left out, because {error}")]);
            }
            Err(error) => return Err(error),
        }
        self.files.push((ALERTS_FILE.to_owned(), paragraphs.join("\n")));
        self.files.push((SERIES_FILE.to_owned(), DescriptionsFile { tables: series, labels: Some(labels) }.to_toml()));
        Ok(())
    }

    fn receiver_text(&mut self, ReceiverSettings { receiver, has_token, has_ca }: &ReceiverSettings) -> String {
        let mut text = "[[notify]]\n".to_owned();
        let hidden_url = receiver.url.contains(HIDDEN).then(|| format!("url = {}", Value::from(receiver.url.as_str())));
        for line in receiver.assignments() {
            if Some(&line) == hidden_url.as_ref() {
                text += &format!("url = {} # {}\n", self.reference(&["notify", &receiver.name, "url"]), receiver.url);
            } else {
                text += &format!("{line}\n");
            }
        }
        for (key, _) in [("token", has_token), ("ca", has_ca)].into_iter().filter(|(_, has_it)| **has_it) {
            text += &format!("{key} = {}\n", self.reference(&["notify", &receiver.name, key]));
        }
        text
    }

    /// Returns the value that names a new variable.
    fn reference(&mut self, parts: &[&str]) -> Value {
        let mut variable = variable_for(parts);
        // The names `a-b` and `a_b` give the same variable.
        while self.variables.contains(&variable) {
            variable.push('_');
        }
        self.variables.push(variable.clone());
        Table::from_iter([("env".to_owned(), variable.into())]).into()
    }

    fn write(&self, dir: &Path) -> Result<(), CliError> {
        for (name, text) in &self.files {
            let path = dir.join(name);
            let written = fs::create_dir_all(path.parent().unwrap_or(dir)).and_then(|()| fs::write(&path, text));
            written.map_err(|error| CliError::cannot_write(&path, &error))?;
        }
        Ok(())
    }
}
