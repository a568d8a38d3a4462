//! Tests the fold over the keys topic, with records that have passed through their stored form.

use std::assert_matches;

use super::record::RecordError;
use super::*;
use crate::state::ControlState;
use crate::state::reports::rejection::ReportRejection;
use tidegate_fleet::artifact::SecretKey;
use tidegate_fleet::join::{Fingerprint, JoinRefusal, SharedSecret};

const PRESS: &str = "press-7";

/// An ID to which a document was pushed.
const ASSIGNED: &str = "future";

/// An ID under which a gateway has delivered without joining.
const ON_ITS_OWN: &str = "alone";

/// The state of a process, and the time of the last record.
#[derive(Default)]
struct Log(ControlState, u64);

fn key(n: u8) -> PublicKey {
    SecretKey::from_seed(&[n; 32]).unwrap().public().clone()
}

fn groups(names: &[&str]) -> Profile {
    Profile { groups: names.iter().map(|name| (*name).to_owned()).collect(), ..Profile::default() }
}

fn token(n: u8) -> TokenSpec {
    let digest = Sha256Digest::of(&[n]);
    let profile = Profile::default();
    TokenSpec {
        digest,
        profile,
        name: None,
        uses_max: None,
        expires_ms: None,
        needs_approval: false,
        gateway: None,
        mover: None,
    }
}

fn token_for(n: u8, gateway: &str) -> TokenSpec {
    TokenSpec { uses_max: Some(1), gateway: Some(gateway.into()), ..token(n) }
}

fn token_to_move(n: u8, (from, key_seed, hardware): (&str, u8, Option<&str>), to: &str) -> TokenSpec {
    let mover =
        Mover { gateway: from.into(), key: key(key_seed), hardware: hardware.map(Into::into), nonce: "n".into() };
    TokenSpec { mover: Some(mover), ..token_for(n, to) }
}

impl Log {
    /// Starts with token 0, which has no limits and gives the group `plant`.
    fn new() -> Self {
        let mut log = Self::default();
        log.apply(Change::TokenCreated(TokenSpec { profile: groups(&["plant"]), ..token(0) })).unwrap();
        log
    }

    fn apply(&mut self, change: Change) -> Result<(), JoinRefusal> {
        self.1 += 10;
        let before = format!("{:?}", self.0.members);
        let record = Record::decode(&Record::new(self.1, "anna", change).encode()).unwrap();
        self.0.apply_record(record).map(drop).map_err(|refused| {
            assert_eq!(format!("{:?}", self.0.members), before, "a refused record changes nothing");
            refused.reason
        })
    }

    fn join_with(&mut self, gateway: &str, n: u8, permit: Permit) -> Result<(), JoinRefusal> {
        let gateway = GatewayName::from(gateway);
        let tag_secret = SharedSecret::new([n; 32]);
        let cut = (gateway.as_str() == ON_ITS_OWN).then(Cut::default);
        let hardware = "first".into();
        let is_assigned = gateway.as_str() == ASSIGNED;
        self.apply(Change::Joined(Join {
            gateway,
            key: key(n),
            hardware,
            tag_secret,
            permit,
            cut,
            is_assigned,
            shard: Shard(n.into()),
        }))
    }

    fn join(&mut self, gateway: &str, key: u8, with_token: u8) -> Result<(), JoinRefusal> {
        self.join_with(gateway, key, Permit::Token(token(with_token).digest))
    }

    fn show_receipt(&mut self, gateway: &str, key: u8, joined_ms: u64) -> Result<(), JoinRefusal> {
        self.join_with(
            gateway,
            key,
            Permit::Receipt { profile: groups(&["old"]), joined_ms, token: Some(token(0).digest), has_moved: false },
        )
    }

    fn exclude(&mut self, gateway: &str, kind: ExclusionKind) {
        let exclusion = Exclusion { gateway: gateway.into(), kind, cut: Cut::default() };
        self.apply(Change::Excluded(Box::new(exclusion))).unwrap();
    }

