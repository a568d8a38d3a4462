//! Options that several commands have.

use std::path::PathBuf;

use clap::Args;

use tidegate_config::Mode;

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
