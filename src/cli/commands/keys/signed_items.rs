//! Finds the documents, device lists, models and releases in use that only one key has signed, and signs them again.
//!
//! The cloud only says what is in use. Every description is from a payload whose signature was checked here, except
//! for who stored it and when.

use serde::de::IgnoredAny;

use crate::client::cloud::CloudClient;
use crate::terminal::error::CliError;
use tidegate_api::in_use::{InUse, Origin};
use tidegate_api::routes::Operation;
use tidegate_common::event::Timestamp;
use tidegate_common::sys::clock::Clock;
use tidegate_config::layers::LayerDocument;
use tidegate_config::overlay::{PushedDocument, check_alone};
use tidegate_fleet::artifact::acceptance::verify_document;
use tidegate_fleet::artifact::{
    DeviceList, Envelope, PayloadKind, PublicKey, Role, SecretKey, Sha256Digest, TrustBundle, TrustStore,
};
use tidegate_fleet::manifest::{Manifest, SignedManifest};
use tidegate_fleet::release;
use tidegate_identity::devices_file::{self, Device};

/// Number of hexadecimal digits by which the list and `--skip` name an item.
const ID_DIGITS: usize = 16;

pub struct SignedItems {
    items: Vec<Item>,
    /// The manifests in use that an earlier rotation has kept.
    kept: Vec<Sha256Digest>,
}

struct Item {
    digest: Sha256Digest,
    description: String,
    content: Content,
}

enum Content {
    /// It has only the old key's signature.
    Document(Envelope),
    DeviceList(DeviceList),
    Manifest,
}

/// Decides whether only the old key has signed something.
struct Check<'k> {
    key: &'k PublicKey,
    /// Trusts only the old key, and only in its role.
    old: TrustStore,
    /// Trusts all other keys.
    others: TrustStore,
}

pub fn short_id(digest: &Sha256Digest) -> String {
    digest.to_string().chars().take(ID_DIGITS).collect()
}

impl SignedItems {
    /// Asks the cloud what is in use. A root key that the operator has given must have signed `trusted`.
    pub fn fetch(
        cloud: &CloudClient,
        trusted: &TrustBundle,
        role: Role,
        old: Option<&PublicKey>,
        clock: &Clock,
    ) -> Result<Self, CliError> {
        let mut found = Self { items: Vec::new(), kept: trusted.kept_manifests.clone() };
        let Some(old) = old else { return Ok(found) };
        let check = Check::new(trusted, role, old);
        let in_use: InUse = cloud.get(Operation::ListItemsInUse)?;
        let mut manifests = Vec::new();
        for manifest in &in_use.manifests {
            let envelope = Envelope::decode(manifest.envelope.as_bytes());
            manifests.extend(envelope.map(|envelope| Sha256Digest::of(envelope.unverified_payload())));
            found.items.extend(check.manifest(&manifest.envelope, &manifest.origin));
        }
        found.kept.retain(|digest| manifests.contains(digest));
        if role == Role::Release {
            return Ok(found);
        }
        let now = Timestamp::from_unix_ms(clock.unix_ms());
        for document in &in_use.documents {
            let envelope = cloud.envelope(Operation::GetDocument.at(&[&document.sha256.to_string()]))?;
            found.items.extend(check.document(envelope, &document.origin, now));
        }
        for owner in &in_use.device_lists {
            let envelope = cloud.envelope(Operation::GetDeviceList.at(&[owner]))?;
            found.items.extend(check.device_list(envelope));
        }
        Ok(found)
    }

    pub fn skip(&mut self, ids: &[String]) -> Result<(), CliError> {
        for id in ids {
            let count = self.items.len() + self.kept.len();
            self.items.retain(|item| short_id(&item.digest) != *id);
            self.kept.retain(|digest| short_id(digest) != *id);
            if self.items.len() + self.kept.len() == count {
                return Err(CliError::usage(format!("the list has no item {id}; run the command without --skip")));
            }
        }
        Ok(())
    }

    pub fn describe(&self) -> String {
        if self.items.is_empty() {
            return "Nothing in use depends on it.\n".to_owned();
        }
        let mut text =
            "Only that key has signed the following, which will stay valid. If it was stolen, its thief may \
                        have made\nsome of it, and may have chosen the names and times. Leave that out with \
                        --skip ID.\n"
                .to_owned();
        for item in &self.items {
            text += &format!("  {}  {}\n", short_id(&item.digest), item.description);
        }
        if self.items.iter().any(|item| matches!(item.content, Content::DeviceList(_))) {
            text += "These device lists replace those on the gateways. After a restore, first block again the devices \
                     that you\nhave blocked since the backup.\n";
        }
        text
    }

    /// Returns the digests of the models and releases that stay valid after the old key is revoked.
    pub fn kept_manifests(&self) -> Vec<Sha256Digest> {
        let manifests = self.items.iter().filter(|item| matches!(item.content, Content::Manifest));
        manifests.map(|item| item.digest).chain(self.kept.iter().copied()).collect()
    }

