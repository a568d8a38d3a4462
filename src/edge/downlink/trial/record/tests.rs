//! Tests the encoding of the trial record.

use proptest::prelude::*;

use super::*;
use tidegate_common::formats::Sample;
use tidegate_common::sys::state_file::StateFormat;

fn any_failure() -> impl Strategy<Value = Option<Failure>> {
    let failure =
        (prop::sample::select(ConfigFailureReason::VARIANTS), "\\PC{0,400}").prop_map(|(r, d)| Failure::new(r, d));
    prop::option::of(failure)
}

fn any_number() -> impl Strategy<Value = AssignmentNumber> {
    (prop_oneof![Just(0), any::<u64>()], any::<u64>()).prop_map(|(epoch, n)| AssignmentNumber::new(epoch, n))
}

fn any_config() -> impl Strategy<Value = Config> {
    let slot = (prop::sample::select(Slot::VARIANTS), any::<DocumentDigest>());
    let place = prop::option::of(slot)
        .prop_map(|s| s.map_or(ConfigSource::Local, |(slot, digest)| ConfigSource::Slot { slot, digest }));
    (any_number(), place).prop_map(|(number, source)| Config { number, source })
}

fn any_candidate() -> impl Strategy<Value = Candidate> {
    let counts = (any::<u8>(), any::<u8>(), any::<u8>(), any::<u64>());
    (any_config(), any::<bool>(), any::<bool>(), counts, any_failure()).prop_map(
        |(config, waits, grounded, n, failure)| {
            let stage = if waits { Stage::Waiting } else { Stage::OnTrial };
            Candidate {
                config,
                stage,
                starts: n.0,
                attempts: n.1,
                offline_attempts: n.2,
                grounded,
                used_ms: n.3,
                failure,
            }
        },
    )
}

prop_compose! {
    fn any_record()(
        previous in prop::option::of(any_config()), away in (0..3u64, 0..3u8), committed in any_config(), settled in any_number(), candidate in prop::option::of(any_candidate()),
        reports in prop::collection::vec((any_number(), prop::sample::select(&OUTCOMES[..]), any_failure()), 0..40),
    ) -> TrialRecord {
        let mut record = TrialRecord { committed, settled, candidate, previous, offline_ms: away.0, fallback_attempts: away.1, ..TrialRecord::default() };
        reports.into_iter().for_each(|(number, outcome, failure)| record.report(number, outcome, failure));
        record
    }
}

proptest! {
    #![proptest_config(tidegate_common::cases!(80))]

    #[test]
    fn trial_record_round_trips_and_detects_any_damage(
        record in any_record(),
        at in any::<prop::sample::Index>(),
        flip in 1..=255u8
    ) {
        let bytes = record.encode();
        prop_assert!(bytes.len() <= RECORD_BYTES_MAX);
        prop_assert_eq!(TrialRecord::decode(&bytes), Ok(record));
        let mut damaged = bytes.clone();
        damaged[at.index(bytes.len())] ^= flip;
        prop_assert_eq!(TrialRecord::decode(&damaged), Err(RecordError::Damaged));
        prop_assert!(TrialRecord::decode(&bytes[..at.index(bytes.len())]).is_err());
    }

    #[test]
    fn trial_record_decoder_never_panics_on_random_bytes(noise in prop::collection::vec(any::<u8>(), 0..200)) {
        prop_assert!(TrialRecord::decode(&noise).is_err());
        // Garbage with a valid checksum, as a buggy program might write.
        let _ = TrialRecord::decode(&FORMAT.encode(&noise));
    }
}

#[test]
fn trial_record_of_newer_version_fails_with_version_error() {
    let current = TrialRecord::default().encode();
    for version in [2, u32::MAX] {
        let bytes = StateFormat::new("trial", version, 0).encode(FORMAT.decode(&current).unwrap());
        assert_eq!(TrialRecord::decode(&bytes), Err(RecordError::Version(version)));
        assert!(RecordError::Version(version).to_string().ends_with("push the document again"));
    }
}

#[test]
fn full_queue_of_config_trial_reports_drops_oldest_and_counts_the_drops() {
    let mut record = TrialRecord::default();
    let failure = || Some(Failure::new(ConfigFailureReason::NotConnected, ""));
    record.report(1.into(), Outcome::Reverted, failure());
    record.report(2.into(), Outcome::Committed, None);
    (3..20).for_each(|n| record.report(AssignmentNumber::from(n), Outcome::Reverted, failure()));
    let left: Vec<u64> = record.reports.iter().map(|r| r.number.n).collect();
    assert_eq!((left.first(), left.len(), record.reports_dropped), (Some(&4), REPORTS_MAX, 3));
}

#[test]
fn config_trial_failure_message_is_truncated_at_character_boundary() {
    let failure = Failure::new(ConfigFailureReason::Invalid, "€".repeat(300));
    assert_eq!(failure.detail, "€".repeat(225) + " …");
}

/// Every later release must read this record.
#[test]
fn golden_trial_record_round_trips() {
    let mut record = TrialRecord {
        committed: Config { number: 7.into(), source: ConfigSource::Slot { slot: Slot::B, digest: [0xab; 32] } },
        settled: 9.into(),
        candidate: Some(Candidate {
            config: Config { number: 9.into(), source: ConfigSource::Slot { slot: Slot::A, digest: [0xcd; 32] } },
            stage: Stage::Waiting,
            starts: 1,
            attempts: 2,
            offline_attempts: 3,
            grounded: true,
            used_ms: 85_000,
            failure: Some(Failure::new(ConfigFailureReason::NotConnected, "dns")),
        }),
        ..TrialRecord::default()
    };
    record.report(8.into(), Outcome::Refused, Some(Failure::new(ConfigFailureReason::Invalid, "line 3")));
    let mut every_code =
        TrialRecord { previous: Some(record.committed), offline_ms: 5, fallback_attempts: 1, ..TrialRecord::default() };
    for (reason, outcome) in ConfigFailureReason::VARIANTS.iter().copied().zip(OUTCOMES.into_iter().cycle()) {
        let failure = Failure::new(reason, format!("{} {}", reason.code(), outcome.text()));
        every_code.report(AssignmentNumber::new(2, 7), outcome, Some(failure));
    }
    Sample::named("trial.hex").check_records([record.encode(), every_code.encode()]);
    for record in [record, every_code] {
        assert_eq!(TrialRecord::decode(&record.encode()), Ok(record));
    }
}

#[test]
fn trial_record_with_later_fields_and_reasons_is_read() {
    let mut record = TrialRecord::default();
    record.report(8.into(), Outcome::Reverted, Some(Failure::new(ConfigFailureReason::NotApplied, "?")));
    let mut body = FORMAT.decode(&record.encode()).unwrap().to_vec();
    // The reason and the length of its detail come before the detail.
    let reason = body.iter().position(|byte| *byte == b'?').unwrap() - 3;
    body[reason] = 200;
    body.extend(b"later");
    assert_eq!(TrialRecord::decode(&FORMAT.encode(&body)), Ok(record));
}
