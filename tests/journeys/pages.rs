//! Runs the commands of a documentation page, and compares their output with the page's samples.

use std::fs::{self, File};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use tidegate_support::binary;

/// Returns the language and the text of each code block.
pub fn code_blocks(page: &str) -> impl Iterator<Item = (&str, &str)> {
    page.split("```").skip(1).step_by(2).map(|block| block.split_once('\n').unwrap())
}

/// Runs `script` in Bash, and returns all that it printed, as an error if it failed. `tidegate` is a script that runs
/// `prelude` first.
pub fn run_script(dir: &Path, prelude: &str, script: &str) -> Result<String, String> {
    fs::write(dir.join("wrapper"), format!("#!/bin/sh\n{prelude}\nexec {:?} \"$@\"\n", binary())).unwrap();
    let log = File::create(dir.join("script.log")).unwrap();
    let mut bash = Command::new("bash");
    // Bash copies the wrapper. Another test's child could inherit a file that is written here, and make it "busy".
    bash.args(["-ec", &format!("install wrapper tidegate\nPATH=$PWD:$PATH\n{script}")])
        .current_dir(dir)
        .process_group(0);
    let mut bash = bash.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap();
    let status = bash.wait().unwrap();
    // A script that failed has left its background jobs.
    Command::new("kill").args(["-KILL", "--", &format!("-{}", bash.id())]).output().unwrap();
    let output = fs::read_to_string(dir.join("script.log")).unwrap();
    if status.success() { Ok(output) } else { Err(format!("{status}:\n{output}")) }
}

/// Returns the first piece of `sample` that `output` lacks, or has out of order. `…` stands for any text, and the width
/// of spaces does not count.
pub fn missing_piece(output: &str, sample: &str) -> Option<String> {
    let plain = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
    let mut rest = plain(output);
    for piece in sample.split(['…', '\n']).map(plain) {
        let Some(at) = rest.find(&piece) else { return Some(piece) };
        rest.drain(..at + piece.len());
    }
    None
}