    pub fn needs_new_signatures(&self) -> bool {
        self.items.iter().any(|item| !matches!(item.content, Content::Manifest))
    }

    /// Stores the documents and device lists with a signature of `key`. The lists start over in `epoch`, so that they
    /// also replace those that a thief has given to gateways.
    pub fn sign_again(&self, cloud: &CloudClient, key: &SecretKey, epoch: u64) -> Result<(), CliError> {
        for item in &self.items {
            let (operation, envelope) = match &item.content {
                Content::Document(envelope) => (Operation::StoreDocument, envelope.clone()),
                Content::DeviceList(list) => (Operation::StoreDeviceList, list.clone().next(epoch).to_envelope()),
                Content::Manifest => continue,
            };
            cloud.post_envelope::<IgnoredAny>(operation, &envelope.signed_by(key)).map_err(|error| {
                let id = short_id(&item.digest);
                let rest =
                    format!("{id} is not stored, and the old key is still valid; repeat the command, or --skip it");
                CliError { code: error.code, message: format!("{}\n{rest}", error.message) }
            })?;
        }
        Ok(())
    }
}

impl<'k> Check<'k> {
    fn new(trusted: &TrustBundle, role: Role, key: &'k PublicKey) -> Self {
        let mut old = trusted.clone();
        old.artifact_keys.clear();
        old.release_keys.clear();
        old.revoked.clear();
        old.kept_manifests.clear();
        let keys = if role == Role::Release { &mut old.release_keys } else { &mut old.artifact_keys };
        keys.push(key.clone());
        let mut others = trusted.clone();
        others.revoked.push(key.clone());
        Self { key, old: TrustStore::of_bundle(&old), others: TrustStore::of_bundle(&others) }
    }

    /// Leaves out an expired document, which no signature makes valid again.
    fn document(&self, envelope: Envelope, origin: &Origin, now: Timestamp) -> Option<Item> {
        if self.others.verify(envelope.clone(), PayloadKind::Config).is_ok() {
            return None;
        }
        let document = verify_document(envelope.clone(), &self.old, Some(now)).ok()?;
        let scope = LayerDocument::parse("document", &document.text).ok()?.scope;
        let read = check_alone(PushedDocument { name: "document", text: &document.text });
        let sets = read.map_or_else(|_| "unknown keys".to_owned(), |read| Vec::from_iter(read.sets).join(", "));
        let target = if scope.gateways.is_empty() { scope.layer.to_string() } else { scope.gateways.join(", ") };
        Some(Item {
            digest: document.sha256,
            description: format!("document {} for {target}, {}: sets {sets}", document.version, stored(origin)),
            content: Content::Document(envelope.with_only_signature_of(self.key)),
        })
    }

    fn device_list(&self, envelope: Envelope) -> Option<Item> {
        if self.others.verify(envelope.clone(), PayloadKind::DeviceList).is_ok() {
            return None;
        }
        let verified = self.old.verify(envelope, PayloadKind::DeviceList).ok()?;
        let list = DeviceList::of(&verified).ok()?;
        Some(Item {
            digest: Sha256Digest::of(verified.payload()),
            description: format!("device list {} of {}: {}", list.version, list.owner, device_names(&list)),
            content: Content::DeviceList(list),
        })
    }

    fn manifest(&self, envelope: &str, origin: &Origin) -> Option<Item> {
        if SignedManifest::verify(envelope.as_bytes(), &self.others).is_ok() {
            return None;
        }
        let signed = SignedManifest::verify(envelope.as_bytes(), &self.old).ok()?;
        let Manifest { name, version, size, blake3, metadata, .. } = signed.manifest();
        let about = |key: &str| metadata.get(key).map_or("?", String::as_str);
        let subject = match name.as_str() {
            release::NAME => format!("release {} (number {version})", about(release::VERSION_KEY)),
            release::FILES => {
                let release = about(release::VERSION_KEY);
                format!("program of {release} for {} with BLAKE3 {}", about("processor"), about("program"))
            }
            _ => format!("model {name} {version} of {size} bytes with BLAKE3 {blake3}"),
        };
        let description = format!("{subject}, {}", stored(origin));
        Some(Item { digest: signed.digest(), description, content: Content::Manifest })
    }
}

fn stored(Origin { by, at }: &Origin) -> String {
    // A line break could pass for another item.
    format!("stored by {} at {}", by.escape_debug(), at.escape_debug())
}

fn device_names(list: &DeviceList) -> String {
    let Ok(devices) = devices_file::parse("the list", &list.devices) else {
        return "its devices cannot be read".to_owned();
    };
    let name = |device: &Device| format!("{}{}", device.name, if device.disabled { " (disabled)" } else { "" });
    devices.iter().map(name).collect::<Vec<_>>().join(", ")
}
