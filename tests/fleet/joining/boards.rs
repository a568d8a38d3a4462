//! Boards and images that do not stay the same from one boot to the next.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;

use serde_json::Value;

use super::post;
use crate::support::binary;
use crate::support::gateway::{Gateway, GatewayBuilder};
use crate::support::process::Tidegate;
use crate::support::server::Server;
use crate::support::site::PATIENCE;
use tidegate_storage::testing::Mount;

fn start(builder: GatewayBuilder) -> Gateway {
    let mut gateway = builder.start();
    gateway.wait_joined();
    gateway
}

fn problems(gateway: &Value) -> Vec<&str> {
    gateway["problems"].as_array().into_iter().flatten().filter_map(|problem| problem["code"].as_str()).collect()
}

/// Writes a script that runs the program on a board whose only network port has the address in `dir/net/eth0/address`.
fn write_board(dir: &Path) {
    let port = dir.join("net/eth0");
    fs::create_dir_all(port.join("device")).unwrap();
    for (file, text) in [("type", "1\n"), ("addr_assign_type", "0\n")] {
        fs::write(port.join(file), text).unwrap();
    }
    let inside = format!("mount --bind {:?} /sys/class/net && exec {:?} \"$@\"", dir.join("net"), binary());
    fs::write(dir.join("boot"), format!("#!/bin/sh\nexec unshare --mount sh -c '{inside}' sh \"$@\"\n")).unwrap();
    fs::set_permissions(dir.join("boot"), fs::Permissions::from_mode(0o755)).unwrap();
}

#[test]
#[ignore = "needs mounts"]
fn board_that_invents_its_mac_address_at_each_boot_is_no_clone() {
    let mut server = Server::init();
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path();
    write_board(dir);
    fs::create_dir(dir.join("data")).unwrap();
    fs::write(dir.join("data/join-token"), server.join_token(&[]).trim()).unwrap();
    let local = format!("[gateway]\nid = \"press-7\"\ndata_dir = {:?}\n", dir.join("data"));
    let (config, http) = Tidegate::write_config("edge", dir, &local);

    for (boot, address) in ["5e:91:0c:44:7a:13", "a2:07:d9:30:6b:e4", "36:c8:12:fa:05:9d"].iter().enumerate() {
        fs::write(dir.join("net/eth0/address"), address).unwrap();
        let _ = fs::remove_file(dir.join("data/broker.token"));
        let mut gateway = Tidegate::start_with_file(&dir.join("boot"), "edge", config.clone(), http);
        // Without its token, the gateway reports only after the cloud has seen its hardware ID.
        let has_reported = |name: &Value| name["present"] == true && name["health"]["restarts"] == boot;
        let name = server.wait_until("/v1/gateways/press-7", has_reported);
        assert!(name["machines"][1].is_null(), "{name:#}");
        assert_eq!(gateway.terminate(PATIENCE), Some(0));
    }
}

#[test]
#[ignore = "needs mounts"]
fn gateway_reports_a_data_directory_that_lives_in_memory() {
    let mut server = Server::init();
    let memory = Mount::tmpfs(1 << 30);
    let overlay = Mount::overlay(memory.path());
    for (name, disk) in [("in-memory", &memory), ("read-only-image", &overlay)] {
        let builder = Gateway::builder().name(name).hardware(name);
        fs::create_dir(disk.path().join("data")).unwrap();
        symlink(disk.path().join("data"), builder.dir().join("data")).unwrap();
        let _gateway = start(builder.with_join_token(&server.join_token(&[])));
        let gateway = server.wait_until(&format!("/v1/gateways/{name}"), |gateway| gateway["health"].is_object());
        assert!(problems(&gateway).contains(&"data-in-memory"), "{gateway:#}");
    }
}

#[test]
fn machine_that_joins_again_without_its_key_is_not_ok() {
    let mut server = Server::init();
    let token = server.join_token(&[]);
    let boot = |name| start(Gateway::builder().hardware("board-1").name(name).with_join_token(&token));
    let mut first = boot("first");
    server.wait_until("/v1/gateways/first", |gateway| gateway["present"] == true);
    first.stop();
    server.wait_until("/v1/gateways/first", |gateway| gateway["stopped"] == true);

    let second = boot("second");
    post(&second, 2);
    server.wait_delivered(2);
    let gateway = server.wait_until("/v1/gateways/second", |gateway| gateway["present"] == true);
    assert!(problems(&gateway).contains(&"joined-again"), "{gateway:#}");
    let listed = server.succeed(&["gateways", "list"]);
    assert!(listed.contains("This machine has joined before, as first"), "{listed}");

    server.succeed(&["gateways", "remove", "first"]);
    server.wait_until("/v1/gateways/second", |gateway| !problems(gateway).contains(&"joined-again"));
}
