//! Loads a configuration file of either kind, and provides the environment in which this program reads it.

use std::path::Path;

use tidegate_cloud_config::CloudConfig;
use tidegate_config::mode::detect;
use tidegate_config::syntax::document::Document;
use tidegate_config::{ConfigErrors, Env, LocalConfig, Mode, Program, Warning};

#[derive(Clone, Debug)]
pub enum LoadedConfig {
    Edge(Box<LocalConfig>),
    Cloud(Box<CloudConfig>),
}

/// Loads the file at `path` in the `given` mode, or else in the mode detected from the file. Returns `Ok(None)` if the
/// mode cannot be detected.
///
/// The file is read only once, because it may be a pipe.
pub fn load(path: &Path, given: Option<Mode>, env: &Env) -> Result<Option<(LoadedConfig, Vec<Warning>)>, ConfigErrors> {
    let document = Document::load(Some(path))?;
    let mode = match given {
        Some(mode) => Some(mode),
        None => detect(path, &document)?,
    };
    mode.map(|mode| read(document, mode, env)).transpose()
}

/// Loads the file at `path`, or the defaults if there is no path, in `mode`.
pub fn load_as(path: Option<&Path>, mode: Mode, env: &Env) -> Result<(LoadedConfig, Vec<Warning>), ConfigErrors> {
    read(Document::load(path)?, mode, env)
}

fn read(document: Document, mode: Mode, env: &Env) -> Result<(LoadedConfig, Vec<Warning>), ConfigErrors> {
    match mode {
        Mode::Edge => {
            let local = LocalConfig::of(document, env.clone())?;
            let warnings = local.warnings().to_vec();
            Ok((LoadedConfig::Edge(Box::new(local)), warnings))
        }
        Mode::Cloud => {
            let (config, warnings) = CloudConfig::read(&document, env)?;
            Ok((LoadedConfig::Cloud(Box::new(config)), warnings))
        }
    }
}

/// Returns the environment of this process, for loading a configuration.
pub fn process_env() -> Env {
    Env::of_process().in_program(Program {
        cloud_variables: tidegate_cloud_config::variables(),
        lacks_inference: !tidegate_edge::upgrade::running_build().has_inference,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inference_table_loads_only_in_a_build_with_inference() {
        let document = Document::new("edge.toml", "[[inference]]\nmodel = \"a\"\n".to_owned());
        assert_eq!(read(document, Mode::Edge, &process_env()).is_ok(), cfg!(feature = "inference"));
    }

    #[test]
    fn gateway_warns_only_of_variables_that_the_cloud_lacks_too() {
        for (name, is_unknown) in
            [("TIDEGATE_MODELS_SOURCES", false), ("TIDEGATE_CLOUD_HTTP_LISTEN", false), ("TIDEGATE_PULSAR_URL", true)]
        {
            let mut env = process_env();
            env.set_default(name, "x");
            let (_, warnings) = load_as(None, Mode::Edge, &env).unwrap();
            assert_eq!(warnings.iter().any(|warning| warning.to_string().starts_with(name)), is_unknown, "{name}");
        }
    }
}
