//! Restores the events with the real `restic`, by the commands in docs/how-to/disasters.md.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

use super::{QUICK_RETURN, Site, post_next};
use crate::cloud::history::eventually;
use crate::support::files::read_values;
use crate::support::gateway::Gateway;
use crate::support::s3::S3;
use crate::support::server::Server;

const GUIDE: &str = include_str!("../../../../docs/how-to/disasters.md");

#[test]
#[ignore = "needs restic"]
fn restic_restores_the_events_from_a_directory() {
    let backup = tempfile::tempdir().unwrap();
    let server = Server::init_with(&[("backup.dir", &format!("{:?}", backup.path())), ("backup.interval", "\"1s\"")]);
    check_recipe(server, backup.path(), &[("place", backup.path().to_str().unwrap())]);
}

#[test]
#[ignore = "needs restic and Java"]
fn restic_restores_the_events_from_a_bucket() {
    let s3 = S3::start();
    let keys: toml::Table = s3.keys().parse().unwrap();
    let settings: Vec<_> = keys.iter().map(|(key, value)| (format!("backup.{key}"), value.to_string())).collect();
    let mut settings: Vec<_> = settings.iter().map(|(key, value)| (key.as_str(), value.as_str())).collect();
    settings.push(("backup.interval", "\"1s\""));
    let text = |key: &str| keys[key].as_str().unwrap();
    let place = format!("s3:{}", text("bucket"));
    let secret = fs::read_to_string(text("secret_key_file")).unwrap();
    let env = [("place", &*place), ("AWS_ACCESS_KEY_ID", text("access_key")), ("AWS_SECRET_ACCESS_KEY", &*secret)];
    check_recipe(Server::init_with(&settings), &s3.objects().join("plant-7"), &env);
}

/// `listing` is a directory that shows the names of the repositories.
fn check_recipe(server: Server, listing: &Path, env: &[(&str, &str)]) {
    let mut site = Site { gateways: Vec::new(), server };
    let sent = store_events(&mut site);
    let work = tempfile::tempdir().unwrap();
    let typed = site.file("typed", format!("{}\n", site.server.passphrase()));
    let name = fs::read_dir(listing).unwrap().map(|entry| entry.unwrap().file_name()).max().unwrap();
    let mut shell = Command::new("sh");
    shell.args(["-ec", &format!("{}\nrestic --no-lock check --read-data", recipe())]);
    shell.envs(env.iter().copied()).env("name", name).env("RESTIC_CACHE_DIR", work.path());
    let output = shell.current_dir(work.path()).stdin(File::open(typed).unwrap()).output().unwrap();
    assert!(output.status.success(), "{output:?}");

    let lines = read_values(&work.path().join("restored/sinks/files/telemetry")).unwrap();
    let mut restored: Vec<u64> = lines.iter().filter_map(|line| line["data"]["event"].as_u64()).collect();
    restored.sort_unstable();
    assert_eq!(restored, Vec::from_iter(sent));
}

/// Leaves a stopped server, whose backup has events in a Parquet file and in two pieces of the open log.
fn store_events(site: &mut Site) -> BTreeSet<u64> {
    site.add(Gateway::builder(), "", QUICK_RETURN);
    let mut sent = BTreeSet::new();
    let mut post = |site: &mut Site| {
        sent.extend((0..10).map(|_| post_next(&site.gateways[0].url()).unwrap()));
        site.server.wait_delivered(sent.len() as u64);
        site.wait_backup();
    };
    let restart = |site: &mut Site, rotate_after: &str| {
        site.server.stop();
        site.server.set("sink", &format!("[{{ kind = \"files\", rotate_after = {rotate_after:?} }}]"));
        site.server.restart();
    };
    restart(site, "1s");
    post(site);
    eventually("a Parquet file", || has_parquet_file(&site.server.events("telemetry")));
    restart(site, "1h");
    post(site);
    post(site);
    site.server.stop();
    sent
}

fn has_parquet_file(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "parquet")
        || fs::read_dir(path).into_iter().flatten().flatten().any(|entry| has_parquet_file(&entry.path()))
}

/// Returns the guide's commands, without its examples of a place and a name.
fn recipe() -> &'static str {
    let start = GUIDE.find("read -r passphrase").unwrap();
    GUIDE[start..].split("```").next().unwrap()
}
