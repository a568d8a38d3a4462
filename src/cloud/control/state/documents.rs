//! Indexes the signed documents and the newest device lists from the documents topic. `[pure]`

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use super::parts::record_id;
use tidegate_common::event::Timestamp;
use tidegate_config::layers::{LayerDocument, Scope};
use tidegate_config::overlay::{Header, PushedDocument, check_alone};
use tidegate_fleet::artifact::device_list::ListOwner;
use tidegate_fleet::artifact::model::COUNTED_VERSION_MAX;
use tidegate_fleet::artifact::{
    DeviceList, Envelope, Fingerprint, KeyId, PayloadKind, Rejection, Sha256Digest, TrustBundle, TrustStore,
    VerifiedPayload,
};
use tidegate_fleet::assignment_number::AssignmentNumber;
use tidegate_fleet::parts::{RecordId, Stamp};
use tidegate_topics::EntryId;

/// Maximum number of signed configuration documents cached in memory. Older ones are fetched from Pulsar on demand.
pub const CACHED_MAX: usize = 100;

/// Maximum total size of the signed configuration documents cached in memory, in bytes. The newest is always cached,
/// whatever its size.
pub const CACHED_BYTES_MAX: usize = 64 << 20;

/// Maximum number of configuration documents in the index (about 300 bytes each), enough for one change per hour for a
/// year. Beyond it, the oldest unused documents are dropped.
pub const KNOWN_MAX: usize = 10_000;

/// Metadata of a stored configuration document.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DocumentInfo {
    /// SHA-256 of the document's text.
    pub sha256: Sha256Digest,
    /// The version from the `[document]` section.
    pub version: u64,
    pub scope: Scope,
    /// Time after which gateways reject the document.
    pub expires: Option<Timestamp>,
    /// Size of the text, in bytes.
    pub bytes: usize,
    /// The key whose signature was verified when the document was read.
    pub signer: KeyId,
    /// IDs of all keys that the document claims to be signed with. Only the signature of `signer` has been verified.
    pub keys: Vec<KeyId>,
    /// Name of the operator who uploaded the document.
    pub by: String,
    /// Upload time, in Unix milliseconds.
    pub at_ms: u64,
    /// The configuration keys that the document sets.
    pub sets: Vec<String>,
    pub position: EntryId,
}

/// Where the full content of a signed configuration document can be found: in memory or in Pulsar.
#[derive(Clone, Debug)]
pub enum EnvelopeLocation {
    Cached(Arc<Envelope>),
    /// The document is not cached and must be read from this position in the Pulsar topic.
    InTopic(EntryId),
}

/// Index of the signed configuration documents and device lists published to a Pulsar topic. Every process that has
/// read to the same position has the same state.
#[derive(Default)]
pub struct Documents {
    trust: TrustStore,
    /// The revoked keys, trusted only for reading the topic. Their documents thus stay in the index after a restart,
    /// and can be signed again. Uploads and gateways reject them.
    revoked: TrustStore,
    known: BTreeMap<Sha256Digest, DocumentInfo>,
    /// The digests in `known`, oldest first.
    order: VecDeque<Sha256Digest>,
    cached: VecDeque<(Sha256Digest, Arc<Envelope>)>,
    cached_bytes: usize,
    device_lists: BTreeMap<ListOwner, StoredList>,
}

/// The newest device list of one owner.
pub struct StoredList {
    number: AssignmentNumber,
    pub stamp: Stamp,
    pub envelope: Envelope,
    pub signer: KeyId,
    /// See [`DeviceList::senders`].
    pub senders: Arc<[String]>,
}

#[derive(Debug, PartialEq, Eq)]
pub enum DocumentUpdate {
    DeviceList(RecordId),
    Document(Sha256Digest),
    /// A known document was stored again. Its new signatures replace the old ones.
    NewSignatures(Sha256Digest),
}

#[derive(Clone, Debug)]
pub struct UploadInfo {
    pub position: EntryId,
    /// Name of the operator who uploaded the message.
    pub by: String,
    /// Upload time, in Unix milliseconds.
    pub at_ms: u64,
}

impl Documents {
    /// Creates an empty index that accepts documents signed by the keys in `trust`.
    pub fn new(trust: TrustStore) -> Self {
        Self { trust, ..Self::default() }
    }

    /// Trusts the keys of `bundle` from now on.
    pub fn set_bundle(&mut self, bundle: &TrustBundle) {
        self.trust = TrustStore::of_bundle(bundle);
        self.revoked = TrustStore::of_artifact_keys(bundle.revoked.clone());
    }

