//! Checks the formats that cross the link against their frozen samples.

use std::assert_matches;

use serde::de::DeserializeOwned;
use strum::VariantArray as _;

use crate::alerts::LocalRules;
use crate::artifact::assignment::configuration_digest;
use crate::artifact::{
    Assignment, BundleChain, Command, DeviceList, Envelope, Fingerprint, GatewayRequest, InboxMessage, PayloadKind,
    SecretKey, Sha256Digest, TrustBundle, TrustStore,
};
use crate::chunks::{self, ChunkSizes};
use crate::delta::PackLayout;
use crate::hash::Hash;
use crate::join::{Greeting, JoinReply, JoinRequest, JoinToken, SharedSecret, TokenKind};
use crate::manifest::{Manifest, SignedManifest};
use crate::pack::{self, Body, PackHeaderReader};
use crate::parts;
use crate::raw::RawRange;
use crate::reason::ConfigFailureReason;
use crate::release::Release;
use crate::report::{GatewayReport, UnverifiedReport};
use tidegate_common::event::{content, time};
use tidegate_common::formats::{Sample, Unknown};
use tidegate_config::layers::{self, LayerDocument};
use tidegate_readings::rules::{self, Episode};
use tidegate_readings::summaries;

/// The seeds of the keys in [`TrustBundle::example`].
const ROOT: u8 = 1;
const ARTIFACT: u8 = 2;
const CONTROLLER: u8 = 3;

fn key(seed: u8) -> SecretKey {
    SecretKey::from_seed(&[seed; 32]).unwrap()
}

fn trust() -> TrustStore {
    TrustStore::of_bundle(&TrustBundle::example())
}

fn first<T: DeserializeOwned>(sample: &str) -> T {
    serde_json::from_str(&Sample::named(sample).values()[0].to_string()).unwrap()
}

#[test]
fn instructions_keep_their_formats_and_refuse_unknown_fields() {
    Sample::named("assignment.json").check_json::<Assignment>(Unknown::Refused);
    Sample::named("command.json").check_json::<Command>(Unknown::Refused);
    Sample::named("device-list.json").check_json::<DeviceList>(Unknown::Refused);
    Sample::named("request.json").check_json::<GatewayRequest>(Unknown::Refused);
    Sample::named("rules.json").check_json::<rules::RuleSet>(Unknown::Refused);
    Sample::named("manifest.json").check_json::<Manifest>(Unknown::Refused);
}

#[test]
fn messages_for_renewals_and_upgrades_keep_their_formats_and_ignore_unknown_fields() {
    Sample::named("trust-bundle.json").check_json::<TrustBundle>(Unknown::Ignored);
    Sample::named("release.json").check_json::<Release>(Unknown::Ignored);
    Sample::named("greeting.json").check_json::<Greeting>(Unknown::Ignored);
    Sample::named("join-request.json").check_json::<JoinRequest>(Unknown::Ignored);
    Sample::named("join-reply.json").check_json::<JoinReply>(Unknown::FieldsIgnored);
}

#[test]
fn reports_and_answers_keep_their_formats_and_ignore_unknown_fields() {
    Sample::named("report.json").check_json::<GatewayReport>(Unknown::FieldsIgnored);
    Sample::named("episode.json").check_json::<Episode>(Unknown::FieldsIgnored);
    Sample::named("traffic-sample.json").check_json::<crate::traffic::TrafficSample>(Unknown::FieldsIgnored);
    Sample::named("raw-range.json").check_json::<RawRange>(Unknown::FieldsIgnored);
}

#[test]
fn local_rules_in_a_report_are_read_unless_they_are_invalid() {
    let reports = Sample::named("report.json").values();
    let json = reports.iter().find_map(|report| report["what"]["present"]["health"]["alerts"]["local_rules"].as_str());
    let local = LocalRules::parse(json.unwrap()).unwrap();
    assert!(local.switching.contains(&local.set.rules[0].name));
    assert!(LocalRules::parse(&json.unwrap().replace("siren", "no name")).is_none());
}

#[test]
fn document_keeps_its_header_and_refuses_unknown_keys() {
    let text = Sample::named("document.toml").text();
    let document = LayerDocument::parse("document", &text).unwrap();
    assert!(document.header.version == Some(12) && document.header.expires.is_some());
    let group = LayerDocument::parse("document", "[document]\nversion = 1\ngroup = \"plant\"\n").unwrap();
    let labels = layers::Labels::from([("level".to_owned(), "debug".to_owned())]);
    assert!(layers::merge(&[&group, &document], "press-7", &labels).unwrap().contains("level = \"debug\""));
    assert!(layers::merge(&[&document], "press-7", &labels).is_err(), "it needs the group's layer");
    assert!(LayerDocument::parse("document", &text.replace("version", "later")).is_err());
}