    fn clean_up(&mut self) -> Vec<Cleanup> {
        let all: Vec<Cleanup> = self.0.members.cleanups().iter().cloned().collect();
        all.iter().for_each(|cleanup| self.apply(Change::CleanedUp(cleanup.clone())).unwrap());
        all
    }

    fn report(&mut self, gateway: &str, n: u8) -> Result<(), ReportRejection> {
        self.0.keys.check(&self.0.members, &gateway.into(), &key(n), self.1)
    }

    fn get(&self, gateway: &str) -> &Gateway {
        self.0.members.get(&gateway.into()).unwrap()
    }

    /// Returns for each tag secret of the ID whether it is still valid.
    fn secrets(&self, gateway: &str) -> Option<Vec<bool>> {
        Some(self.get(gateway).sender(false)?.keys.iter().map(|key| key.until.is_none()).collect())
    }

    fn new_id(&self, n: u8, hardware: &str, now_ms: u64) -> Option<&str> {
        Some(self.0.members.move_of(self.0.members.of_key(&key(n))?.2, hardware, now_ms)?.0.as_str())
    }
}

fn withdrawal(gateway: &str, n: u8) -> Cleanup {
    Cleanup::Withdraw { gateway: gateway.into(), role: gateway_role(gateway, key(n).id()) }
}

/// Returns the generation of the join secret and the token key with these numbers.
fn generation(join_secret: u8, token_key: Option<u8>) -> Generation {
    let fingerprint = |n| Fingerprint::of(&[n]);
    let seed = SharedSecret::new([join_secret; 32]).derive(&format!("{token_key:?}"));
    Generation { join_secret: fingerprint(join_secret), token_key: token_key.map(fingerprint), seed }
}

impl Log {
    /// Starts with `PRESS`, which has joined under the first of `generations`.
    fn after(generations: &[(u8, Option<u8>)]) -> Self {
        let mut log = Self::new();
        for (join_secret, token_key) in generations {
            let generation = generation(*join_secret, *token_key);
            log.apply(Change::GenerationBegun { generation, cut: Cut::default() }).unwrap();
            log.join(PRESS, 1, 0).unwrap();
        }
        log
    }

    fn take_tag_secret(&mut self, generation: &Generation) {
        self.apply(Change::TagSecretTaken { key: key(1), generation: generation.id(), cut: Cut::default() }).unwrap();
    }
}

#[test]
fn tag_secret_ends_at_once_only_if_join_secret_and_token_key_are_new() {
    let valid = |generations: &[_]| Log::after(generations).secrets(PRESS).unwrap();
    assert_eq!(valid(&[(1, Some(1)), (2, Some(2))]), [false, true]);
    assert_eq!(valid(&[(1, Some(1)), (2, Some(1))]), [true, true]);
    assert_eq!(valid(&[(1, Some(1)), (1, Some(2))]), [true, true]);
    assert_eq!(valid(&[(1, None), (2, Some(2))]), [true, true]);
    assert_eq!(valid(&[(1, Some(1)), (2, Some(1)), (2, Some(2))]), [false, true, true]);
    assert_eq!(valid(&[(1, Some(1)), (2, Some(2)), (2, Some(2)), (1, Some(1))]), [false, true], "a process is late");
}

#[test]
fn restored_cloud_finds_the_same_new_tag_secret() {
    let secret = |generations: &[_]| Log::after(generations).get(PRESS).registration.clone().unwrap().tag_secret;
    assert_eq!(secret(&[(1, None), (2, None), (3, None)]), secret(&[(1, None), (3, None)]));
    assert_ne!(secret(&[(1, None), (2, None)]), secret(&[(1, None), (3, None)]));
}

