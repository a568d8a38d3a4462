//! Verifies a device list from the cloud, and hands it to the authenticator.

use tidegate_common::sys::blocking::{BlockingError, run_blocking};
use tidegate_fleet::artifact::device_list::{ListOwner, ListVersion};
use tidegate_fleet::artifact::{DeviceList, Envelope, EnvelopeError, Rejection, TrustStore};
use tidegate_identity::Authenticator;
use tidegate_identity::device_lists::{self, ListId, NewList};

#[derive(Debug, thiserror::Error)]
pub(super) enum DeviceListError {
    #[error(transparent)]
    Malformed(#[from] EnvelopeError),
    #[error(transparent)]
    Unverified(#[from] Rejection),
    #[error(transparent)]
    NotApplied(#[from] BlockingError<device_lists::DeviceListError>),
}

/// Makes the lists of the groups in `owners` and of `gateway` apply. `envelope` is a new version of one of them.
pub(super) async fn apply(
    authenticator: Authenticator,
    trust: &TrustStore,
    gateway: &str,
    owners: &[ListOwner],
    envelope: Option<&str>,
) -> Result<(), DeviceListError> {
    // The cloud decides the groups, but not whether the gateway's own list applies.
    let groups = owners.iter().filter(|owner| matches!(owner, ListOwner::Group(_)));
    let mut names: Vec<String> = groups.map(ToString::to_string).collect();
    names.push(ListOwner::Gateway(gateway.to_owned()).to_string());
    let new_list = match envelope {
        Some(envelope) => Some(verify(envelope, trust)?),
        None => None,
    };
    run_blocking(move || authenticator.set_device_lists(&names, new_list)).await?;
    Ok(())
}

fn verify(envelope: &str, trust: &TrustStore) -> Result<NewList, DeviceListError> {
    let list = DeviceList::verify(Envelope::decode(envelope.as_bytes())?, trust)?;
    let ListVersion { epoch, version, digest } = list.list_version();
    Ok(NewList { owner: list.owner.to_string(), id: ListId { epoch, version, digest }, devices: list.devices })
}