#[test]
fn signed_messages_keep_their_formats() {
    let envelopes: Vec<_> = PayloadKind::VARIANTS
        .iter()
        .map(|&kind| Envelope::new(kind, b"{}".to_vec()).signed_by(&key(CONTROLLER)))
        .collect();
    let inbox = InboxMessage { assignment: envelopes[1].clone(), documents: vec![envelopes[0].clone()] };
    let request = JoinRequest { key: key(4).public().clone(), ..first("join-request.json") };
    let report: GatewayReport = first("report.json");
    let lines = [
        BundleChain::from(envelopes.clone()).encode().trim_end().to_owned(),
        inbox.encode(),
        request.signed_by(&key(4)),
        String::from_utf8(report.message(Some(&key(4)))).unwrap(),
    ];
    Sample::named("signed-messages.txt").check_bytes(lines.join("\n") + "\n");

    assert_eq!(BundleChain::decode(&lines[0]).unwrap().envelopes(), envelopes);
    assert!(trust().verify(envelopes[1].clone(), PayloadKind::Assignment).is_ok());
    assert_eq!(JoinRequest::verify(lines[2].as_bytes()).unwrap(), request);
    assert!(UnverifiedReport::parse(lines[3].as_bytes()).unwrap().has_valid_signature());

    let with_later_field = |json: &str| json.replacen('{', "{\"later\":1,", 1);
    assert_eq!(InboxMessage::decode(with_later_field(&lines[1]).as_bytes()).unwrap(), inbox);
    assert!(Envelope::decode(with_later_field(&envelopes[0].encode()).as_bytes()).is_err());
}

#[test]
fn join_tokens_keep_their_format() {
    let kinds = [(TokenKind::Gateway, Some("press-7".to_owned())), (TokenKind::Operator, None)];
    let lines = kinds.map(|(kind, gateway)| {
        let token = JoinToken {
            kind,
            address: "cloud.example:443".to_owned(),
            ca: TrustBundle::example().ca(),
            root: Fingerprint::of_key(key(ROOT).public()),
            secret: SharedSecret::new([0; 32]),
            gateway,
        };
        assert_eq!(JoinToken::parse(&token.reveal(), kind).as_ref(), Ok(&token));
        token.reveal() + "\n"
    });
    Sample::named("join-token.txt").check_bytes(lines.concat());
}

#[test]
fn model_pack_keeps_its_format() {
    let file = b"weights";
    let manifest = Manifest { size: file.len() as u64, blake3: Hash::of(file), ..first("manifest.json") };
    let envelope = manifest.sign(&key(ARTIFACT)).unwrap().encode();
    let signed = SignedManifest::verify(envelope.as_bytes(), &trust()).unwrap();
    let chunks = chunks::split(&file[..], ChunkSizes { min: 64, avg: 256, max: 1024 }).unwrap();
    let layout = PackLayout::of(&signed, &chunks, &[], pack::PIECE_BYTES_MAX).unwrap();
    let mut head = layout.head(&signed).remove(0);
    let piece = pack::encode_piece(1, 2, &[file]).unwrap();
    Sample::named("pack.hex").check_records([&head, &piece]);

    let Body::Head(part) = pack::decode(&head).unwrap().body else { panic!("no head") };
    let header = PackHeaderReader::default().push(0, part).unwrap().unwrap();
    assert_eq!((header.manifest, header.index), (envelope.into_bytes(), layout.index));
    let Body::Piece(piece) = pack::decode(&piece).unwrap().body else { panic!("no piece") };
    assert_eq!(piece.chunks().collect::<Vec<_>>(), [(Hash::of(file), &file[..])]);
    head[4] += 1;
    assert_matches!(pack::decode(&head), Err(pack::PackError::UnknownFormat));
}

/// Gateway and cloud each compute these, and compare the results.
#[test]
fn names_and_digests_never_change() {
    let assignment: Assignment = first("assignment.json");
    let secret = SharedSecret::new([7; 32]);
    let lines = [
        format!("key ID: {}", key(4).public().id()),
        format!("lane: {}", tidegate_config::EPISODES_LANE),
        format!("joining: {}", crate::join::PATH),
        format!("event types: {:?}", [rules::EVENT_TYPE, summaries::EVENT_TYPE]),
        format!("times: {:?}", [time::SENT_TIME, time::CLOCK, time::ORIGINAL_TIME, time::RECEIVED_TIME, time::WINDOW]),
        format!("scores: {:?}", [content::MODEL, content::SCORE, content::SHADOW_MODEL, content::SHADOW_SCORE]),
        format!("series: {}", content::SERIES),
        format!("reasons: {:?}", ConfigFailureReason::VARIANTS.iter().map(|reason| reason.code()).collect::<Vec<_>>()),
        format!("bundle: {}", first::<TrustBundle>("trust-bundle.json").full_version()),
        format!("configuration: {}", configuration_digest(&[Sha256Digest::of(b"")], &assignment.labels).unwrap()),
        format!("part: {:?}", parts::Body::of(&[1]).unwrap().digest()),
        format!("derived secret: {}", secret.derive("label").digest()),
    ];
    Sample::named("names.txt").check_bytes(lines.join("\n") + "\n");
}
