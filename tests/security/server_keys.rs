//! Tests that the files of a new server let their thief sign neither a release nor a trust bundle.

use std::fs;
use std::path::{Path, PathBuf};

use tidegate_fleet::artifact::SecretKey;

use crate::support::binary;
use crate::support::gateway::Gateway;
use crate::support::process::run_with_env;
use crate::support::server::Server;

fn files_below(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    paths.flat_map(|path| if path.is_dir() { files_below(&path) } else { vec![path] }).collect()
}

#[test]
fn root_and_release_keys_need_the_passphrase_and_the_spare_root_is_only_printed() {
    let mut server = Server::init();
    let laptop = tempfile::tempdir().unwrap();
    let config = server.config().to_owned();
    let with_passphrase = |passphrase: &str, line: &str| {
        let args: Vec<&str> = line.split(' ').chain(["--config", &config]).collect();
        let (code, out, err) = run_with_env(binary(), &[("TIDEGATE_PASSPHRASE", passphrase)], &args);
        (code, out + &err)
    };
    let program = laptop.path().join("program");
    fs::write(&program, "#!/bin/sh\n").unwrap();
    for line in [&format!("release publish 9.0.1 x86_64={}", program.display()), "keys bundle"] {
        for (passphrase, reason) in [("", "set TIDEGATE_PASSPHRASE"), ("guess", "does not open")] {
            let (code, said) = with_passphrase(passphrase, line);
            assert!(code == 64 && said.contains(reason), "{line}: {code} {said}");
        }
        let (code, said) = with_passphrase(server.passphrase(), line);
        assert!(code == 0 && !said.contains("TIDEGATE_PASSPHRASE"), "{line}: {code} {said}");
    }

    let spare = server.spare_root_key().lines().nth(1).unwrap();
    let mut usable_keys = Vec::new();
    for file in files_below(server.dir()) {
        // The running server may have replaced a file.
        let bytes = fs::read(&file).unwrap_or_default();
        let text = String::from_utf8_lossy(&bytes);
        assert!(!text.contains(server.passphrase()) && !text.contains(spare), "{}", file.display());
        if SecretKey::from_pem(&bytes).is_ok() {
            usable_keys.push(file);
        }
    }
    usable_keys.sort();
    assert_eq!(usable_keys, ["cloud/controller.key", "offline-keys/artifact.key"].map(|name| server.path(name)));
    assert_eq!(files_below(&server.path("offline-keys")).len(), 3);

    let _gateway = Gateway::builder().name("press-7").join(&server.join_token(&[])).start();
    server.wait_until("/v1/gateways/press-7", |gateway| gateway["present"] == true);
    let document = laptop.path().join("fleet.toml");
    fs::write(&document, "[log]\nlevel = \"info\"\n").unwrap();
    let (code, said) = with_passphrase("", &format!("config push {} --all", document.display()));
    assert_eq!(code, 0, "a push needs no passphrase: {said}");

    let spare_file = laptop.path().join("root-2.key");
    fs::write(&spare_file, server.spare_root_key()).unwrap();
    let (code, said) = with_passphrase("", &format!("keys bundle --yes --key {}", spare_file.display()));
    assert_eq!(code, 0, "the spare root key outlasts a lost passphrase: {said}");
}
