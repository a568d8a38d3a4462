//! Tests the formats of joining.

use std::assert_matches;

use super::*;
use crate::artifact::{CaCertificate, Envelope, Rejection, SecretKey, TrustBundle};

fn key(n: u8) -> SecretKey {
    SecretKey::from_seed(&[n; 32]).unwrap()
}

fn bundle(root: u8, ca: &[u8]) -> TrustBundle {
    let (cas, root_keys) = (vec![CaCertificate(ca.to_vec())], vec![key(root).public().clone()]);
    TrustBundle { cas, root_keys, ..TrustBundle::example() }
}

fn token(address: &str, gateway: Option<&str>) -> JoinToken {
    JoinToken {
        kind: TokenKind::Gateway,
        address: address.into(),
        ca: Fingerprint::of(b"first CA"),
        root: Fingerprint::of_key(key(1).public()),
        secret: SharedSecret::new([7; 32]),
        gateway: gateway.map(Into::into),
    }
}

#[test]
fn join_token_round_trips_and_any_cut_or_change_is_rejected() {
    for token in [token("cloud.example:443", None), token("[2001:db8::1]:6651", Some("press-7"))] {
        let text = token.reveal();
        assert_eq!(JoinToken::parse(&format!(" {text}\n"), TokenKind::Gateway), Ok(token));
        assert_eq!(JoinToken::parse(&text, TokenKind::Operator), Err(TokenError::OtherKind(TokenKind::Gateway)));
        for at in TokenKind::Gateway.prefix().len()..text.len() {
            let other = if &text[at..=at] == "2" { "3" } else { "2" };
            for bad in [text[..at].to_owned(), [&text[..at], other, &text[at + 1..]].concat()] {
                assert_eq!(JoinToken::parse(&bad, TokenKind::Gateway), Err(TokenError::Damaged), "{bad}");
            }
        }
    }
}

#[test]
fn join_token_accepts_only_bundles_of_its_root_that_list_its_ca() {
    let token = token("cloud.example:443", None);
    let verify =
        |bundle: &TrustBundle, signer| token.verify(&vec![bundle.to_envelope().signed_by(&key(signer))].into());
    let first = bundle(1, b"first CA");
    assert_eq!(verify(&first, 1), Ok(first.clone()));
    assert_matches!(verify(&first, 9), Err(TokenError::Bundle(Rejection::UnknownKey { .. })));
    assert_matches!(verify(&bundle(2, b"first CA"), 2), Err(TokenError::WrongRoot(_)));
    let mut replaced = bundle(1, b"second CA");
    assert_matches!(verify(&replaced, 1), Err(TokenError::WrongCa(_)));
    replaced.former_cas.push(token.ca);
    assert_eq!(verify(&replaced, 1), Ok(replaced));
}

#[test]
fn join_request_must_be_signed_by_the_key_that_it_names() {
    let request = JoinRequest {
        challenge: "c".into(),
        key: key(1).public().clone(),
        gateway: "press-7".into(),
        hardware: "00ff".into(),
        secret: Some(SharedSecret::new([7; 32])),
        receipt: None,
        cas: Vec::new(),
        tag_generation: String::new(),
    };
    let verify = |request: &JoinRequest, signer| JoinRequest::verify(request.signed_by(&key(signer)).as_bytes());
    assert_eq!(verify(&request, 1).unwrap(), request);
    assert!(verify(&request, 2).unwrap_err().to_string().contains("not signed"));
    assert!(
        verify(&JoinRequest { gateway: "a.b".into(), ..request.clone() }, 1).unwrap_err().to_string().contains("name")
    );
    assert!(
        verify(&JoinRequest { hardware: "\n".into(), ..request.clone() }, 1)
            .unwrap_err()
            .to_string()
            .contains("hardware")
    );
    let other_type = Envelope::with_payload_type("other", serde_json::to_vec(&request).unwrap()).signed_by(&key(1));
    assert!(JoinRequest::verify(other_type.encode().as_bytes()).is_err());
    assert!(!format!("{request:?}").contains("0707"));
}

#[test]
fn batch_tag_covers_the_secret_the_payload_and_its_encoding() {
    let secret = SharedSecret::new([7; 32]);
    let batch = BatchContent { payload: b"events", compression: 3, uncompressed_size: 9, num_messages_in_batch: 2 };
    let tag = secret.tag(&batch);
    assert!(secret.verifies(&batch, &tag) && !secret.verifies(&batch, ""));
    assert!(!SharedSecret::new([8; 32]).verifies(&batch, &tag));
    for changed in [
        BatchContent { payload: b"Events", ..batch },
        BatchContent { compression: 0, ..batch },
        BatchContent { uncompressed_size: 8, ..batch },
        BatchContent { num_messages_in_batch: 1, ..batch },
    ] {
        assert!(!secret.verifies(&changed, &tag), "{changed:?}");
    }
}