#[test]
fn old_tag_secret_ends_once_a_gateway_without_clones_renews() {
    let mut log = Log::after(&[(1, None), (2, None), (3, None)]);
    log.take_tag_secret(&generation(2, None));
    log.apply(Change::MachineSeen { key: key(1), hardware: "clone".into() }).unwrap();
    log.take_tag_secret(&generation(3, None));
    assert_eq!(log.secrets(PRESS).unwrap(), [true, true, true]);
    log.apply(Change::Approved { key: key(1), machine: Some("first".into()), cut: None }).unwrap();
    log.take_tag_secret(&generation(3, None));
    assert_eq!(log.secrets(PRESS).unwrap(), [false, false, true]);

    let mut revoked = Log::after(&[(1, None), (2, None)]);
    revoked.exclude(PRESS, ExclusionKind::Revoke);
    assert_eq!(revoked.secrets(PRESS).unwrap(), [false, false]);
}

#[test]
fn racing_and_repeated_joins_register_once_and_never_overuse_a_token() {
    let mut log = Log::new();
    log.apply(Change::TokenCreated(TokenSpec { uses_max: Some(2), ..token(1) })).unwrap();
    assert_eq!([log.join("a", 1, 1), log.join("a", 1, 1), log.join("other", 1, 1)], [Ok(()); 3]);
    assert_eq!(log.join("a", 2, 1), Err(JoinRefusal::NameTaken));
    assert_eq!((log.join("b", 2, 1), log.join("c", 3, 1)), (Ok(()), Err(JoinRefusal::Token)));
    assert_eq!(log.join("b", 2, 1), Ok(()), "the response was lost");
    assert_eq!(log.0.members.after(None).map(|(gateway, _)| gateway.as_str()).collect::<Vec<_>>(), ["a", "b"]);
}

#[test]
fn unknown_expired_revoked_or_misused_token_is_refused() {
    let mut log = Log::new();
    for spec in [TokenSpec { expires_ms: Some(20), ..token(1) }, token(2), token_for(3, "other")] {
        log.apply(Change::TokenCreated(spec)).unwrap();
    }
    log.apply(Change::TokenRevoked(token(2).digest)).unwrap();
    assert_eq!([1, 2, 3, 4].map(|n| log.join(PRESS, 1, n)), [Err(JoinRefusal::Token); 4]);
}

#[test]
fn prepared_name_keeps_its_profile_and_needs_approval_or_its_own_token() {
    let mut log = Log::new();
    let labels = BTreeMap::from([("line".to_owned(), "2".to_owned())]);
    let secret = Some(vec!["secret".into()]);
    log.apply(Change::Described { gateway: PRESS.into(), name: None, groups: secret, labels: labels.clone() }).unwrap();
    assert_eq!([log.join(PRESS, 1, 0), log.join(ASSIGNED, 2, 0)], [Ok(()); 2]);
    assert_eq!([PRESS, ASSIGNED].map(|gateway| log.get(gateway).standing), [Standing::Pending; 2]);
    assert_eq!(log.get(PRESS).profile, Profile { labels, ..groups(&["plant", "secret"]) });
    log.exclude(ASSIGNED, ExclusionKind::Replace(Some(token_for(1, ASSIGNED).into())));
    log.join(ASSIGNED, 3, 1).unwrap();
    assert_eq!(log.get(ASSIGNED).standing, Standing::Joined);
}

#[test]
fn pending_gateways_are_limited_and_do_not_keep_others_out() {
    let mut log = Log::new();
    log.apply(Change::TokenCreated(TokenSpec { needs_approval: true, ..token(1) })).unwrap();
    log.join(PRESS, 1, 1).unwrap();
    for n in 1..PENDING_MAX {
        let key = SecretKey::from_seed(&Sha256Digest::of(&n.to_be_bytes()).bytes()).unwrap().public().clone();
        let gateway = n.to_string().as_str().into();
        let tag_secret = SharedSecret::new([0; 32]);
        let permit = Permit::Token(token(1).digest);
        let join = Join {
            gateway,
            key,
            hardware: String::new(),
            tag_secret,
            permit,
            cut: None,
            is_assigned: false,
            shard: Shard::FIRST,
        };
        log.0.apply_record(Record::new(1, "", Change::Joined(join))).unwrap();
    }
    assert_eq!((log.join("a", 2, 1), log.join("b", 3, 0)), (Err(JoinRefusal::Other), Ok(())));
    log.exclude(PRESS, ExclusionKind::Remove);
    assert_eq!(log.join("a", 2, 1), Ok(()));
}

