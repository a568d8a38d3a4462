//! Keeps the newest answers of gateways until operators fetch them. `[pure]`
//!
//! An *answer* is a gateway's reply to a request, such as one for its logs. It arrives in parts, numbered from 0.

use std::collections::{BTreeMap, VecDeque};

use crate::state::rollout::GatewayName;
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
        let answers = self.gateways.entry(gateway.clone()).or_default();
        answers.bytes += size(&part);
        self.bytes += size(&part);
        answers.parts.push_back((id, part));
        while self.gateways.get(&gateway).is_some_and(|answers| answers.bytes > GATEWAY_BYTES_MAX) {
            self.drop_oldest(&gateway);
        }
        while self.bytes > BYTES_MAX {
            let Some((largest, _)) = self.gateways.iter().max_by_key(|(_, answers)| answers.bytes) else { break };
            self.drop_oldest(&largest.clone());
        }
    }

    /// Returns the parts of the answer to the request `id`, up to the first missing one. If the gateway has answered
    /// again, only the newest answer counts.
    pub fn get(&self, gateway: &GatewayName, id: &str) -> Vec<&AnswerPart> {
        let mut parts = Vec::new();
        let Some(answers) = self.gateways.get(gateway) else { return parts };
        for (_, part) in answers.parts.iter().filter(|(request, _)| request == id) {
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
        let parts =
            self.gateways.iter().flat_map(|(gateway, answers)| answers.parts.iter().map(move |part| (gateway, part)));
        parts.map(|(gateway, (id, part))| (gateway.clone(), id.clone(), part.clone())).collect()
    }

    fn drop_oldest(&mut self, gateway: &GatewayName) {
        let Some(answers) = self.gateways.get_mut(gateway) else { return };
        let freed = answers.parts.pop_front().map_or(0, |(_, part)| size(&part));
        answers.bytes -= freed;
        self.bytes -= freed;
        if answers.parts.is_empty() {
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
        let mut answers = Answers::default();
        let gateway = GatewayName::from("a");
        for (index, bytes) in [(0, 1), (1, 1), (0, 2), (1, 3), (1, 3), (3, 4)] {
            answers.add(gateway.clone(), "id".into(), part(index, bytes));
        }
        assert_eq!(answers.get(&gateway, "id"), [&part(0, 2), &part(1, 3)]);
        assert!(answers.get(&GatewayName::from("b"), "id").is_empty());
    }

    #[test]
    fn gateways_that_flood_do_not_push_out_the_answer_of_another() {
        let mut answers = Answers::default();
        let quiet = GatewayName::from("quiet");
        answers.add(quiet.clone(), "id".into(), part(0, 1000));
        for n in 0..4000 {
            answers.add(GatewayName::from(format!("loud-{}", n % 100)), n.to_string(), part(0, 40_000));
        }
        assert!(answers.bytes <= BYTES_MAX);
        assert_eq!(answers.get(&quiet, "id").len(), 1);
    }
}