    /// Verifies a signed configuration document or device list from the topic, and adds it to the index.
    pub fn apply(&mut self, bytes: &[u8], origin: UploadInfo) -> Result<DocumentUpdate, Rejection> {
        let envelope = Envelope::decode(bytes)
            .map_err(|e| Rejection::Malformed { what: PayloadKind::Config, why: e.to_string() })?;
        if envelope.kind() == Some(PayloadKind::DeviceList) {
            let verified = self.verify_stored(&envelope, PayloadKind::DeviceList)?;
            let list = self.check_newer(DeviceList::of(&verified)?, &envelope)?;
            let record = record_id(verified.payload());
            let digest = Some(Fingerprint::of(envelope.encode().trim().as_bytes()));
            let stamp = Stamp { epoch: list.epoch, digest, records: vec![record] };
            let senders = list.senders().into();
            let stored = StoredList { number: list.number(), stamp, envelope, signer: verified.signer(), senders };
            self.device_lists.insert(list.owner, stored);
            return Ok(DocumentUpdate::DeviceList(record));
        }
        self.apply_document(envelope, origin)
    }

    fn apply_document(&mut self, envelope: Envelope, origin: UploadInfo) -> Result<DocumentUpdate, Rejection> {
        let verified = self.verify_stored(&envelope, PayloadKind::Config)?;
        let unreadable = |why: String| Rejection::Document { why };
        let text = std::str::from_utf8(verified.payload())
            .map_err(|_| unreadable("the text is not valid UTF-8".to_owned()))?;
        let document = LayerDocument::parse("document", text).map_err(|e| unreadable(e.to_string()))?;
        let LayerDocument { header: Header { version, expires, .. }, scope, .. } = document;
        let version = version.ok_or_else(|| unreadable("[document] version is missing".to_owned()))?;
        let sha256 = Sha256Digest::of(verified.payload());
        // A newer Tidegate may have stored a document that this version cannot parse. Keep it: gateways validate it
        // themselves.
        let checked = check_alone(PushedDocument { name: "document", text });
        let sets: Vec<String> = checked.map(|read| read.sets.into_iter().collect()).unwrap_or_default();
        let signer = verified.signer();
        let claimed_ids = envelope.signatures().iter().filter_map(|signature| signature.key_id.as_deref());
        let keys = claimed_ids.filter_map(|id| KeyId::parse(id).ok()).chain([signer]).collect();
        let bytes = text.len();
        let UploadInfo { position, by, at_ms } = origin;
        let info = DocumentInfo { sha256, version, scope, expires, bytes, signer, keys, by, at_ms, sets, position };
        let was_known = self.known.insert(sha256, info).is_some();
        self.cache(sha256, envelope);
        if was_known {
            return Ok(DocumentUpdate::NewSignatures(sha256));
        }
        self.order.push_back(sha256);
        Ok(DocumentUpdate::Document(sha256))
    }

    /// Verifies a device list, and that it is newer than the stored one. Of two concurrent changes, the first wins.
    pub fn check_device_list(&self, envelope: &Envelope) -> Result<DeviceList, Rejection> {
        self.check_newer(DeviceList::verify(envelope.clone(), &self.trust)?, envelope)
    }

    /// Verifies a message from the topic. Unlike an upload, it may be signed by a revoked key.
    fn verify_stored(&self, envelope: &Envelope, kind: PayloadKind) -> Result<VerifiedPayload, Rejection> {
        let current = self.trust.verify(envelope.clone(), kind);
        current.or_else(|rejection| self.revoked.verify(envelope.clone(), kind).map_err(|_| rejection))
    }

    /// Checks that `list` is newer than the stored one, or the same. Any list may replace one whose signer is revoked.
    fn check_newer(&self, list: DeviceList, envelope: &Envelope) -> Result<DeviceList, Rejection> {
        let version = list.number();
        match self.device_lists.get(&list.owner).filter(|stored| !self.trust.is_revoked(stored.signer)) {
            Some(stored) if stored.number >= version && stored.envelope != *envelope => {
                Err(Rejection::DeviceListOlder { version, accepted: stored.number })
            }
            _ => Ok(list),
        }
    }

    pub fn device_list(&self, owner: &ListOwner) -> Option<&StoredList> {
        self.device_lists.get(owner)
    }

    pub fn device_lists(&self) -> impl Iterator<Item = (&ListOwner, &StoredList)> {
        self.device_lists.iter()
    }

    /// Returns whether the index holds more than [`KNOWN_MAX`] documents.
    pub fn is_over_limit(&self) -> bool {
        self.order.len() > KNOWN_MAX
    }

