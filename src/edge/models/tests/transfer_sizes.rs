//! Measures how many bytes are transferred when part of a model changes.

use std::time::Instant;

use super::round_trips::file;
use super::*;
use tidegate_common::testing::size;
use tidegate_fleet::chunks::ChunkSizes;
use tidegate_fleet::pack::{LEVEL, PIECE_BYTES_MAX};

/// Generates f32 weights around zero that use all mantissa bits, like trained weights.
fn weights(bytes: usize, seed: u64) -> Vec<u8> {
    let noise = file(seed, bytes * 2, 0);
    let (pairs, _) = noise.as_chunks::<8>();
    let weight = |pair: &[u8; 8]| {
        let [a, b] = [0, 4].map(|at| u32::from_le_bytes(std::array::from_fn(|n| pair[at + n])));
        (((f64::from(a) + f64::from(b)) / f64::from(u32::MAX) - 1.0) as f32 * 0.1).to_le_bytes()
    };
    pairs.iter().flat_map(weight).collect()
}

/// Generates 8-bit weights around zero, like those of a quantized model.
fn quantised(bytes: usize, seed: u64) -> Vec<i8> {
    let noise = file(seed, bytes * 4, 0);
    let sum = |four: &[u8; 4]| four.iter().map(|byte| i16::from(*byte) - 128).sum::<i16>();
    noise.as_chunks::<4>().0.iter().map(|four| (sum(four) / 5) as i8).collect()
}

/// Returns the size in bytes of one of the file's 100 tensors.
fn tensor(file: &[u8]) -> usize {
    file.len() / 100 / 4 * 4
}

type Change = fn(&mut Vec<u8>);

const CHANGES: [(&str, Change); 5] = [
    ("in place: one run of 5 %", |file| {
        let (at, length) = (file.len() / 3, file.len() / 20);
        let new = weights(length, 77);
        file[at..at + new.len()].copy_from_slice(&new);
    }),
    ("inserted: 5 % more in the middle", |file| {
        let at = file.len() / 2 + 1;
        let new = weights(file.len() / 20, 78);
        file.splice(at..at, new);
    }),
    ("weights perturbed everywhere in 5 of 100 tensors", |file| {
        let tensor = tensor(file);
        for n in [3, 21, 50, 77, 98] {
            for quad in file[n * tensor..(n + 1) * tensor].as_chunks_mut::<4>().0 {
                *quad = (f32::from_le_bytes(*quad) * 1.01 + 1e-5).to_le_bytes();
            }
        }
    }),
    ("moved: 5 % from the front to the end", |file| {
        let length = file.len() / 20;
        file.rotate_left(length);
    }),
    ("metadata in front grows by 100 bytes, 5 % of tensors new", |file| {
        let tensor = tensor(file);
        let new = weights(5 * tensor, 79);
        let at = 40 * tensor;
        file[at..at + new.len()].copy_from_slice(&new);
        file.splice(0..0, [b'm'; 100]);
    }),
];

/// Publishes a first version and returns its transfer size relative to compressing the whole file as one frame at the
/// same level.
fn first_version(what: &str, bytes: &[u8]) -> (Published, f64) {
    let begin = Instant::now();
    let first = publish_as(1, bytes, &[], ChunkSizes::STANDARD, PIECE_BYTES_MAX);
    let took = begin.elapsed();
    let whole = zstd::bulk::compress(bytes, LEVEL).unwrap().len();
    let ratio = travels(&first) as f64 / whole as f64;
    println!(
        "{what}, {} bytes: {} chunks, {} messages, {} bytes; as one zstd frame {whole}: {ratio:.4} ({took:?})",
        bytes.len(),
        first.index.entries().len(),
        first.messages.len(),
        travels(&first)
    );
    (first, ratio)
}

fn travels(published: &Published) -> usize {
    published.messages.iter().map(Vec::len).sum()
}

#[test]
fn five_percent_model_change_transfers_at_most_fifteen_percent() {
    // The documented guarantee is for 50 MB.
    let megabytes = size(6, 6, 50);
    let bytes = weights(megabytes * 1_000_000, 1);
    let (first, ratio) = first_version("weights", &bytes);
    assert!(ratio <= 1.02, "the first version: {ratio}");
    for (what, change) in CHANGES {
        let mut changed = bytes.clone();
        change(&mut changed);
        let second = publish_as(2, &changed, &[&first], ChunkSizes::STANDARD, PIECE_BYTES_MAX);
        let of_file = travels(&second) as f64 / changed.len() as f64;
        let of_first = travels(&second) as f64 / travels(&first) as f64;
        println!("{what}: {:.2} % of the file, {:.2} % of the first version's pack", of_file * 100.0, of_first * 100.0);
        assert!(of_first <= 0.15, "{what}: {of_first}");
    }
}

/// For a repetitive model, one frame per piece compresses worse than one frame for the whole file.
#[test]
fn model_transfer_size_is_within_two_percent_of_whole_file_compression() {
    let eight_bits = quantised(size(300_000, 600_000, 600_000), 2);
    // The same weights as 32-bit floats, as many runtimes store them.
    let floats: Vec<u8> = eight_bits.iter().flat_map(|weight| (f32::from(*weight) * 0.00123).to_le_bytes()).collect();
    let eight_bits: Vec<u8> = eight_bits.iter().map(|weight| weight.to_le_bytes()[0]).collect();
    let models = [("8-bit weights", eight_bits), ("floats of 8-bit weights", floats)];
    for (what, bytes) in models {
        let (_, ratio) = first_version(what, &bytes);
        assert!(ratio <= 1.02, "the first version of {what}: {ratio}");
    }
}
