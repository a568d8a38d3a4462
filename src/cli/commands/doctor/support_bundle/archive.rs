//! Builds a small `.tar.gz` in memory, with regular files in one directory.

use std::io;

use flate2::Compression;
use flate2::write::GzEncoder;

pub struct Archive {
    directory: String,
    modified_s: u64,
    out: tar::Builder<GzEncoder<Vec<u8>>>,
}

impl Archive {
    /// Creates an empty archive whose files are placed in `directory`.
    pub fn new(directory: &str, modified_s: u64) -> Self {
        let out = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::default()));
        Self { directory: directory.to_owned(), modified_s, out }
    }

    /// Adds a file that belongs to root and has mode 0600.
    pub fn add(&mut self, name: &str, content: &[u8]) -> io::Result<()> {
        let mut header = tar::Header::new_ustar();
        header.set_path(format!("{}/{name}", self.directory))?;
        header.set_entry_type(tar::EntryType::Regular);
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        header.set_size(content.len() as u64);
        header.set_mtime(self.modified_s);
        header.set_cksum();
        self.out.append(&header, content)
    }

    /// Ends the archive and returns the compressed bytes.
    pub fn finish(self) -> io::Result<Vec<u8>> {
        self.out.into_inner()?.finish()
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    /// Block size of the tar format.
    const BLOCK: usize = 512;

    #[test]
    fn support_archive_is_readable_by_tar() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.tar.gz");
        let mut archive = Archive::new("top", 1_795_413_600);
        archive.add("one", b"text").unwrap();
        archive.add("two", &[b'x'; BLOCK]).unwrap();
        archive.add("three", b"").unwrap();
        assert!(archive.add(&"n".repeat(101), b"").is_err());
        std::fs::write(&path, archive.finish().unwrap()).unwrap();
        let tar = |arguments: &[&str]| {
            let out = Command::new("tar").args(arguments).arg(&path).output().unwrap();
            assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
            String::from_utf8(out.stdout).unwrap()
        };
        assert_eq!(tar(&["tzf"]), "top/one\ntop/two\ntop/three\n");
        assert_eq!(tar(&["xzOf"]), format!("text{}", "x".repeat(BLOCK)));
        assert!(tar(&["tvzf"]).lines().all(|line| line.starts_with("-rw------- ")));
    }
}
