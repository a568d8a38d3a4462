//! Tests power failures of a whole machine.
//!
//! The child process of the kill -9 test runs in a [`VirtualMachine`], which is switched off at a random moment. Every
//! event that the child reported on the serial line must be on the disk.

use super::kill::AckHistory;
use super::*;
use crate::testing::VirtualMachine;
use tidegate_common::sys::BoxError;
use tidegate_common::testing::CHILD_VARIABLE;

const CHILD: &str =
    "/program --exact outbox::tests::kill::appending_child_process --ignored --nocapture --test-threads=1";

/// Switches the machine off `cuts` times and returns the first problem found.
async fn cut(cuts: u64, seed: u64, without: &str) -> Result<(), BoxError> {
    let mut machine = VirtualMachine::build(&std::env::current_exe().unwrap(), &[], seed);
    let (mut dice, mut account, mut boot) = (Seeded(seed), AckHistory::new(seed), Duration::ZERO);
    // A busy machine acknowledges fewer events in a round, so it may need more rounds.
    for round in 0..cuts + 8 {
        if round >= cuts && account.heard() > 200 {
            break;
        }
        let start = Instant::now();
        machine.power_on(&format!("{CHILD_VARIABLE}=/data#{round}#{without} {CHILD}"));
        // Some rounds cut the power during startup, while the previous failure is being recovered.
        if round % 4 == 3 {
            std::thread::sleep(boot / 2 + boot.mul_f64(dice.below(1000) as f64 / 1500.0));
        } else {
            machine.wait_until("an acknowledgment", |machine| machine.output().contains("\nA "));
            boot = start.elapsed();
            std::thread::sleep(Duration::from_millis(dice.below(4000)));
        }
        machine.power_off();
        if let Err(wrong) = account.hear(round, machine.output().lines()) {
            return Err(format!("after cut {round}: {wrong}").into());
        }
        if round % 3 == 2 || round + 1 >= cuts {
            let (place, _file_system) = machine.mount();
            if let Err(wrong) = account.judge(&place).await {
                return Err(format!("after cut {round}: {wrong}").into());
            }
        }
    }
    println!("seed {seed}: {cuts} cuts, {} events acknowledged", account.heard());
    assert!(account.heard() > 200, "the machine did next to nothing");
    Ok(())
}

#[tokio::test]
#[ignore = "needs root, mounts and QEMU"]
async fn virtual_machine_keeps_acknowledged_events_after_power_off() {
    cut(size(2, 2, 50), seed(), "nothing").await.unwrap();
}

/// Verifies that the simulated power failures detect a missing sync.
#[tokio::test]
#[ignore = "needs root, mounts and QEMU"]
async fn virtual_machine_power_cut_test_fails_when_outbox_skips_disk_syncs() {
    let result = cut(3, 1, "events").await;
    println!("{result:?}");
    assert!(result.is_err(), "nobody misses the syncs");
}
