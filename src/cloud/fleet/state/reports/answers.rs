//! Keeps the newest answers of gateways until operators fetch them. Every process reads them from the reports. [pure]

use std::collections::{BTreeMap, VecDeque};

use crate::fleet::state::rollout::GatewayName;
use tidegate_fleet::artifact::request::{ANSWER_BYTES_MAX, AnswerPart};
use tidegate_fleet::names::ID_BYTES_MAX;

/// Memory limit for one gateway's answers, in bytes. Beyond it, that gateway loses its oldest ones.
const GATEWAY_BYTES_MAX: usize = 3 * ANSWER_BYTES_MAX;
/// Memory limit for all answers, in bytes. Beyond it, the gateway with the most loses its oldest.
const BYTES_MAX: usize = 64 << 20;
/// Estimated overhead of one part, in bytes.
const PART_BYTES: usize = 512;

#[derive(Default)]
pub struct Answers {
    gateways: BTreeMap<GatewayName, GatewayAnswers>,
    bytes: usize,
}

#[derive(Default)]
struct GatewayAnswers {
    /// The parts with the IDs of their requests, oldest first.
    parts: VecDeque<(String, AnswerPart)>,
    bytes: usize,
}

impl Answers {
    pub fn add(&mut self, gateway: GatewayName, id: String, part: AnswerPart) {
        if id.len() > ID_BYTES_MAX {
            return;
        }
        let own = self.gateways.entry(gateway.clone()).or_default();
        (own.bytes, self.bytes) = (own.bytes + size(&part), self.bytes + size(&part));
        own.parts.push_back((id, part));
        while self.gateways.get(&gateway).is_some_and(|own| own.bytes > GATEWAY_BYTES_MAX) {
            self.drop_oldest(&gateway);
        }
        while self.bytes > BYTES_MAX {
            let Some((largest, _)) = self.gateways.iter().max_by_key(|(_, own)| own.bytes) else { break };
            self.drop_oldest(&largest.clone());
        }
    }

    /// Returns the parts of the answer to `id` that follow each other from the newest part 0.
    pub fn get(&self, gateway: &GatewayName, id: &str) -> Vec<&AnswerPart> {
        let mut parts = Vec::new();
        for (_, part) in self.gateways.get(gateway).into_iter().flat_map(|own| &own.parts).filter(|(of, _)| of == id) {
            if part.index == 0 {
                parts.clear();
            }
            if part.index as usize == parts.len() {
                parts.push(part);
            }
        }
        parts
    }

    /// Returns all parts with their gateways and IDs, each gateway's oldest first.
    pub fn all(&self) -> Vec<(GatewayName, String, AnswerPart)> {
        let parts = self.gateways.iter().flat_map(|(gateway, own)| own.parts.iter().map(move |part| (gateway, part)));
        parts.map(|(gateway, (id, part))| (gateway.clone(), id.clone(), part.clone())).collect()
    }

    fn drop_oldest(&mut self, gateway: &GatewayName) {
        let Some(own) = self.gateways.get_mut(gateway) else { return };
        let freed = own.parts.pop_front().map_or(0, |(_, part)| size(&part));
        (own.bytes, self.bytes) = (own.bytes - freed, self.bytes - freed);
        if own.parts.is_empty() {
            self.gateways.remove(gateway);
        }
    }
}

fn size(part: &AnswerPart) -> usize {
    PART_BYTES + part.zstd.len() + part.error.as_deref().map_or(0, str::len)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn part(index: u32, bytes: usize) -> AnswerPart {
        AnswerPart { index, is_last: false, error: None, zstd: vec![0; bytes] }
    }

    #[test]
    fn a_repeated_answer_replaces_the_first_and_a_gap_ends_it() {
        let (mut answers, gateway) = (Answers::default(), GatewayName::from("a"));
        for (index, bytes) in [(0, 1), (1, 1), (0, 2), (1, 3), (1, 3), (3, 4)] {
            answers.add(gateway.clone(), "id".into(), part(index, bytes));
        }
        assert_eq!(answers.get(&gateway, "id"), [&part(0, 2), &part(1, 3)]);
        assert!(answers.get(&GatewayName::from("b"), "id").is_empty());
    }

    #[test]
    fn gateways_that_flood_do_not_push_out_the_answer_of_another() {
        let (mut answers, quiet) = (Answers::default(), GatewayName::from("quiet"));
        answers.add(quiet.clone(), "id".into(), part(0, 1000));
        for n in 0..4000 {
            answers.add(GatewayName::from(format!("loud-{}", n % 100)), n.to_string(), part(0, 40_000));
        }
        assert!(answers.bytes <= BYTES_MAX);
        assert_eq!(answers.get(&quiet, "id").len(), 1);
    }
}
