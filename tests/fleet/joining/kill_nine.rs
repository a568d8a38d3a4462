//! Starts many gateways from one image and one token, while they and the cloud are killed.
//!
//! Half of the gateways start one after the other, and each is killed, or sees the cloud killed, right after one step
//! of joining. The other half start together, with kills at random times.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::post;
use crate::support::gateway::Gateway;
use crate::support::random::Random;
use crate::support::server::Server;
use crate::support::size;

const PATIENCE: Duration = Duration::from_secs(90);

#[derive(Clone, Copy, Debug)]
enum Step {
    KeySaved,
    Registered,
    BrokerTokenSaved,
    JoinTokenDeleted,
}

const STEPS: [Step; 4] = [Step::KeySaved, Step::Registered, Step::BrokerTokenSaved, Step::JoinTokenDeleted];

impl Step {
    /// Returns as soon as the step is done. `before` is the number of registrations in the server's log until now.
    fn wait(self, gateway: &Gateway, server: &Server, before: usize) {
        let (has, started) = (|file| gateway.data_dir().join(file).exists(), Instant::now());
        let is_done = || match self {
            Self::KeySaved => has("membership"),
            Self::Registered => registrations(server) > before,
            Self::BrokerTokenSaved => has("broker.token"),
            Self::JoinTokenDeleted => !has("join-token"),
        };
        while !is_done() {
            assert!(started.elapsed() < PATIENCE, "{self:?}:\n{}\n{}", gateway.log_tail(), server.log_tail());
            std::thread::sleep(Duration::from_micros(200));
        }
    }
}

fn registrations(server: &Server) -> usize {
    server.log().matches("registered a gateway").count()
}

#[test]
fn gateways_from_one_image_join_once_each_despite_kills() {
    let count: usize = size(16, 200);
    let mut random = Random::from_environment();
    let mut server = Server::init();
    // A second registration of any gateway would use up the token, and leave another one out.
    let token = server.join_token(&["--uses", &count.to_string()]);
    let boot = |number: usize| {
        let image = Gateway::builder().with_join_token(&token).sections("[uplink]\nretry_max = \"2s\"\n");
        image.hardware(&format!("board-{number}")).spawn()
    };
    let mut gateways = Vec::new();
    for number in 0..count / 2 {
        let (before, mut gateway) = (registrations(&server), boot(number));
        STEPS[number / 2 % STEPS.len()].wait(&gateway, &server, before);
        // Later rounds also hit what lies between the steps.
        std::thread::sleep(Duration::from_micros(random.below(500 * (number / 8) as u64)));
        if number % 2 == 0 {
            gateway.kill9();
            gateway.restart();
        } else {
            server.kill9();
            server.restart();
        }
        gateway.wait_joined();
        post(&gateway, 1);
        // Stopped until the end, so that they do not reconnect after each kill of the cloud.
        gateway.kill9();
        gateways.push(gateway);
    }

    let mut crowd: Vec<Gateway> = (count / 2..count).map(boot).collect();
    let (mut kills, mut last_kill) = (0, Instant::now());
    loop {
        let mut joining: Vec<_> = crowd.iter_mut().filter(|g| g.data_dir().join("join-token").exists()).collect();
        let Some(last) = joining.len().checked_sub(1) else { break };
        assert!(last_kill.elapsed() < 4 * PATIENCE, "{}", joining[last].log_tail());
        let gateway = &mut joining[random.below(last as u64 + 1) as usize];
        // The last ones must get their chance.
        if kills < size(count / 2, 2 * count) {
            gateway.kill9();
            gateway.restart();
            kills += 1;
            if kills % 8 == 0 {
                server.kill9();
                server.restart();
            }
            last_kill = Instant::now();
        }
        std::thread::sleep(Duration::from_millis(random.below(60)));
    }
    gateways.iter_mut().for_each(|gateway| gateway.restart());
    gateways.append(&mut crowd);
    for gateway in &mut gateways {
        gateway.wait_joined();
        post(gateway, 1);
    }

    let audit = server.wait_delivered((count + count / 2) as u64);
    assert_eq!((&audit["totals"]["streams"], &audit["totals"]["missing"]), (&count.into(), &0.into()), "{audit}");
    let listed = server.succeed(&["gateways", "list", "--json"]);
    let listed: Vec<serde_json::Value> = listed.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert!(listed.iter().all(|name| name["machines"].as_array().unwrap().len() == 1), "{listed:#?}");
    let names: BTreeSet<&str> = listed.iter().map(|name| name["gateway"].as_str().unwrap()).collect();
    assert_eq!(names, gateways.iter().map(|gateway| gateway.name.as_str()).collect());
    assert_eq!(names.len(), count);
    println!("{count} gateways joined through {} kills at a step, and {kills} + {} at random", count / 2, kills / 8);
}