    /// Drops the oldest unused documents, down to 90% of the limit so that this runs rarely.
    pub fn forget_oldest(&mut self, is_in_use: impl Fn(Sha256Digest) -> bool) {
        let mut surplus = self.order.len().saturating_sub(KNOWN_MAX - KNOWN_MAX / 10);
        let known = &mut self.known;
        self.order.retain(|sha256| {
            if surplus == 0 || is_in_use(*sha256) {
                return true;
            }
            surplus -= 1;
            known.remove(sha256);
            false
        });
    }

    /// Adds a signed document to the in-memory cache, evicting the oldest ones to stay within the size limits.
    pub fn cache(&mut self, sha256: Sha256Digest, envelope: Envelope) {
        let size = |envelope: &Envelope| envelope.unverified_payload().len();
        if let Some(i) = self.cached.iter().position(|(digest, _)| *digest == sha256)
            && let Some((_, before)) = self.cached.remove(i)
        {
            self.cached_bytes -= size(&before);
        }
        self.cached_bytes += size(&envelope);
        self.cached.push_back((sha256, Arc::new(envelope)));
        while self.cached.len() > CACHED_MAX || (self.cached_bytes > CACHED_BYTES_MAX && self.cached.len() > 1) {
            let Some((_, oldest)) = self.cached.pop_front() else { break };
            self.cached_bytes -= size(&oldest);
        }
    }

    pub fn find(&self, sha256: Sha256Digest) -> Option<EnvelopeLocation> {
        if let Some((_, envelope)) = self.cached.iter().find(|(digest, _)| *digest == sha256) {
            return Some(EnvelopeLocation::Cached(envelope.clone()));
        }
        self.known.get(&sha256).map(|known| EnvelopeLocation::InTopic(known.position))
    }

    pub fn get(&self, sha256: Sha256Digest) -> Option<&DocumentInfo> {
        self.known.get(&sha256)
    }

    pub fn newest_first(&self) -> impl Iterator<Item = &DocumentInfo> {
        self.order.iter().rev().filter_map(|sha256| self.known.get(sha256))
    }

    /// Returns the highest document version, or 0 if there are no documents.
    ///
    /// Very high versions of a revoked key are ignored. Otherwise a thief could leave no higher version to use.
    pub fn version_max(&self) -> u64 {
        let counts =
            |known: &&DocumentInfo| known.version <= COUNTED_VERSION_MAX || !self.trust.is_revoked(known.signer);
        self.known.values().filter(counts).map(|known| known.version).max().unwrap_or(0)
    }

