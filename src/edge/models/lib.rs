//! Downloads models in pieces, verifies them, and activates them atomically on the gateway.
//!
//! ```text
//! publisher              cloud                                            gateway
//! file ─ manifest ─► chunks ─► delta ─► pack ══ topic per version ══► pack ─► plan ─► store ─► current/model
//!        signed      split by  new       header: manifest, index      missing chunks   complete and verified,
//!                    content   chunks    then pieces                  only             or the previous version
//! ```
//!
//! The publisher signs a `manifest` with the hash of the whole file. The file is split by content into `chunks`, each
//! identified by its hash. The `index` lists the chunks in file order and names the pack that carries each one. A
//! `pack` contains the chunks that no retained earlier version has (`delta`), in pieces that are fetched and verified
//! one at a time. [`plan`] determines which pieces a gateway lacks, and [`store`] assembles, verifies and activates the
//! version on disk.
//!
//! Only the manifest is signed. A forged index or piece wastes bandwidth but is detected: each chunk is checked against
//! its hash, and the whole file against the manifest.

pub mod desired;
pub mod fetch;
pub mod plan;
pub mod scheduler;
pub mod store;

#[cfg(test)]
mod tests;
