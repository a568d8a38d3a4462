//! Tells the operator which gateways will not score events.

use super::cloud::CloudClient;
use super::rollout::request::TargetArgs;
use super::upload::catalog_entry;
use crate::terminal::error::CliError;
use crate::terminal::output::print_error;
use tidegate_api::gateways::GatewayView;
use tidegate_config::inference::CHANGE_PROGRAM;
use tidegate_config::layers::LayerDocument;
use tidegate_fleet::artifact::Mode;
use tidegate_fleet::manifest::Format;

/// Returns a sentence about the gateways that have reported a program without inference, if there are any.
pub fn describe_lack(gateways: &[GatewayView]) -> Option<String> {
    let names = names_of(gateways, |gateway| gateway.health.as_ref().is_some_and(|health| !health.has_inference))?;
    Some(format!("the program of {names} cannot run models; if it should, {CHANGE_PROGRAM}"))
}

/// Warns of each `[[inference]]` table in `document` that will not score on some of the `gateways`.
pub fn warn_of_idle_tables(document: &LayerDocument, gateways: &[GatewayView]) {
    let tables = document.tables().filter(|(section, _)| *section == "inference");
    let models: Vec<&str> = tables.filter_map(|(_, table)| table.get("model")?.as_str()).collect();
    if !models.is_empty() {
        warn_of_lack(gateways);
    }
    // A name with a variable differs between gateways.
    for model in models.into_iter().filter(|model| !model.contains("${")) {
        let is_idle = |gateway: &GatewayView| {
            let mut assigned = gateway.models.assigned.iter();
            !assigned.any(|version| version.name.as_str() == model && version.mode == Mode::Active)
        };
        if let Some(names) = names_of(gateways, is_idle) {
            print_error(&format!(
                "warning: model {model} has no active version on {names}, and raises no alarm before `tidegate model \
                 rollout {model} VERSION`\n"
            ));
        }
    }
}

/// Warns if an ONNX model goes to gateways that cannot run it. That is no error, because another program there may.
pub fn warn_before_rollout(
    cloud: &CloudClient,
    model: &str,
    version: Option<u64>,
    to: &TargetArgs,
) -> Result<(), CliError> {
    let versions = catalog_entry(cloud, model)?.map(|entry| entry.versions).unwrap_or_default();
    if versions.iter().any(|entry| Some(entry.version) == version && entry.format == Format::Onnx) {
        let gateways = if to.all { cloud.all_gateways() } else { cloud.gateways(&to.gateway, &to.group) };
        // The rollout itself judges its targets.
        warn_of_lack(&gateways.unwrap_or_default());
    }
    Ok(())
}

fn warn_of_lack(gateways: &[GatewayView]) {
    if let Some(lack) = describe_lack(gateways) {
        print_error(&format!("warning: {lack}\n"));
    }
}

/// Names the first gateway that `is_meant`, and counts the others.
fn names_of(gateways: &[GatewayView], is_meant: impl Fn(&GatewayView) -> bool) -> Option<String> {
    let mut meant = gateways.iter().filter(|gateway| is_meant(gateway));
    let first = &meant.next()?.name;
    Some(match meant.count() {
        0 => first.clone(),
        others => format!("{first} and {others} more"),
    })
}
