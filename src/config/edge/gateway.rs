//! The `[gateway]` section: the gateway's name and data directory.

use std::path::PathBuf;

use crate::syntax::env::Env;
use crate::syntax::names::{GATEWAY_ID, is_common_host_name};
use crate::syntax::reader::{ConfigReader, KeyPath};
use crate::syntax::table::{key, section};
use crate::syntax::value_types::{FilePath, Optional, TokenFile};

/// Gateway name used if neither `gateway.id` nor a host name is available.
const GATEWAY_NAME_FALLBACK: &str = "edge";

section! {
    /// `[gateway]`: the gateway's name and data directory.
    "gateway" => Gateway {
        /// ID of the gateway, unique within the tenant: 1 to 64 letters, digits, `-` or `_`. Set it before the
        /// first event is delivered and do not change it. Events that are still buffered at a change keep the old
        /// name. A gateway that has joined keeps the ID that the server knows.
        id: String = GATEWAY_NAME_FALLBACK.into(),
            key(GATEWAY_ID).default_note("the host name up to its first dot").example("\"press-7\"");
        /// Directory for all persistent data, such as the outbox, MQTT sessions, commands and models.
        data_dir: PathBuf = "./tidegate-data".into(), key(FilePath);
        /// File with a join token. The gateway joins by itself, and then deletes the file if it may. A file named
        /// `join-token` in `data_dir` needs no key. See docs/reference/joining.md.
        join_token_file: Option<PathBuf> = None, key(Optional(TokenFile)).example("\"/boot/firmware/tidegate-token\"");
        /// ID of this machine, by which the server tells the clones of a disk apart. Set it where none is found, as in
        /// containers, and never in an image that is copied.
        hardware_id: Option<String> = None,
            key(Optional(GATEWAY_ID)).default_note("a hash of the board's serial number or MAC address")
                .example("\"rack-3\"");
    }
}

/// Takes the host name if `gateway.id` is not set, and warns if that name is unlikely to be unique.
pub(super) fn default_to_host_name(gateway: &mut Gateway, reader: &mut ConfigReader<'_>, env: &Env) {
    let key = KeyPath::of::<Gateway>("id");
    if reader.is_set(key) {
        return;
    }
    match env.gateway_name() {
        Some(id) => gateway.id = id,
        None => reader.warn(key, format!("is not set and this host has no name; {:?} is used", gateway.id)),
    }
    if is_common_host_name(&gateway.id) {
        let text = format!("is not set, and many hosts are called {:?}; write a name unique in the tenant", gateway.id);
        reader.warn(key, text);
    }
}