#[test]
fn receipt_wins_over_a_pending_key_unless_the_name_was_removed_since() {
    let mut log = Log::new();
    log.apply(Change::TokenCreated(TokenSpec { needs_approval: true, profile: groups(&["new"]), ..token(1) })).unwrap();
    log.exclude("b", ExclusionKind::Remove);
    log.clean_up();
    assert_eq!([log.join("a", 1, 1), log.join("b", 2, 1)], [Ok(()); 2]);
    assert_eq!((log.show_receipt("a", 3, 5), log.show_receipt("b", 4, 5)), (Ok(()), Err(JoinRefusal::Revoked)));
    assert_eq!((log.get("a").key(), &log.get("a").profile), (Some(&key(3)), &groups(&["old"])));
    assert!(log.get("a").sender(true).unwrap().untagged_until.is_none());
    assert_eq!((log.join("a", 1, 1), log.join("c", 1, 1)), (Err(JoinRefusal::NameTaken), Ok(())));
}

#[test]
fn machine_without_an_id_is_a_clone_only_beside_one_with_an_id() {
    let mut log = Log::new();
    log.join(PRESS, 1, 0).unwrap();
    log.apply(Change::MachineSeen { key: key(1), hardware: String::new() }).unwrap();
    let mut registration = log.get(PRESS).registration.clone().unwrap();
    assert!(log.get(PRESS).clones() == 1 && registration.is_clone(""));
    registration.machines.clear();
    assert!(!registration.lacks("") && !registration.is_clone(""));
}

#[test]
fn pending_gateway_has_no_role_secret_or_reports_until_approved() {
    let mut log = Log::new();
    log.apply(Change::TokenCreated(TokenSpec { needs_approval: true, ..token(1) })).unwrap();
    log.join(PRESS, 1, 1).unwrap();
    assert_eq!((log.get(PRESS).role(&PRESS.into()), log.secrets(PRESS)), (None, None));
    assert_eq!(log.report(PRESS, 1), Err(ReportRejection::NotJoined));
    log.apply(Change::Approved { key: key(1), machine: None, cut: None }).unwrap();
    assert_eq!((log.report(PRESS, 1), log.secrets(PRESS)), (Ok(()), Some(vec![true])));
}

#[test]
fn replacement_keeps_name_and_groups_and_the_old_key_stays_out() {
    let mut log = Log::new();
    log.join(PRESS, 1, 0).unwrap();
    log.exclude(PRESS, ExclusionKind::Replace(Some(token_for(1, PRESS).into())));
    log.exclude(PRESS, ExclusionKind::Replace(Some(token_for(2, PRESS).into())));
    assert_eq!(log.clean_up(), [withdrawal(PRESS, 1)]);
    assert_eq!(log.report(PRESS, 9), Err(ReportRejection::NotJoined));
    assert_eq!((log.join(PRESS, 2, 0), log.join(PRESS, 2, 1)), (Err(JoinRefusal::NameTaken), Err(JoinRefusal::Token)));
    let old = [log.join(PRESS, 1, 2), log.join("fresh", 1, 0), log.show_receipt(PRESS, 1, u64::MAX)];
    assert_eq!(old, [Err(JoinRefusal::Revoked); 3]);
    log.join(PRESS, 2, 2).unwrap();
    assert_eq!((&log.get(PRESS).profile, log.secrets(PRESS)), (&groups(&["plant"]), Some(vec![false, true])));
    assert!(log.get(PRESS).sender(false).unwrap().untagged_until.is_none());
    assert_eq!([log.report(PRESS, 1), log.report("fresh", 1)], [const { Err(ReportRejection::Revoked) }; 2]);
}

