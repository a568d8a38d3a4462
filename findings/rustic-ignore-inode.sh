#!/usr/bin/env bash
# rustic_core compares inode numbers only if it is told to ignore them, and so can keep the old content of a replaced file.
#
# Software: rustic_core 0.13.0 from crates.io. restic 0.14.0 gets the same files.
#
# Behavior: A file is replaced by another one with the same size and mtime. With `ignore_ctime`, only the inode number tells them apart.
# rustic_core then skips the file, and the new snapshot has the old content. With `ignore_inode` as well, it reads the file again.
#
# Expected: The opposite, as in restic. The crate's documentation says that `ignore_inode` ignores changes of the inode number.
#
# For gateways: Files from a reproducible build or an image all have one mtime, and a changed setting often keeps the size. Leave
# `ignore_ctime` off for them. Tidegate tells the crate itself which files have changed.
#
# Output on 2027-01-01:
# > rustic_core, ignore_inode=false: old
# > rustic_core, ignore_inode=true: new
# > restic, ignore_inode=false: new
# > restic, ignore_inode=true: old
#
# usage: findings/rustic-ignore-inode.sh    (needs cargo and restic; exits with 1 if the behavior has changed)
set -euo pipefail
expected=$(sed -n 's/^# > //p' "$0")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
mkdir src
cat >Cargo.toml <<'TOML'
[package]
name = "finding"
edition = "2024"

[dependencies]
bytes = "1"
rustic_core = "=0.13.0"
TOML
cat >replace.sh <<'SHELL'
echo "$1" >next
touch -d 2020-01-01 next
mv next file
SHELL
cat >src/main.rs <<'RUST'
use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use rustic_core::*;

#[derive(Default)]
struct Memory(Mutex<HashMap<Id, (FileType, Bytes)>>);

impl ReadBackend for Memory {
    fn location(&self) -> String {
        String::new()
    }
    fn list_with_size(&self, kind: FileType) -> RusticResult<Vec<(Id, u32)>> {
        let files = self.0.lock().unwrap();
        Ok(files.iter().filter(|(_, file)| file.0 == kind).map(|(id, file)| (*id, file.1.len() as u32)).collect())
    }
    fn read_full(&self, _: FileType, id: &Id) -> RusticResult<Bytes> {
        Ok(self.0.lock().unwrap()[id].1.clone())
    }
    fn read_partial(&self, kind: FileType, id: &Id, _: bool, offset: u32, length: u32) -> RusticResult<Bytes> {
        Ok(self.read_full(kind, id)?.slice(offset as usize..(offset + length) as usize))
    }
    fn warmup_path(&self, _: FileType, _: &Id) -> String {
        String::new()
    }
}

impl WriteBackend for Memory {
    fn write_bytes(&self, kind: FileType, id: &Id, _: bool, content: BytesList) -> RusticResult<()> {
        self.0.lock().unwrap().insert(*id, (kind, content.slice().concat().into()));
        Ok(())
    }
    fn remove(&self, _: FileType, id: &Id, _: bool) -> RusticResult<()> {
        self.0.lock().unwrap().remove(id);
        Ok(())
    }
}

fn main() -> RusticResult<()> {
    for ignore_inode in [false, true] {
        let backends = RepositoryBackends::new(Arc::new(Memory::default()), None);
        let mut repository = Repository::new(&RepositoryOptions::default().no_cache(true), &backends)?
            .init(&Credentials::Masterkey(Default::default()), &Default::default(), &Default::default())?
            .to_indexed()?;
        let parent = ParentOptions::default().ignore_ctime(true).ignore_inode(ignore_inode);
        let options = BackupOptions::default().parent_opts(parent);
        for content in ["old", "new"] {
            std::process::Command::new("sh").args(["replace.sh", content]).status().unwrap();
            repository.backup(&options, &PathList::from_string("file")?, Default::default())?;
            repository = repository.to_indexed()?;
        }
        print!("rustic_core, ignore_inode={ignore_inode}: ");
        repository.dump(&repository.node_from_snapshot_path("latest:file", |_| true)?, &mut std::io::stdout())?;
    }
    Ok(())
}
RUST

seen=$(
  cargo run --quiet
  for ignore_inode in false true; do
    export RESTIC_REPOSITORY=restic-$ignore_inode RESTIC_PASSWORD=example RESTIC_CACHE_DIR=$work/cache
    restic --quiet init
    for content in old new; do
      sh replace.sh $content
      restic --quiet backup --ignore-ctime --ignore-inode=$ignore_inode file
    done
    echo "restic, ignore_inode=$ignore_inode: $(restic --quiet dump latest /file)"
  done
)
echo "$seen"
[ "$seen" = "$expected" ] || { echo "the behavior has changed; before, the output was:"$'\n'"$expected" >&2; exit 1; }
