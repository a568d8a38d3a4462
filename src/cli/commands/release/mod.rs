//! `tidegate release`: signs the programs of a release, and rolls them out.

mod catalog;
mod publish;
mod rollout;

use self::catalog::Catalog;
use crate::client::cloud::CloudArgs;
use crate::terminal::error::CliError;
use crate::terminal::table::table;
use tidegate_fleet::release::Build;

#[derive(clap::Subcommand, Clone, Debug)]
pub enum ReleaseCommand {
    /// Sign the programs of a release and upload them
    #[command(after_long_help = publish::AFTER)]
    Publish(publish::Args),
    /// Upgrade gateways to a published release
    #[command(after_long_help = rollout::AFTER)]
    Rollout(Box<rollout::UpgradeArgs>),
    /// List the published releases and their downloads
    List(CloudArgs),
}

pub fn run(command: &ReleaseCommand) -> Result<String, CliError> {
    match command {
        ReleaseCommand::Publish(args) => publish::run(args),
        ReleaseCommand::Rollout(args) => rollout::run(args),
        ReleaseCommand::List(at) => Ok(list(&Catalog::fetch(at.client()?)?)),
    }
}

fn list(catalog: &Catalog) -> String {
    let mut rows = Vec::new();
    for version in catalog.versions().into_iter().rev() {
        for program in catalog.programs(version) {
            let sizes = |is_patch| {
                let files = program.files.iter().filter(|file| file.base.is_some() == is_patch);
                files.map(|file| megabytes(file.size)).collect::<Vec<_>>().join(", ")
            };
            let build = Build { version, has_inference: program.has_inference };
            rows.push(vec![build.to_string(), program.processor.clone(), sizes(false), sizes(true)]);
        }
    }
    if rows.is_empty() {
        "no release is published; see `tidegate release publish --help`\n".to_owned()
    } else {
        table(&["VERSION", "PROCESSOR", "DOWNLOAD", "PATCHES"], &rows)
    }
}

fn megabytes(bytes: u64) -> String {
    format!("{:.2} MB", bytes as f64 / 1e6)
}