#[test]
fn removed_name_is_free_once_its_topics_are_deleted() {
    let mut log = Log::new();
    log.join(PRESS, 1, 0).unwrap();
    log.exclude(PRESS, ExclusionKind::Remove);
    assert_eq!((log.get(PRESS).is_listed(), log.join(PRESS, 2, 0)), (false, Err(JoinRefusal::NameTaken)));
    let gateway = || GatewayName::from(PRESS);
    assert_eq!(
        log.clean_up(),
        [withdrawal(PRESS, 1), Cleanup::LeaveRollouts(gateway()), Cleanup::DeleteTopics(gateway())]
    );
    assert_eq!((log.join(PRESS, 1, 0), log.join(PRESS, 2, 0)), (Err(JoinRefusal::Revoked), Ok(())));
}

#[test]
fn receipt_registers_a_key_only_if_nothing_later_happened_to_its_name() {
    let mut log = Log::new();
    log.show_receipt("a", 1, 5).unwrap();
    assert_eq!((&log.get("a").profile, log.secrets("a")), (&groups(&["old"]), Some(vec![true])));
    // The replacement of the key that the backup has.
    assert_eq!((log.show_receipt("a", 2, 4), log.show_receipt("a", 3, 6)), (Err(JoinRefusal::NameTaken), Ok(())));
    assert_eq!((log.clean_up(), log.get("a").key(), log.get("a").needs_approval()), (vec![], Some(&key(1)), true));
    let approval = |n| Change::ClaimApproved { gateway: "a".into(), key: key(n), cut: Cut::default() };
    assert_eq!((log.apply(approval(2)), log.apply(approval(3))), (Err(JoinRefusal::Other), Ok(())));
    assert_eq!((log.get("a").key(), log.get("a").needs_approval()), (Some(&key(3)), false));
    assert_eq!((log.secrets("a"), log.clean_up()), (Some(vec![false, true]), vec![withdrawal("a", 1)]));
    // An ID that the restored cloud does not know.
    for kind in [ExclusionKind::Revoke, ExclusionKind::Replace(None), ExclusionKind::Remove] {
        log.exclude("b", kind);
        log.clean_up();
        assert_eq!(log.show_receipt("b", 4, 5), Err(JoinRefusal::Revoked));
    }
}

#[test]
fn clone_takes_its_own_name_and_the_original_is_untouched() {
    let mut log = Log::new();
    log.join(PRESS, 1, 0).unwrap();
    for n in 0..2 * MACHINES_MAX {
        log.apply(Change::MachineSeen { key: key(1), hardware: format!("clone-{}", n / 2 * 2) }).unwrap();
    }
    assert_eq!(log.get(PRESS).clones(), MACHINES_MAX - 1);
    let split = |n, hardware, to| Change::Moved(token_to_move(n, (PRESS, 1, Some(hardware)), to));
    assert!(log.apply(split(1, "clone-0", PRESS)).is_err() && log.apply(split(1, "unknown", "b")).is_err());
    log.apply(split(1, "clone-0", "b")).unwrap();
    assert_eq!((log.new_id(1, "clone-0", u64::MAX), log.new_id(1, "first", 0)), (Some("b"), None));
    log.join("b", 2, 1).unwrap();
    assert_eq!((log.clean_up(), &log.get("b").profile), (vec![], &groups(&["plant"])));
    assert_eq!(log.new_id(1, "clone-0", log.1), None, "a backup from before the rename is a new clone");
    log.apply(Change::Approved { key: key(1), machine: Some("clone-2".into()), cut: None }).unwrap();
    let registration = log.get(PRESS).registration.as_ref().unwrap();
    assert_eq!([registration.is_clone("first"), registration.is_clone("clone-2")], [true, false]);
}

