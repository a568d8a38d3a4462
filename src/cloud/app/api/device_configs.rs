//! Sets the configurations of devices, and says who has fetched them.

use hyper::StatusCode;
use warp::reply::Response;

use super::body::parse_json;
use super::response::{ApiError, json, json_with_summary};
use super::{AuthorizedRequest, no_handler};
use tidegate_api::device_configs::{ChangedConfigs, Devices, SetConfigRequest, UnsetConfigRequest};
use tidegate_api::routes::Operation;
use tidegate_control::state::device_configs::ConfigsChange;
use tidegate_control::{Control, Topic};
use tidegate_fleet::artifact::Sha256Digest;
use tidegate_fleet::parts::Part;

/// Maximum number of devices that an entry of the operator log names.
const LOGGED_MAX: usize = 5;

pub async fn handle(control: &Control, request: &AuthorizedRequest<'_>, body: &[u8]) -> Result<Response, ApiError> {
    control.replica.require_read(Topic::Descriptions)?;
    control.replica.require_read(Topic::Reports)?;
    let (mut gateways, change, summary) = match (request.operation, request.path_values) {
        (Operation::ListDeviceConfigs, []) => {
            let query = request.query;
            let page = control.views.device_configs(query.get("gateway"), query.get("after"), query.limit()?);
            return Ok(json(StatusCode::OK, &page));
        }
        (Operation::GetDeviceConfig, [gateway, device]) => {
            let assigned = control.replica.with(|state| state.device_configs.of(gateway));
            let missing = || ApiError::not_found(format!("device {device:?} of {gateway:?} has no configuration"));
            return Ok(json(StatusCode::OK, &assigned.devices.get(*device).ok_or_else(missing)?.content));
        }
        (Operation::SetDeviceConfigs, []) => {
            let SetConfigRequest { devices, content } = parse_json(body)?;
            // A configuration may contain credentials, and every viewer can read the operator log.
            let hash = Sha256Digest::of(&content.data).to_string();
            let summary = format!("set the configuration {hash:.12} for {}", in_words(&devices));
            (Vec::from_iter(devices.keys().cloned()), ConfigsChange::Set { devices, content }, summary)
        }
        (Operation::UnsetDeviceConfigs, []) => {
            let UnsetConfigRequest { devices } = parse_json(body)?;
            let summary = format!("unset the configuration of {}", in_words(&devices));
            (Vec::from_iter(devices.keys().cloned()), ConfigsChange::Unset { devices }, summary)
        }
        _ => return Err(no_handler(request)),
    };
    let changed = control.device_configs.change(change, request.by).await?;
    control.replica.with(|state| gateways.retain(|id| state.parts(&id.as_str().into()).is_ahead(&Part::DeviceConfigs)));
    Ok(json_with_summary(StatusCode::OK, &ChangedConfigs { changed, ahead: gateways }, summary))
}

fn in_words(devices: &Devices) -> String {
    let all = devices.iter().flat_map(|(gateway, names)| names.iter().map(move |device| (gateway, device)));
    let named: Vec<_> =
        all.clone().take(LOGGED_MAX).map(|(gateway, device)| format!("{device} of {gateway}")).collect();
    match all.count() - named.len() {
        0 => named.join(", "),
        more => format!("{} and {more} more", named.join(", ")),
    }
}
