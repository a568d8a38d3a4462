//! Uploads a version of a model, or a file of a release.

use std::io::{self, Cursor, Read};
use std::rc::Rc;

use super::cloud::CloudClient;
use crate::terminal::error::CliError;
use crate::terminal::progress::ProgressGuard;
use tidegate_api::models::{ModelView, VersionView};
use tidegate_api::routes::Operation;
use tidegate_fleet::manifest::Manifest;

/// Fetches a model's catalog entry, or `None` if it has never been published.
pub fn catalog_entry(cloud: &CloudClient, name: &str) -> Result<Option<ModelView>, CliError> {
    cloud.find(Operation::GetModel.at(&[name]))
}

/// Publishes the content from `open`. `envelope` is `manifest` with its signature, in one line.
pub fn version<R: Read + 'static>(
    cloud: &CloudClient,
    manifest: &Manifest,
    envelope: &str,
    open: impl Fn() -> Result<R, CliError>,
) -> Result<VersionView, CliError> {
    let progress = Rc::new(ProgressGuard::start("connecting to the server"));
    cloud.upload(Operation::PublishModel.at(&[manifest.name.as_str()]), || {
        let line = Cursor::new(format!("{envelope}\n").into_bytes());
        let size = line.get_ref().len() as u64 + manifest.size;
        Ok((ProgressReader { inner: line.chain(open()?), read: 0, total: size, progress: progress.clone() }, size))
    })
}

/// A reader that says how much of an upload has been sent.
struct ProgressReader<R> {
    inner: R,
    read: u64,
    total: u64,
    progress: Rc<ProgressGuard>,
}

impl<R: Read> Read for ProgressReader<R> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        let read = self.inner.read(to)?;
        self.read += read as u64;
        let megabytes = |bytes: u64| bytes as f64 / 1e6;
        let is_all = self.read == self.total;
        let then = if is_all { "; the server is verifying the file and publishing its new chunks" } else { "" };
        self.progress.set(format!("sent {:.1} of {:.1} MB{then}", megabytes(self.read), megabytes(self.total)));
        Ok(read)
    }
}
