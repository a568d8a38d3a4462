//! `tidegate gateways rename`: gives a gateway another name. The cloud moves what belongs to the name, except the
//! device list and the gateway's own layer, which only an artifact key can sign for the new one.

use std::path::PathBuf;

use crate::config::change::sign_layer_for_new_name;
use crate::shared::cloud_client::{CloudArgs, CloudClient, encode, print_cloud_warnings};
use crate::shared::error::CliError;
use crate::shared::server_files::ARTIFACT_KEY;
use tidegate_api::documents::StoredDeviceList;
use tidegate_api::members::{ApproveRequest, GatewayChange};
use tidegate_api::status::Status;
use tidegate_config::gateway_name;
use tidegate_fleet::artifact::device_list::ListOwner;
use tidegate_fleet::artifact::{DeviceList, Envelope, PayloadKind, PublicKey, SecretKey, TrustStore};

pub const AFTER: &str = "\
  tidegate gateways rename raspberrypi store-7

The gateway keeps its groups, labels, documents, models and device list, and its devices keep their labels and
configurations. Stored events and history keep the old name. So do alert rules and series tables that name it.

Exit codes: 0 success; 64 unknown gateway, or the name is taken; 75 the cloud is unreachable (repeat the command).";

#[derive(clap::Args, Clone, Debug)]
pub struct RenameArgs {
    /// Name of the gateway
    #[arg(value_parser = gateway_name)]
    gateway: String,
    /// Its new name
    #[arg(value_parser = gateway_name)]
    new_name: String,
    /// If it has a device list or a layer: file with the artifact key [default: the one from `tidegate init`]
    #[arg(long, value_name = "FILE")]
    sign: Option<PathBuf>,
    /// Public key of a colleague who has signed one of those last; can be repeated
    #[arg(long, value_name = "PUBLIC KEY", value_parser = PublicKey::parse)]
    trust: Vec<PublicKey>,
    #[command(flatten)]
    at: CloudArgs,
}

pub fn run(args: &RenameArgs) -> Result<String, CliError> {
    let RenameArgs { gateway, new_name, .. } = args;
    let cloud = args.at.client()?;
    let view = cloud.gateway(gateway)?;
    // Without its list the gateway would lock devices out, or let blocked ones in. So a missing key changes nothing.
    let list = list_for_new_name(&cloud, args)?;
    sign_layer_for_new_name(&cloud, &view, new_name, || signer(args))?;
    let request = ApproveRequest { new_name: Some(new_name.clone()), ..ApproveRequest::default() };
    let change: GatewayChange = cloud.post(&format!("/v1/gateways/{gateway}/approve"), &request)?;
    print_cloud_warnings(&change.warnings);
    if let Some(list) = list {
        cloud.post_envelope::<StoredDeviceList>("/v1/device-lists", &list)?;
    }
    let when = if view.present { "at its next contact" } else { "when it is online again" };
    Ok(format!("{gateway} becomes {new_name} {when}; its stored events keep the old name\n"))
}

/// Returns the operator's artifact key, and the keys whose signatures it may take over.
fn signer(args: &RenameArgs) -> Result<(SecretKey, TrustStore), CliError> {
    let key = args.at.signing_key(args.sign.as_deref(), ARTIFACT_KEY)?;
    let trust = TrustStore::of_artifact_keys(args.trust.iter().chain([key.public()]).cloned().collect());
    Ok((key, trust))
}

/// Returns the gateway's device list, signed for the new name. Returns `None` if it has none, or the new name has one.
fn list_for_new_name(cloud: &CloudClient, args: &RenameArgs) -> Result<Option<Envelope>, CliError> {
    let [old_owner, new_owner] = [&args.gateway, &args.new_name].map(|name| ListOwner::Gateway(name.clone()));
    let fetch = |owner: &ListOwner| cloud.find_envelope(&format!("/v1/device-lists/{}", encode(&owner.to_string())));
    let Some(envelope) = fetch(&old_owner)? else { return Ok(None) };
    if fetch(&new_owner)?.is_some() {
        print_cloud_warnings(&[format!(
            "the name {0} has a device list already, which stays; check \"tidegate devices list --gateway {0}\"",
            args.new_name
        )]);
        return Ok(None);
    }
    let (key, trust) = signer(args)?;
    let verified = trust.verify(envelope, PayloadKind::DeviceList).and_then(|verified| DeviceList::of(&verified));
    let Some(old) = verified.ok().filter(|list| list.owner == old_owner) else {
        return Err(CliError::usage(format!(
            "the list of {old_owner} is not signed by your key; pass its key with --sign, or a colleague's public key \
             with --trust"
        )));
    };
    let epoch = cloud.get::<Status>("/v1/status")?.control.bundle_epoch;
    let list = DeviceList { devices: old.devices, ..DeviceList::empty(new_owner).next(epoch) };
    Ok(Some(list.to_envelope().signed_by(&key)))
}