#[test]
fn revocation_ends_the_renames_of_its_clones() {
    let mut log = Log::new();
    log.join(PRESS, 1, 0).unwrap();
    log.apply(Change::MachineSeen { key: key(1), hardware: "clone".into() }).unwrap();
    log.apply(Change::Moved(token_to_move(1, (PRESS, 1, Some("clone")), "b"))).unwrap();
    log.exclude(PRESS, ExclusionKind::Revoke);
    assert_eq!(log.join("b", 2, 1), Err(JoinRefusal::Token));
}

#[test]
fn spare_that_replaces_a_gateway_is_retired_but_its_tags_stay_valid() {
    let mut log = Log::new();
    log.join(PRESS, 1, 0).unwrap();
    log.join("spare", 2, 0).unwrap();
    log.exclude(PRESS, ExclusionKind::Replace(Some(token_to_move(1, ("spare", 2, None), PRESS).into())));
    assert_eq!(log.clean_up(), [withdrawal(PRESS, 1), withdrawal("spare", 2)]);
    log.join(PRESS, 3, 1).unwrap();
    assert_eq!((log.get("spare").is_listed(), log.get("spare").role(&"spare".into())), (false, None));
    assert_eq!((log.secrets("spare"), log.new_id(2, "any", u64::MAX)), (Some(vec![true]), Some(PRESS)));
    log.exclude("spare", ExclusionKind::Remove);
    assert_eq!(log.secrets("spare"), Some(vec![false]));
}

#[test]
fn untagged_events_count_only_from_before_a_gateway_joined() {
    let mut log = Log::new();
    assert_eq!([log.join(ON_ITS_OWN, 1, 0), log.join(PRESS, 2, 0)], [Ok(()); 2]);
    assert_eq!(
        [ON_ITS_OWN, PRESS].map(|gateway| log.get(gateway).sender(true).unwrap().untagged_until.is_some()),
        [true, false]
    );
    log.exclude(ON_ITS_OWN, ExclusionKind::Revoke);
    assert!(log.clean_up().contains(&Cleanup::Withdraw { gateway: ON_ITS_OWN.into(), role: ON_ITS_OWN.into() }));
}

#[test]
fn only_the_key_that_has_joined_reports() {
    let mut log = Log::new();
    assert_eq!(log.report(PRESS, 1), Err(ReportRejection::NotJoined));
    log.join(PRESS, 1, 0).unwrap();
    assert_eq!(log.report(PRESS, 2), Err(ReportRejection::KeyConflict { key: key(2).id() }));
    assert_eq!(log.report(PRESS, 1), Ok(()));
    log.exclude(PRESS, ExclusionKind::Remove);
    assert_eq!((log.report(PRESS, 2), log.0.keys.conflict(&PRESS.into())), (Err(ReportRejection::NotJoined), None));
}

#[test]
fn leaked_token_is_revoked_with_its_renamed_and_forgotten_gateways() {
    let mut log = Log::new();
    log.apply(Change::TokenCreated(token(1))).unwrap();
    assert_eq!([log.join("a", 1, 0), log.join("honest", 2, 1), log.show_receipt("restored", 3, 5)], [Ok(()); 3]);
    log.apply(Change::Moved(token_to_move(2, ("a", 1, None), "renamed"))).unwrap();
    log.join("renamed", 4, 2).unwrap();
    log.show_receipt("honest", 5, u64::MAX).unwrap();
    log.apply(Change::GatewaysRevoked { token: token(0).digest, cut: Cut::default() }).unwrap();
    assert_eq!(["a", "renamed", "restored"].map(|gateway| log.get(gateway).standing), [Standing::Revoked; 3]);
    assert_eq!((log.report("honest", 2), log.get("honest").needs_approval()), (Ok(()), false));
    assert_eq!(
        (log.join("b", 6, 0), log.show_receipt("c", 7, 5)),
        (Err(JoinRefusal::Token), Err(JoinRefusal::Revoked))
    );
}

