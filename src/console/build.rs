//! Compresses the pages' files with gzip into `OUT_DIR`, from where `lib.rs` embeds them.

use std::io::{self, Write as _};
use std::path::Path;
use std::{env, fs};

use flate2::Compression;
use flate2::write::GzEncoder;

const FOLDERS: [&str; 3] = [".", "edge", "cloud"];
const EXTENSIONS: [&str; 4] = ["html", "js", "css", "svg"];

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed=.");
    let out_dir = env::var_os("OUT_DIR").ok_or_else(|| io::Error::other("OUT_DIR is not set; build with cargo"))?;
    let out_dir = Path::new(&out_dir);
    for folder in FOLDERS {
        fs::create_dir_all(out_dir.join(folder))?;
        for entry in fs::read_dir(folder)? {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| EXTENSIONS.iter().any(|wanted| extension == *wanted)) {
                // The encoder writes no time and no name, so builds are reproducible.
                let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
                encoder.write_all(&fs::read(&path)?)?;
                fs::write(out_dir.join(format!("{}.gz", path.display())), encoder.finish()?)?;
            }
        }
    }
    Ok(())
}
