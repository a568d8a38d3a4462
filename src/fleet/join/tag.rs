//! Tags batches, so that the cloud can tell which gateway wrote them. Pulsar does not record a message's role. `[pure]`

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use super::SharedSecret;

/// The property of a batch, not of its events, that holds the tag. It adds 32 bytes to the batch's metadata.
pub const TAG_PROPERTY: &str = "tg_tag";

/// Length of a tag before base64. A forger gets one guess per batch.
const TAG_BYTES: usize = 15;

const FORMAT_VERSION: u32 = 1;

/// What a tag covers: the payload of a Pulsar entry as sent, and the fields of `MessageMetadata` that say how to
/// unpack it. An absent field counts as 0.
#[derive(Clone, Copy, Debug)]
pub struct BatchContent<'a> {
    pub payload: &'a [u8],
    pub compression: i32,
    pub uncompressed_size: u32,
    pub num_messages_in_batch: i32,
}

impl SharedSecret {
    /// Returns the value of [`TAG_PROPERTY`]: a keyed BLAKE3 hash, in base64.
    pub fn tag(&self, batch: &BatchContent<'_>) -> String {
        let BatchContent { payload, compression, uncompressed_size, num_messages_in_batch } = *batch;
        let fields = [
            compression.to_be_bytes(),
            uncompressed_size.to_be_bytes(),
            num_messages_in_batch.to_be_bytes(),
            FORMAT_VERSION.to_be_bytes(),
        ];
        // The payload comes first, so that BLAKE3 hashes its chunks in parallel.
        let hash = blake3::Hasher::new_keyed(&self.0).update(payload).update(fields.as_flattened()).finalize();
        URL_SAFE_NO_PAD.encode(&hash.as_bytes()[..TAG_BYTES])
    }

    /// Returns whether `tag` was made for `batch` with this secret. The time taken reveals nothing about the right tag.
    pub fn verifies(&self, batch: &BatchContent<'_>, tag: &str) -> bool {
        blake3::hash(self.tag(batch).as_bytes()) == blake3::hash(tag.as_bytes())
    }
}
