//! Builds a small `.tar.gz` in memory, in ustar format (POSIX.1-1988), with regular files in one directory.

use std::io::{self, Write as _};

use flate2::Compression;
use flate2::write::GzEncoder;

/// Block size of the tar format. Headers and file contents are padded to it.
const BLOCK: usize = 512;

pub struct Archive {
    directory: String,
    modified_s: u64,
    out: GzEncoder<Vec<u8>>,
}

impl Archive {
    /// Creates an empty archive whose files are placed in `directory`.
    pub fn new(directory: &str, modified_s: u64) -> Self {
        Self { directory: directory.to_owned(), modified_s, out: GzEncoder::new(Vec::new(), Compression::default()) }
    }

    /// Adds a file with mode 0600.
    pub fn add(&mut self, name: &str, content: &[u8]) -> io::Result<()> {
        self.out.write_all(&self.header(name, content.len())?)?;
        self.out.write_all(content)?;
        self.out.write_all(&[0; BLOCK][..content.len().next_multiple_of(BLOCK) - content.len()])
    }

    /// Writes the end-of-archive marker and returns the compressed bytes.
    pub fn finish(mut self) -> io::Result<Vec<u8>> {
        self.out.write_all(&[0; 2 * BLOCK])?;
        self.out.finish()
    }

    fn header(&self, name: &str, size: usize) -> io::Result<[u8; BLOCK]> {
        let mut header = [0; BLOCK];
        let name = format!("{}/{name}", self.directory);
        let mut put = |at: usize, width: usize, text: &str| match header.get_mut(at..at + text.len()) {
            Some(place) if text.len() <= width => {
                place.copy_from_slice(text.as_bytes());
                Ok(())
            }
            _ => Err(io::Error::other(format!("{text:?} is too long for a tar header field"))),
        };
        put(0, 100, &name)?;
        put(100, 8, "0000600")?;
        put(108, 8, "0000000")?; // user and group ID: root
        put(116, 8, "0000000")?;
        put(124, 12, &format!("{size:011o}"))?;
        put(136, 12, &format!("{:011o}", self.modified_s))?;
        put(148, 8, "        ")?; // the checksum field counts as spaces while summing
        put(156, 1, "0")?; // type flag: regular file
        put(257, 8, "ustar\x0000")?;
        let sum: u32 = header.iter().map(|byte| u32::from(*byte)).sum();
        header[148..156].copy_from_slice(format!("{sum:06o}\0 ").as_bytes());
        Ok(header)
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn support_archive_is_readable_by_tar() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.tar.gz");
        let mut archive = Archive::new("top", 1_795_413_600);
        archive.add("one", b"text").unwrap();
        archive.add("two", &[b'x'; BLOCK]).unwrap();
        archive.add("three", b"").unwrap();
        assert!(archive.add(&"n".repeat(100), b"").is_err());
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
