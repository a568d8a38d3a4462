//! Bounds how many subscriptions one message can match, without limiting the number of subscriptions. `[pure]`
//!
//! The *form* of a filter is the position of its wildcards. At most one filter of each form matches a given topic: of
//! all filters like `tele/{device}/+`, only `tele/lamp/+` matches `tele/lamp/state`. Routing a message to a client with
//! 20,000 filters of one form is therefore as cheap as with one filter. Only many different forms make routing
//! expensive.

use std::hash::{DefaultHasher, Hash, Hasher};

use crate::topic::Filter;
use tidegate_common::event::topic::TOPIC_LEVELS_MAX;

/// Number of topic filter levels that count as one subscription toward `Limits::max_matches`.
///
/// The count is rounded up. Deep filters cost more to route, because each level can be a tree node that routing must
/// visit.
const LEVELS_PER_MATCH: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Form {
    /// Bit n is set if level n of the filter is `+`.
    plus: u128,
    /// Hash of the share name, or 0 if the subscription is not shared. Each group gets its own copy of a message.
    group: u64,
    /// Number of levels before the `#`, if the filter has one.
    before_hash: Option<u8>,
    matches: u8,
}

fn cost(levels: usize) -> u8 {
    levels.div_ceil(LEVELS_PER_MATCH) as u8
}

const _: () = assert!(TOPIC_LEVELS_MAX <= u128::BITS as usize);

impl Form {
    fn of(filter: Filter<'_>) -> Self {
        let mut plus = 0;
        let mut before_hash = None;
        let mut levels = 0;
        for level in filter.pattern().split('/') {
            match level {
                "+" => plus |= 1 << levels,
                "#" => before_hash = Some(levels as u8),
                _ => {}
            }
            levels += 1;
        }
        let hash = |name: &str| {
            let mut hasher = DefaultHasher::new();
            name.hash(&mut hasher);
            hasher.finish().max(1)
        };
        Self { plus, group: filter.group().map_or(0, hash), before_hash, matches: cost(levels) }
    }

    /// Replaces levels of `topic` with `+` and `#` at this layout's wildcard positions. For example, `a/b/c` becomes
    /// `a/+/c`.
    ///
    /// Returns `None` if no filter with this layout matches the topic.
    fn filter(&self, topic: &[&str]) -> Option<String> {
        let named = self.before_hash.map_or(topic.len(), usize::from);
        let is_plus = |level: usize| self.plus.checked_shr(level as u32).is_some_and(|bits| bits & 1 == 1);
        let is_longer = u128::BITS - self.plus.leading_zeros() > named as u32;
        if self.group != 0 || named > topic.len() || is_longer {
            return None;
        }
        let names = topic[..named].iter().enumerate();
        let mut levels: Vec<&str> = names.map(|(n, name)| if is_plus(n) { "+" } else { *name }).collect();
        levels.extend(self.before_hash.map(|_| "#"));
        (cost(levels.len()) == self.matches).then(|| levels.join("/"))
    }
}

/// The distinct wildcard layouts (positions of `+` and `#`) of a session's topic filters, used to bound how many
/// subscriptions one message can match.
#[derive(Debug, Default)]
pub(super) struct Forms {
    /// Each wildcard layout with the number of filters that use it. Most sessions have one to three layouts.
    each: Vec<(Form, u32)>,
}

impl Forms {
    /// Returns an upper bound on how many of the session's subscriptions a single message can match.
    pub fn matches(&self) -> usize {
        self.each.iter().map(|(form, _)| usize::from(form.matches)).sum()
    }

    /// Returns how many more subscriptions a single message could match if the session also subscribed to `filter`.
    pub fn added_matches(&self, filter: Filter<'_>) -> usize {
        let form = Form::of(filter);
        if self.each.iter().any(|(known, _)| *known == form) { 0 } else { form.matches.into() }
    }

    pub fn add(&mut self, filter: Filter<'_>) {
        let form = Form::of(filter);
        match self.each.iter_mut().find(|(known, _)| *known == form) {
            Some((_, filters)) => *filters += 1,
            None => self.each.push((form, 1)),
        }
    }

    pub fn remove(&mut self, filter: Filter<'_>) {
        let form = Form::of(filter);
        if let Some(at) = self.each.iter().position(|(known, _)| *known == form) {
            self.each[at].1 -= 1;
            if self.each[at].1 == 0 {
                self.each.swap_remove(at);
            }
        }
    }

    /// Returns the topic filters that match `topic` and have their wildcards in the same positions as the session's
    /// subscriptions.
    ///
    /// The session need not subscribe to the results. Shared subscriptions are left out.
    pub fn filters(&self, topic: &str) -> Vec<String> {
        let levels: Vec<&str> = topic.split('/').collect();
        self.each.iter().filter_map(|(form, _)| form.filter(&levels)).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;
    use proptest::sample::select;

    use super::*;
    use tidegate_common::event::topic::matches;

    fn parse(text: &str) -> Filter<'_> {
        Filter::parse(text).unwrap()
    }

    fn filter() -> impl Strategy<Value = String> {
        let group = prop_oneof![3 => Just(""), 1 => select(&["$share/g/", "$share/h/"][..])];
        let levels = prop::collection::vec(select(&["a", "b", "", "+"][..]), 0..5);
        (group, levels, any::<bool>()).prop_map(|(group, mut levels, all_below)| {
            if all_below || levels.iter().all(|level| level.is_empty()) {
                levels.push("#");
            }
            group.to_owned() + &levels.join("/")
        })
    }

    proptest! {
        #![proptest_config(tidegate_common::cases!(2_000))]

        #[test]
        fn mqtt_filter_overlap_estimate_never_undercounts_filters_matching_a_topic(
            filters in prop::collection::btree_set(filter(), 1..40),
            topic in prop::collection::vec(select(&["a", "b", ""][..]), 2..6),
        ) {
            let (mut forms, topic) = (Forms::default(), topic.join("/"));
            for text in &filters {
                let (before, more) = (forms.matches(), forms.added_matches(parse(text)));
                forms.add(parse(text));
                prop_assert_eq!(forms.matches(), before + more);
            }
            let found: Vec<_> = filters.iter().filter(|text| matches(parse(text).pattern(), &topic)).collect();
            prop_assert!(found.len() <= forms.matches(), "{:?}", found);
            let unshared: BTreeSet<_> = found.into_iter().filter(|text| parse(text).group().is_none()).collect();
            let named = forms.filters(&topic);
            prop_assert_eq!(filters.iter().filter(|text| named.contains(text)).collect::<BTreeSet<_>>(), unshared);
            for text in &filters {
                forms.remove(parse(text));
            }
            prop_assert_eq!(forms.matches(), 0);
        }
    }

    #[test]
    fn mqtt_filters_that_cannot_match_the_same_topic_count_as_one_match() {
        let mut forms = Forms::default();
        for device in 0..20_000 {
            forms.add(parse(&format!("tele/{device}/+")));
            forms.add(parse(&format!("stat/{device}/power")));
        }
        assert_eq!(forms.matches(), 2);
        forms.add(parse(&vec!["+"; TOPIC_LEVELS_MAX].join("/")));
        assert_eq!(forms.matches(), 2 + TOPIC_LEVELS_MAX / LEVELS_PER_MATCH);
    }
}
