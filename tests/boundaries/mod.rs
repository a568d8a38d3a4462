//! Tests who can reach what: the boundaries that `docs/security.md` describes.

mod browsers;
mod documents;
mod limits;
mod lockout;
mod logs;
mod root;
mod strangers;
mod subjects;
pub mod table;
