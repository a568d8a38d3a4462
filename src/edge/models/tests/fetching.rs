//! Tests the downloader against a broker with inexact seeks, dropped connections and corrupt packs.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use proptest::prelude::*;
use proptest::sample::Index;

use crate::fetch::{AHEAD_MAX, BAD_MAX, Content, Fetch, FetchAction, FetchEvent, ReadStart, budget};
use crate::plan::{FetchPlan, MissingParts};
use tidegate_fleet::pack::PIECE_BYTES_MAX;

#[derive(Clone, Copy, Debug)]
struct SimMessage {
    place: u32,
    bytes: u64,
    /// Whether the content is correct.
    good: bool,
    readable: bool,
}

#[derive(Clone, Debug)]
struct Topics {
    packs: BTreeMap<u64, Vec<SimMessage>>,
    plan: FetchPlan,
    /// Whether every pack is complete and uncorrupted.
    sound: bool,
}

fn topics() -> impl Strategy<Value = Topics> {
    let message = (1_u64..PIECE_BYTES_MAX as u64, any::<bool>());
    let fault = (any::<Index>(), 0_u8..4);
    let pack = (prop::collection::vec(message, 2..24), prop::option::weighted(0.15, fault));
    prop::collection::vec(pack, 1..4).prop_map(|packs| {
        let mut topics = Topics { packs: BTreeMap::new(), plan: FetchPlan::default(), sound: true };
        for (version, (messages, fault)) in (1..).zip(packs) {
            let message_count = messages.len() as u32;
            let stored = |(place, (bytes, _)): (u32, &(u64, bool))| SimMessage {
                place,
                bytes: *bytes,
                good: true,
                readable: true,
            };
            let mut all: Vec<SimMessage> = (0..).zip(&messages).map(stored).collect();
            let positions: BTreeSet<u32> =
                (0..).zip(&messages).skip(1).filter(|(_, (_, l))| *l).map(|(p, _)| p).collect();
            if let Some((at, fault)) = fault {
                let at = at.index(all.len());
                let hurts = positions.contains(&(at as u32));
                match fault {
                    0 => all[at].good = false,
                    1 => all[at].readable = false,
                    2 => drop(all.remove(at)),
                    _ => all.insert(at, all[at]), // a duplicate is harmless
                }
                topics.sound &= !hurts || fault == 3;
            }
            if !positions.is_empty() {
                topics.plan.packs.insert(version, MissingParts { message_count, positions });
            }
            topics.packs.insert(version, all);
        }
        topics
    })
}

/// The simulated broker and link, with the messages in flight.
struct Link<'t> {
    topics: &'t Topics,
    now_ms: u64,
    reader: Option<(u64, u64, usize)>,
    on_the_way: VecDeque<FetchEvent>,
    /// Request time and size of each message. The broker sends it at that time, though a slow link may deliver messages
    /// in bursts.
    sent: Vec<(u64, u64)>,
    fetched: BTreeMap<(u64, u32), u32>,
    reads: u32,
}

impl Link<'_> {
    fn act(&mut self, action: FetchAction, off: i64) {
        match action {
            FetchAction::Read { reader_id, pack, from } => {
                self.reads += 1;
                let all = &self.topics.packs[&pack];
                let at = match from {
                    ReadStart::Earliest => 0,
                    ReadStart::Position(place) => {
                        let exact = all.iter().position(|m| m.place >= place).unwrap_or(all.len()) as i64;
                        (exact + off).clamp(0, all.len() as i64) as usize
                    }
                };
                self.reader = Some((reader_id, pack, at));
            }
            FetchAction::Permit { reader_id } => {
                let (reading, pack, at) = self.reader.as_mut().expect("a permit without a reader");
                assert_eq!(*reading, reader_id);
                let event = match self.topics.packs[pack].get(*at) {
                    None => FetchEvent::End { reader_id },
                    Some(message) => {
                        let content = if message.readable {
                            Content::Part { position: message.place, filled: message.good }
                        } else {
                            Content::Unreadable
                        };
                        self.sent.push((self.now_ms, message.bytes));
                        *self.fetched.entry((*pack, message.place)).or_default() += 1;
                        FetchEvent::Message { reader_id, bytes: message.bytes, content }
                    }
                };
                *at += 1;
                self.on_the_way.push_back(event);
            }
            _ => panic!("{action:?} is nothing for a broker"),
        }
    }

    fn deliver(&mut self, fetch: &mut Fetch<'_>) {
        let Some(event) = self.on_the_way.pop_front() else { return };
        fetch.handle(event);
    }

    /// Asserts that no interval carries more than the rate plus a burst and `slack`.
    fn check_budget(&self, rate: u64, burst: u64, slack: u64) {
        for (n, (from, _)) in self.sent.iter().enumerate() {
            let mut bytes = 0;
            for (at, more) in &self.sent[n..] {
                bytes += more;
                let most = burst + slack + (at - from) * rate / 1000 + 1;
                assert!(bytes <= most, "{bytes} bytes in {} ms, at most {most}", at - from);
            }
        }
    }
}

