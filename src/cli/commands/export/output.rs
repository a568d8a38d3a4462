//! Writes an export to its file, or to standard output. An earlier file stays until the new one is known to be good.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use crate::terminal::output::data_output;
use tidegate_common::sys::random;

/// A written export that is deleted unless it is kept.
#[must_use]
pub enum Draft {
    File {
        partial: PathBuf,
        out: PathBuf,
    },
    /// The bytes went to a terminal, a device or a pipe, and cannot be taken back.
    Streamed,
}

pub fn save(out: Option<&Path>, write: impl FnOnce(&mut dyn Write) -> io::Result<()>) -> io::Result<()> {
    write_draft(out, write)?.keep()
}

pub fn write_draft(out: Option<&Path>, write: impl FnOnce(&mut dyn Write) -> io::Result<()>) -> io::Result<Draft> {
    let Some(out) = out else {
        let mut out = data_output();
        write(&mut out)?;
        out.flush()?;
        return Ok(Draft::Streamed);
    };
    // A rename would replace a device or a pipe, such as /dev/stdout.
    if fs::metadata(out).is_ok_and(|found| !found.is_file()) {
        write(&mut File::create(out).map_err(|error| cannot_write(out, &error))?)?;
        return Ok(Draft::Streamed);
    }
    let partial = out.with_file_name(format!(".tidegate-{}.partial", random::hex16()));
    let mut file = File::create_new(&partial).map_err(|error| cannot_write(out, &error))?;
    let draft = Draft::File { partial, out: out.to_owned() };
    write(&mut file)?;
    Ok(draft)
}

impl Draft {
    pub fn keep(self) -> io::Result<()> {
        match &self {
            Self::File { partial, out } => fs::rename(partial, out).map_err(|error| cannot_write(out, &error)),
            Self::Streamed => Ok(()),
        }
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        if let Self::File { partial, .. } = self {
            // A draft that was kept no longer has this name.
            let _ = fs::remove_file(partial);
        }
    }
}

fn cannot_write(out: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("cannot write {}: {error}", out.display()))
}
