//! Makes one sector of a file unreadable for a process, with the preload library in `bad_sector.c`.

use std::cell::Cell;
use std::fs::File;
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::path::Path;
use std::process::Command;

use tempfile::TempDir;

use tidegate_common::sys::files;

const SECTOR_BYTES: u64 = 512;

/// A fault of the disk, for the processes that have its [`Self::env`].
pub struct BadSector {
    dir: TempDir,
    /// Stays open, so that no new file gets its inode.
    file: Cell<Option<File>>,
}

impl BadSector {
    /// Builds the library. No sector is bad yet.
    pub fn build() -> Self {
        // The usual temporary directory may forbid programs.
        let dir = tempfile::tempdir_in(super::scratch_dir()).unwrap();
        let mut compiler = Command::new("cc");
        compiler
            .args(["-shared", "-fPIC", &super::support_file("bad_sector.c"), "-o"])
            .arg(dir.path().join("library.so"));
        assert!(compiler.status().expect("a C compiler").success());
        Self { dir, file: Cell::new(None) }
    }

    /// Returns the variables for [`super::process::Tidegate::env`].
    pub fn env(&self) -> [(&'static str, &'static str); 2] {
        let path = |name| &*self.dir.path().join(name).display().to_string().leak();
        [("LD_PRELOAD", path("library.so")), ("BAD_SECTOR_FILE", path("sector"))]
    }

    /// Makes the sector with the byte at `offset` unreadable. It moves with the file, and heals when it is rewritten.
    pub fn set(&self, path: &Path, offset: u64) {
        self.clear();
        let file = File::open(path).unwrap();
        let metadata = file.metadata().unwrap();
        let text = format!("{} {} {}", metadata.dev(), metadata.ino(), offset - offset % SECTOR_BYTES);
        symlink(text, self.dir.path().join("sector")).unwrap();
        self.file.set(Some(file));
    }

    pub fn clear(&self) {
        files::remove_if_exists(&self.dir.path().join("sector")).unwrap();
        self.file.set(None);
    }
}