#[test]
fn records_from_before_only_joined_gateways_were_managed_do_no_harm() {
    let pin = format!(r#"{{"version":1,"at_ms":1,"by":"","change":{{"pinned":[["a","{}"]]}}}}"#, key(1));
    assert_matches!(Record::decode(pin.as_bytes()), Err(RecordError::Unreadable));
    let exclusion = Exclusion { gateway: PRESS.into(), kind: ExclusionKind::Revoke, cut: Cut::default() };
    let record = Record::new(1, "", Change::Excluded(Box::new(exclusion)));
    let old = String::from_utf8(record.encode()).unwrap().replace(r#""kind""#, r#""first_key":null,"mark":"m","kind""#);
    assert_eq!(Record::decode(old.as_bytes()).unwrap(), record);
}

#[test]
fn record_of_a_newer_format_is_told_from_garbage() {
    assert_matches!(Record::decode(br#"{"version":2,"later":1}"#), Err(RecordError::Newer(2)));
    assert_matches!(Record::decode(br#"{"version":1}"#), Err(RecordError::Unreadable));
}

#[test]
fn name_keeps_the_shard_of_its_first_key() {
    let mut log = Log::new();
    log.join(PRESS, 17, 0).unwrap();
    let kind = ExclusionKind::Replace(Some(token_for(1, PRESS).into()));
    let cut = Cut::default();
    log.apply(Change::Excluded(Box::new(Exclusion { gateway: PRESS.into(), kind, cut }))).unwrap();
    log.join(PRESS, 40, 1).unwrap();
    let members = &log.0.members;
    assert_eq!([PRESS, "unknown"].map(|gateway| members.shard(&gateway.into()).0), [17, 0]);
    assert_eq!(members.last_shard(), Shard(17));
    // The random bits name the shards 17 and 3.
    assert_eq!([Shard(20), Shard::FIRST].map(|last| members.choose_shard(last, 16 << 32 | 2).0), [3, 0]);
}

#[test]
fn name_is_unique_and_never_the_id_of_another_gateway() {
    let rename = |id: &str, name: &str| Change::Described {
        gateway: id.into(),
        name: Some(name.to_owned()),
        groups: None,
        labels: BTreeMap::new(),
    };
    let mut log = Log::new();
    assert_eq!([log.join("a", 1, 0), log.join("b", 2, 0)], [Ok(()); 2]);
    log.apply(rename("a", "store")).unwrap();
    for taken in ["store", "Store", "A"] {
        assert!(log.apply(rename("b", taken)).is_err(), "{taken}");
    }
    assert_eq!(log.join("store", 3, 0), Err(JoinRefusal::NameTaken));

    log.exclude("a", ExclusionKind::Remove);
    assert!(log.apply(rename("b", "a")).is_err());
    log.apply(rename("b", "store")).unwrap();
    log.show_receipt("store", 3, 5).unwrap();
    assert!(log.0.members.names().by_id.is_empty());
}

#[test]
fn label_of_data_format_1_names_a_gateway_without_a_name() {
    let describe = |id: &str, name: Option<&str>, label: &str| Change::Described {
        gateway: id.into(),
        name: name.map(str::to_owned),
        groups: None,
        labels: [("name".to_owned(), label.to_owned())].into(),
    };
    let mut log = Log::new();
    assert_eq!([log.join("a", 1, 0), log.join("b", 2, 0), log.join("c", 3, 0)], [Ok(()); 3]);
    log.apply(describe("a", None, "Harbor")).unwrap();
    log.apply(describe("a", None, "Harbor store")).unwrap();
    log.apply(describe("b", Some("store-7"), "North")).unwrap();
    log.apply(describe("c", None, "Harbor store")).unwrap();
    assert_eq!(["a", "b", "c"].map(|id| log.0.members.names().name_of(id)), ["Harbor store", "store-7", "c"]);
    assert_eq!(log.get("c").profile.labels["name"], "Harbor store");
}

#[test]
fn join_token_gives_its_name_only_while_that_is_free() {
    let named = |n, name: &str| Change::TokenCreated(TokenSpec { name: Some(name.to_owned()), ..token(n) });
    let mut log = Log::new();
    log.apply(named(1, "Köln Süd")).unwrap();
    assert!(log.apply(named(2, "Köln Süd")).is_err());
    log.apply(named(2, "a")).unwrap();
    assert_eq!([log.join("a", 1, 1), log.join("b", 2, 2)], [Ok(()); 2]);
    assert_eq!(["a", "b"].map(|id| log.0.members.names().name_of(id)), ["Köln Süd", "b"]);
    for taken in ["KÖLN SÜD", "Köln  Süd", "Köln Süd\u{200b}", "b"] {
        assert!(log.apply(named(3, taken)).is_err(), "{taken}");
    }
}

#[test]
fn no_report_accounts_for_a_clone_after_a_restore() {
    let mut log = Log::new();
    assert_eq!([log.join("cloned", 1, 0), log.join("single", 2, 0)], [Ok(()); 2]);
    log.apply(Change::MachineSeen { key: key(1), hardware: "clone".into() }).unwrap();
    log.apply(Change::Restored { backup_ms: 5 }).unwrap();
    let awaited: Vec<_> = log.0.members.unheard().values().map(|machine| machine.key.clone()).collect();
    assert_eq!(awaited, [None, Some(key(2))]);
}

#[test]
fn lost_revocation_ends_its_key_and_spares_a_successor() {
    let joined_with = |key| {
        let mut log = Log::new();
        log.join(PRESS, key, 0).unwrap();
        log
    };
    let exclusion = Exclusion { gateway: PRESS.into(), kind: ExclusionKind::Revoke, cut: Cut::default() };
    let lost = Record::new(25, "anna", Change::Excluded(Box::new(exclusion)));
    let revocation = revocation_by(&joined_with(1).0.members, &lost, &lost.encode()).unwrap();
    for (mut log, standing) in
        [(joined_with(1), Standing::Revoked), (Log::new(), Standing::Revoked), (joined_with(2), Standing::Joined)]
    {
        log.apply(Change::RevokedAgain(Box::new(revocation.clone()))).unwrap();
        assert_eq!(log.0.members.get(&PRESS.into()).unwrap().standing, standing);
        assert_eq!(log.join("other", 1, 0), Err(JoinRefusal::Revoked));
    }
}

fn metered() -> Profile {
    Profile { is_metered: true, ..Profile::default() }
}

#[test]
fn id_stays_metered_until_it_is_removed() {
    let mut log = Log::new();
    log.apply(Change::TokenCreated(TokenSpec { profile: metered(), ..token(1) })).unwrap();
    log.join("spare", 1, 1).unwrap();
    log.join(PRESS, 2, 0).unwrap();
    assert!(!log.get(PRESS).profile.is_metered);

    // The spare brings its SIM card along.
    let take_over = token_to_move(2, ("spare", 1, None), PRESS);
    log.exclude(PRESS, ExclusionKind::Replace(Some(Box::new(take_over))));
    log.join(PRESS, 3, 2).unwrap();
    assert_eq!(log.get(PRESS).profile, Profile { is_metered: true, ..groups(&["plant"]) });

    log.exclude(PRESS, ExclusionKind::Remove);
    assert!(!log.get(PRESS).profile.is_metered);
}

#[test]
fn receipt_makes_a_prepared_id_metered_again() {
    let mut log = Log::new();
    let north = Some(vec!["north".to_owned()]);
    log.apply(Change::Described { gateway: PRESS.into(), name: None, groups: north, labels: BTreeMap::new() }).unwrap();
    let receipt = Permit::Receipt { profile: metered(), joined_ms: 25, token: None, has_moved: false };
    log.join_with(PRESS, 1, receipt).unwrap();
    assert_eq!(log.get(PRESS).profile, Profile { is_metered: true, ..groups(&["north"]) });
}