    pub fn trust(&self) -> &TrustStore {
        &self.trust
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use tidegate_config::edge::Downlink;
    use tidegate_fleet::artifact::SecretKey;

    fn key(n: u8) -> SecretKey {
        SecretKey::from_seed(&[n; 32]).unwrap()
    }

    fn trusting(artifact: u8, root: u8) -> Documents {
        let downlink = Downlink {
            artifact_keys: vec![key(artifact).public().to_string()],
            root_keys: vec![key(root).public().to_string()],
            ..Downlink::default()
        };
        Documents::new(TrustStore::new(&downlink).unwrap())
    }

    fn signed(text: &str, by: u8) -> String {
        Envelope::new(PayloadKind::Config, text.as_bytes().to_vec()).signed_by(&key(by)).encode()
    }

    fn at(entry: u64) -> UploadInfo {
        UploadInfo { position: EntryId { ledger: 1, entry }, by: "anna".into(), at_ms: entry }
    }

    #[test]
    fn document_store_accepts_only_documents_signed_by_trusted_keys() {
        let mut documents = trusting(1, 9);
        let text = "[log]\nlevel = \"warn\"\n[document]\nversion = 3\n";
        let sha256 = Sha256Digest::of(text.as_bytes());
        assert_eq!(documents.apply(signed(text, 1).as_bytes(), at(0)), Ok(DocumentUpdate::Document(sha256)));
        let known = documents.get(sha256).unwrap();
        assert_eq!(
            (known.version, known.signer, known.sets.as_slice()),
            (3, key(1).public().id(), &["log.level".to_owned()][..])
        );
        assert_matches!(documents.find(sha256), Some(EnvelopeLocation::Cached(_)));
        let foreign = documents.apply(signed("[document]\nversion = 4\n", 2).as_bytes(), at(1));
        assert_matches!(foreign, Err(Rejection::UnknownKey { .. }));
        assert_matches!(documents.apply(signed("[log]\n", 1).as_bytes(), at(2)), Err(Rejection::Document { .. }));
        assert!(documents.apply(b"{}", at(3)).is_err());
        assert_eq!((documents.newest_first().count(), documents.version_max()), (1, 3));
    }

    #[test]
    fn document_of_a_revoked_key_stays_in_the_index() {
        let mut documents = trusting(1, 9);
        let artifact_keys = vec![key(2).public().clone()];
        let revoked = vec![key(1).public().clone()];
        documents.set_bundle(&TrustBundle { artifact_keys, revoked, ..TrustBundle::example() });
        let text = "[document]\nversion = 1\n";
        assert!(documents.apply(signed(text, 1).as_bytes(), at(0)).is_ok());
        assert!(documents.trust().is_revoked(key(1).public().id()));
        assert!(documents.apply(signed(text, 2).as_bytes(), at(1)).is_ok());
        assert_matches!(documents.apply(signed(text, 7).as_bytes(), at(2)), Err(Rejection::UnknownKey { .. }));
    }

    #[test]
    fn versions_signed_by_a_revoked_key_block_no_later_version() {
        const LAST: u64 = (1 << 53) - 1;
        let mut documents = trusting(1, 9);
        let empty = DeviceList::empty(ListOwner::Group("a".into()));
        let stolen = DeviceList { epoch: LAST, version: LAST, ..empty.clone() }.to_envelope().signed_by(&key(1));
        assert_eq!(documents.check_device_list(&stolen).unwrap_err().code(), "epoch-unknown");
        documents.apply(stolen.encode().as_bytes(), at(0)).unwrap();
        documents.apply(signed("[document]\nversion = 4\n", 1).as_bytes(), at(1)).unwrap();
        documents.apply(signed(&format!("[document]\nversion = {LAST}\n"), 1).as_bytes(), at(2)).unwrap();
        documents.set_bundle(&TrustBundle { revoked: vec![key(1).public().clone()], ..TrustBundle::example() });
        let honest = empty.next(0).to_envelope().signed_by(&key(2));
        assert_matches!(documents.apply(honest.encode().as_bytes(), at(3)), Ok(DocumentUpdate::DeviceList(_)));
        assert_eq!(documents.version_max(), 4);
    }

    #[test]
    fn document_evicted_from_full_cache_can_still_be_located_in_pulsar() {
        let mut documents = trusting(1, 9);
        let text = |n: usize| format!("[document]\nversion = {n}\n");
        for n in 1..=CACHED_MAX + 5 {
            documents.apply(signed(&text(n), 1).as_bytes(), at(n as u64)).unwrap();
        }
        let oldest = Sha256Digest::of(text(1).as_bytes());
        assert_matches!(documents.find(oldest), Some(EnvelopeLocation::InTopic(EntryId { ledger: 1, entry: 1 })));
        assert_eq!(documents.cached.len(), CACHED_MAX);
        let again = Envelope::decode(signed(&text(1), 1).as_bytes()).unwrap();
        documents.cache(oldest, again);
        assert_matches!(documents.find(oldest), Some(EnvelopeLocation::Cached(_)));
        assert_eq!(
            documents.cached_bytes,
            documents.cached.iter().map(|(_, e)| e.unverified_payload().len()).sum::<usize>()
        );
        assert!(documents.find(Sha256Digest::of(b"x")).is_none());
    }

    #[test]
    fn document_store_never_evicts_documents_in_use() {
        let scope = LayerDocument::parse("", "").unwrap().scope;
        let signer = key(1).public().id();
        let mut documents = trusting(1, 2);
        let known = |n: usize| DocumentInfo {
            scope: scope.clone(),
            sha256: Sha256Digest::of(&n.to_le_bytes()),
            version: n as u64,
            expires: None,
            bytes: 0,
            signer,
            keys: Vec::new(),
            by: String::new(),
            at_ms: 0,
            sets: Vec::new(),
            position: EntryId { ledger: 1, entry: n as u64 },
        };
        for n in 0..=KNOWN_MAX {
            documents.order.push_back(known(n).sha256);
            documents.known.insert(known(n).sha256, known(n));
        }
        assert!(documents.is_over_limit());
        let used = known(0).sha256;
        documents.forget_oldest(|sha256| sha256 == used);
        assert_eq!(documents.newest_first().count(), KNOWN_MAX - KNOWN_MAX / 10);
        assert!(documents.get(used).is_some() && documents.get(known(1).sha256).is_none());
        assert!(documents.get(known(KNOWN_MAX).sha256).is_some() && !documents.is_over_limit());
        documents.forget_oldest(|_| true);
        assert_eq!(documents.known.len(), documents.order.len());
    }
}
