//! Reads a client's frames. Entries stay in the buffer that they were read into until they are written to disk.

use std::io;
use std::sync::Arc;

use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};

use crate::frame::{self, Request};

/// Size of a read buffer, in bytes. It grows while the client keeps it full.
const READ_BYTES_MIN: usize = 2 << 10;
const READ_BYTES_MAX: usize = 256 << 10;

pub struct Input<'b> {
    buffer: BytesMut,
    read_bytes: usize,
    /// The broker's memory for frames above [`READ_BYTES_MAX`].
    memory: &'b Semaphore,
    /// The share of `memory` for the client's role. Before the role is known, frames are too small to need it.
    pub share: Option<Arc<Semaphore>>,
    reserved: Option<(OwnedSemaphorePermit, SemaphorePermit<'b>)>,
}

impl<'b> Input<'b> {
    pub fn new(memory: &'b Semaphore) -> Self {
        Self { buffer: BytesMut::new(), read_bytes: READ_BYTES_MIN, memory, share: None, reserved: None }
    }

    /// Returns the next frame if it has arrived. The error of a frame above `bytes_max` is `FileTooLarge`.
    pub fn next(&mut self, bytes_max: usize) -> io::Result<Option<Request>> {
        match frame::size(&self.buffer) {
            Some(size) if size > bytes_max => {
                let reason = format!("a frame has {size} bytes, the limit is {bytes_max}");
                Err(io::Error::new(io::ErrorKind::FileTooLarge, reason))
            }
            Some(size) if size <= self.buffer.len() => {
                let request = Request::parse(self.buffer.split_to(size).freeze());
                if self.reserved.take().is_some() {
                    // Let go of the large allocation.
                    self.buffer = BytesMut::from(&self.buffer[..]);
                }
                request.map(Some).map_err(io::Error::other)
            }
            _ => Ok(None),
        }
    }

    /// Reads more bytes, after [`Self::next`] has returned `None`. Cancel-safe.
    pub async fn read(&mut self, stream: &mut (impl AsyncRead + Unpin)) -> io::Result<()> {
        let size = frame::size(&self.buffer).unwrap_or(0);
        if size > READ_BYTES_MAX
            && self.reserved.is_none()
            && let Some(share) = &self.share
        {
            let of_role = share.clone().acquire_many_owned(size as u32).await.ok(); // `next` has checked the size
            self.reserved = of_role.zip(self.memory.acquire_many(size as u32).await.ok());
        }
        let missing = size.saturating_sub(self.buffer.len());
        if self.buffer.capacity() - self.buffer.len() < missing.max(1) {
            let mut larger = BytesMut::with_capacity(self.buffer.len() + missing + self.read_bytes);
            larger.extend_from_slice(&self.buffer);
            self.buffer = larger;
        }
        let read = stream.read_buf(&mut self.buffer).await?;
        self.read_bytes = (2 * read).max(self.read_bytes / 2).clamp(READ_BYTES_MIN, READ_BYTES_MAX);
        if read == 0 { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(()) }
    }
}