proptest! {
    #![proptest_config(tidegate_common::cases!(1000))]

    #[test]
    fn model_download_completes_within_rate_limit_unless_published_data_is_bad(
        topics in topics(),
        rate in prop_oneof![1000_u64..100_000, 100_000_u64..100_000_000],
        // Faults per step: seek offset, whether the link drops, and stall duration.
        luck in prop::collection::vec((-3_i64..3, 0_u8..20, 0_u64..300), 1..60),
        perfect: bool,
        // Read-ahead limits, which vary with the link.
        ahead in prop::collection::vec(1..=AHEAD_MAX, 1..10),
    ) {
        let mut budget = budget(rate);
        let burst = budget.burst();
        let mut fetch = Fetch::new(topics.plan.clone(), &mut budget);
        let (on_the_way, sent, fetched) = (VecDeque::new(), Vec::new(), BTreeMap::new());
        let mut link = Link { topics: &topics, now_ms: 0, reader: None, on_the_way, sent, fetched, reads: 0 };
        let mut ended = None;
        let mut losses = 0;
        for step in 0..20_000 {
            let (off, event, wait) = luck[step % luck.len()];
            let mut allowed = ahead[step % ahead.len()];
            // Occasionally pause the download and then resume it.
            if event == 19 && !link.on_the_way.is_empty() {
                allowed = 0;
            }
            fetch.set_prefetch(allowed);
            if !perfect && event == 0 && losses < 50 {
                losses += 1;
                link.on_the_way.clear();
                link.reader = None;
                fetch.handle(FetchEvent::Lost);
            }
            match fetch.poll(link.now_ms) {
                FetchAction::Done => ended = Some(true),
                FetchAction::Abandon { .. } => ended = Some(false),
                FetchAction::Wait { until_ms: None } => {
                    prop_assert!(!link.on_the_way.is_empty(), "it waits for what will never come: {fetch:?}");
                    link.now_ms += wait;
                    link.deliver(&mut fetch);
                }
                FetchAction::Wait { until_ms: Some(until_ms) } => {
                    prop_assert!(until_ms > link.now_ms);
                    if event % 2 == 0 && !link.on_the_way.is_empty() {
link.deliver(&mut fetch)
} else {
link.now_ms = until_ms
}
                }
                action => {
                    let asked = matches!(action, FetchAction::Permit { .. });
                    link.act(action, if perfect { 0 } else { off });
                    if perfect && asked {
                        // Here, requests are abandoned only when a reader restarts.
                        prop_assert!(link.on_the_way.len() <= allowed as usize || link.reads > 1);
                    }
                }
            }
            prop_assert!(link.on_the_way.len() <= AHEAD_MAX as usize * (link.reads as usize + 1));
            if ended.is_some() {
                break;
            }
        }
        prop_assert!(ended.is_some(), "it never ends: {fetch:?}");
        if topics.sound {
            prop_assert_eq!(ended, Some(true), "a sound pack was given up: {:?}", fetch);
        }
        if ended == Some(true) {
            prop_assert!(fetch.missing().is_empty());
            prop_assert!(topics.plan.packs.iter().all(|(pack, w)| w.positions.iter().all(|p| link.fetched.contains_key(&(*pack, *p)))));
        } else {
            prop_assert!(link.reads <= (topics.packs.len() as u32 + 1) * 24 * (BAD_MAX + 1) + losses);
        }
        // Without link loss, no abandoned request is in flight. A duplicate is fetched along with its neighbors.
        link.check_budget(rate, burst, if perfect { 0 } else { u64::from(AHEAD_MAX) * PIECE_BYTES_MAX as u64 });
        let whole = topics.packs.iter().all(|(_, all)| (0..).zip(all).all(|(n, m)| m.place == n && m.good && m.readable));
        if perfect && whole && topics.sound {
            let wanted = |(pack, place): &(u64, u32)| topics.plan.needs(*pack, *place);
            prop_assert!(link.fetched.iter().all(|(at, times)| *times == 1 && wanted(at)), "{:?}", link.fetched);
        }
    }
}
