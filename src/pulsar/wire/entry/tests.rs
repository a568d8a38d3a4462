//! Tests batches and compressed messages with correct and forged sizes and counts.

use prost::Message as _;
use pulsar::message::proto::EncryptionKeys;

use super::*;

const LIMITS: Limits = Limits { bytes: 1 << 20, messages: 1000, metadata_bytes: 1 << 20 };

fn batch(texts: &[&str]) -> Payload {
    let mut data = Vec::new();
    for text in texts {
        let single = SingleMessageMetadata {
            payload_size: text.len() as i32,
            partition_key: Some((*text).to_owned()),
            ..SingleMessageMetadata::default()
        };
        data.extend((single.encoded_len() as u32).to_be_bytes());
        data.extend(single.encode_to_vec());
        data.extend(text.as_bytes());
    }
    let metadata = MessageMetadata {
        num_messages_in_batch: Some(texts.len() as i32),
        publish_time: 7,
        ..MessageMetadata::default()
    };
    Payload { metadata, data: data.into() }
}

fn compressed(payload: &Payload, kind: CompressionType, data: Vec<u8>, claimed: usize) -> Payload {
    let (compression, uncompressed_size) = (Some(kind as i32), Some(claimed as u32));
    let metadata = MessageMetadata { compression, uncompressed_size, ..payload.metadata.clone() };
    Payload { metadata, data: data.into() }
}

#[test]
fn pulsar_batch_is_unpacked_with_every_compression() {
    let plain = batch(&["one", "", "three"]);
    let size = plain.data.len();
    let mut zlib = flate2::read::ZlibEncoder::new(&plain.data[..], flate2::Compression::fast());
    let mut zlibbed = Vec::new();
    zlib.read_to_end(&mut zlibbed).unwrap();
    let packed = [
        (CompressionType::None, plain.data.to_vec()),
        (CompressionType::Lz4, lz4_flex::block::compress(&plain.data)),
        (CompressionType::Zstd, zstd::bulk::compress(&plain.data, 1).unwrap()),
        (CompressionType::Zlib, zlibbed),
    ];
    for (kind, data) in packed {
        let messages = compressed(&plain, kind, data.clone(), size).messages(&LIMITS).unwrap();
        let texts: Vec<_> = messages.iter().map(|m| String::from_utf8_lossy(&m.data).into_owned()).collect();
        assert_eq!(texts, ["one", "", "three"], "{kind:?}");
        assert_eq!(messages[2].metadata.partition_key.as_deref(), Some("three"));
        assert_eq!(messages[0].metadata.publish_time, 7);
        if kind != CompressionType::None {
            for lie in [0, size - 1, size + 1] {
                let error = compressed(&plain, kind, data.clone(), lie).messages(&LIMITS).unwrap_err();
                assert_eq!(error.reason(), "damaged", "{kind:?} {lie}");
            }
        }
        let bomb = compressed(&plain, kind, data, u32::MAX as usize).messages(&LIMITS).unwrap_err();
        assert_eq!(bomb.reason(), "too-large");
    }
}

#[test]
fn truncated_or_miscounted_pulsar_batch_is_rejected() {
    let Payload { metadata, data } = batch(&["one", "two"]);
    for len in 0..data.len() {
        let cut = Payload { metadata: metadata.clone(), data: data.slice(..len) };
        assert_eq!(cut.messages(&LIMITS).unwrap_err().reason(), "damaged", "{len}");
    }
    for count in [i32::MIN, -1, 0, 1001, i32::MAX] {
        let metadata = MessageMetadata { num_messages_in_batch: Some(count), ..metadata.clone() };
        let error = Payload { metadata, data: data.clone() }.messages(&LIMITS).unwrap_err();
        assert_eq!(error.reason(), "not-as-sent-by-tidegate", "{count}");
    }
}

#[test]
fn chunked_and_encrypted_pulsar_entries_are_named_as_unsupported() {
    let read = |metadata| Payload { metadata, data: Bytes::from_static(b"x") }.messages(&LIMITS);
    let chunk = |size| MessageMetadata {
        num_chunks_from_msg: Some(2),
        total_chunk_msg_size: Some(size),
        ..MessageMetadata::default()
    };
    assert!(read(chunk(100)).unwrap_err().to_string().contains("chunk"));
    assert_eq!(read(chunk(i32::MAX)).unwrap_err().reason(), "too-large");
    let encrypted = MessageMetadata {
        encryption_keys: vec![EncryptionKeys { key: "k".into(), value: vec![1], metadata: Vec::new() }],
        ..MessageMetadata::default()
    };
    assert!(read(encrypted).unwrap_err().to_string().contains("encrypted"));
    let marker = MessageMetadata { marker_type: Some(1), ..MessageMetadata::default() };
    assert!(read(marker).unwrap().is_empty());
}
