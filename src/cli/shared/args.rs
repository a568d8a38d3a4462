//! Options that several commands have.

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::Args;

use tidegate_config::{Mode, node_id};

#[derive(Args, Clone, Debug)]
pub struct ConfigArgs {
    /// Configuration file; without one, the defaults and TIDEGATE_* variables apply
    #[arg(short, long, value_name = "FILE", env = "TIDEGATE_CONFIG")]
    pub config: Option<PathBuf>,
}

#[derive(Args, Clone, Debug)]
pub struct ModeArgs {
    /// Treat the file as an edge configuration if its sections are ambiguous
    #[arg(long, conflicts_with = "cloud")]
    edge: bool,
    /// Treat the file as a cloud configuration if its sections are ambiguous
    #[arg(long)]
    cloud: bool,
}

impl ModeArgs {
    pub fn given(&self) -> Option<Mode> {
        match (self.edge, self.cloud) {
            (true, _) => Some(Mode::Edge),
            (_, true) => Some(Mode::Cloud),
            _ => None,
        }
    }
}

#[derive(Args, Clone, Debug)]
pub struct ProfileArgs {
    /// Group of the gateway, which documents and models can target; can be repeated
    #[arg(long, value_parser = node_id)]
    pub group: Vec<String>,
    /// Label of the gateway, or NAME= to delete one; can be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = label)]
    label: Vec<(String, String)>,
}

impl ProfileArgs {
    pub fn labels(&self) -> BTreeMap<String, String> {
        self.label.iter().cloned().collect()
    }
}

fn label(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

/// Parses a `--where` condition of the form `$.PATH=VALUE`.
pub fn condition(text: &str) -> Result<(String, String), String> {
    let (path, value) =
        text.split_once('=').filter(|(path, _)| path.starts_with('$')).ok_or("expected '$.PATH=VALUE'")?;
    Ok((path.to_owned(), value.to_owned()))
}

/// Parses a URL option, which must use the `http` or `https` scheme.
pub fn http_url(text: &str) -> Result<String, String> {
    match text.starts_with("http://") || text.starts_with("https://") {
        true => Ok(text.to_owned()),
        false => Err("the URL must start with http:// or https://".to_owned()),
    }
}
