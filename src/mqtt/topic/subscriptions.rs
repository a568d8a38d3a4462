//! The subscription tree, which finds the subscribers of a topic. `[pure]`
//!
//! The tree has one branch per filter level, and is no deeper than `TOPIC_LEVELS_MAX`. Matching allocates nothing, and
//! visits only branches whose path matches a prefix of the topic, each at most once.

use std::collections::HashMap;
use std::sync::Arc;

use super::Filter;
use tidegate_common::event::topic::split_level;

/// Maximum number of child branches kept in a list before switching to a hash map.
const FEW_MAX: usize = 8;

/// The subscriptions of all clients. `K` identifies a subscriber, and `V` holds the options of one subscription.
#[derive(Debug)]
pub struct Subscriptions<K, V> {
    root: Branch<K, V>,
    all: usize,
    shared: usize,
}

/// A set of subscribers whose filter matches a topic. The order is deterministic, so that runs are reproducible.
#[derive(Debug, PartialEq, Eq)]
pub enum Match<'a, K, V> {
    /// Subscribers of one filter, each of which gets the message. A subscriber with several matching filters appears
    /// once per filter.
    Each(&'a [(K, V)]),
    /// A shared subscription (MQTT 5.0 §4.8.2): one of its members gets the message. Never empty.
    OneOf {
        /// The full filter, which identifies the group. The same share name with another pattern is a different group.
        filter: &'a Arc<str>,
        /// The members of the group, sorted by key.
        members: &'a [(K, V)],
    },
}

#[derive(Debug)]
struct Branch<K, V> {
    here: Option<Box<Slot<K, V>>>,
    below: Option<Box<Children<K, V>>>,
}

/// The children of a branch. They are boxed separately, because most branches are leaves.
#[derive(Debug)]
struct Children<K, V> {
    named: NamedChildren<K, V>,
    plus: Option<Box<Branch<K, V>>>,
    hash: Option<Box<Slot<K, V>>>,
}

/// The child branches for literal level names. Most branches have few, and a list is then as fast as a map in a third
/// of the memory.
#[derive(Debug)]
enum NamedChildren<K, V> {
    Few(Vec<(Box<str>, Branch<K, V>)>),
    /// A hash map for branches with many children. It uses the standard keyed hasher, because clients choose the topic
    /// names and could provoke collisions.
    #[allow(clippy::box_collection)] // an inline map would double the size of the common list variant
    Many(Box<HashMap<Box<str>, Branch<K, V>>>),
}

/// All subscriptions with the same pattern, both individual and shared.
#[derive(Debug)]
struct Slot<K, V> {
    each: Members<K, V>,
    /// Shared subscription groups, sorted by share name.
    groups: Vec<Group<K, V>>,
}

#[derive(Debug)]
pub struct Group<K, V> {
    name: Box<str>,
    filter: Arc<str>,
    members: Members<K, V>,
}

impl<K, V> Group<K, V> {
    /// Returns the full filter, including the `$share/` prefix.
    pub fn filter(&self) -> &Arc<str> {
        &self.filter
    }

    /// Returns the members sorted by key. Never empty.
    pub fn members(&self) -> &[(K, V)] {
        &self.members.0
    }
}

/// Subscribers sorted by key. They are stored in a vector, which is compact and fast to iterate over.
#[derive(Debug)]
struct Members<K, V>(Vec<(K, V)>);

impl<K: Copy + Ord, V> Subscriptions<K, V> {
    pub fn new() -> Self {
        Self { root: Branch::empty(), all: 0, shared: 0 }
    }

    /// Returns the number of subscriptions, including shared ones.
    pub fn len(&self) -> usize {
        self.all
    }

    pub fn is_empty(&self) -> bool {
        self.all == 0
    }

    pub fn shared_len(&self) -> usize {
        self.shared
    }

    /// Adds a subscription. If it already exists, replaces its options and returns the old ones [MQTT-3.8.4-3].
    pub fn insert(&mut self, filter: Filter<'_>, key: K, value: V) -> Option<V> {
        let old = self.root.slot(filter.pattern()).members(filter).insert(key, value);
        if old.is_none() {
            self.all += 1;
            self.shared += usize::from(filter.group().is_some());
        }
        old
    }

    pub fn remove(&mut self, filter: Filter<'_>, key: K) -> Option<V> {
        let old = self.root.remove(Some(filter.pattern()), filter.group(), key)?;
        self.all -= 1;
        self.shared -= usize::from(filter.group().is_some());
        Some(old)
    }

    /// Removes a subscriber's subscriptions. The caller supplies the filters, so that the tree need not be searched.
    pub fn remove_all<'a>(&mut self, filters: impl IntoIterator<Item = Filter<'a>>, key: K) {
        for filter in filters {
            self.remove(filter, key);
        }
    }

    /// Returns the group of a shared subscription, or `None` if it has no members.
    pub fn group(&self, filter: Filter<'_>) -> Option<&Group<K, V>> {
        let name = filter.group()?;
        let slot = self.root.find(filter.pattern())?;
        let at = slot.groups.binary_search_by(|group| (*group.name).cmp(name)).ok()?;
        slot.groups.get(at)
    }

    /// Calls `visit` for each set of subscribers whose filter matches `topic`.
    pub fn matches<'a>(&'a self, topic: &str, mut visit: impl FnMut(Match<'a, K, V>)) {
        let Some(below) = &self.root.below else { return };
        if topic.starts_with('$') {
            // A wildcard in the first level never matches a `$` topic [MQTT-4.7.2-1].
            let (level, rest) = split_level(topic);
            if let Some(branch) = below.named.get(level) {
                branch.matches(rest, &mut visit);
            }
        } else {
            self.root.matches(Some(topic), &mut visit);
        }
    }

    #[cfg(test)]
    pub(super) fn has_no_branches(&self) -> bool {
        self.root.is_empty()
    }
}

impl<K: Copy + Ord, V> Default for Subscriptions<K, V> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K: Copy + Ord, V> Branch<K, V> {
    fn empty() -> Self {
        Self { here: None, below: None }
    }

    fn is_empty(&self) -> bool {
        self.here.is_none() && self.below.is_none()
    }

    /// Returns the subscriber lists for a topic filter pattern, creating tree branches as needed.
    fn slot(&mut self, pattern: &str) -> &mut Slot<K, V> {
        let mut branch = self;
        for level in pattern.split('/') {
            let below = branch.below.get_or_insert_with(Box::default);
            branch = match level {
                "#" => return below.hash.get_or_insert_with(Box::default),
                "+" => below.plus.get_or_insert_with(|| Box::new(Branch::empty())),
                _ => below.named.get_or_insert(level),
            };
        }
        branch.here.get_or_insert_with(Box::default)
    }

    fn find(&self, pattern: &str) -> Option<&Slot<K, V>> {
        let mut branch = self;
        for level in pattern.split('/') {
            let below = branch.below.as_deref()?;
            branch = match level {
                "#" => return below.hash.as_deref(),
                "+" => below.plus.as_deref()?,
                _ => below.named.get(level)?,
            };
        }
        branch.here.as_deref()
    }

    /// Removes a subscription from this subtree, and prunes branches that become empty.
    fn remove(&mut self, rest: Option<&str>, group: Option<&str>, key: K) -> Option<V> {
        let Some(rest) = rest else { return Slot::remove(&mut self.here, group, key) };
        let below = self.below.as_mut()?;
        let (level, rest) = split_level(rest);
        let old = match level {
            "#" => Slot::remove(&mut below.hash, group, key)?,
            "+" => {
                let branch = below.plus.as_mut()?;
                let old = branch.remove(rest, group, key)?;
                if branch.is_empty() {
                    below.plus = None;
                }
                old
            }
            _ => {
                let branch = below.named.get_mut(level)?;
                let old = branch.remove(rest, group, key)?;
                if branch.is_empty() {
                    below.named.remove(level);
                }
                old
            }
        };
        if below.named.is_empty() && below.plus.is_none() && below.hash.is_none() {
            self.below = None;
        }
        Some(old)
    }

    /// Visits the matches in this subtree. `rest` holds the remaining topic levels, or `None` if the topic ends here.
    fn matches<'a>(&'a self, mut rest: Option<&str>, visit: &mut impl FnMut(Match<'a, K, V>)) {
        let mut branch = self;
        loop {
            let below = branch.below.as_deref();
            // Checked even if the topic ends here, since `a/#` matches `a`.
            if let Some(slot) = below.and_then(|below| below.hash.as_deref()) {
                slot.visit(visit);
            }
            let Some(levels) = rest else {
                if let Some(slot) = &branch.here {
                    slot.visit(visit);
                }
                return;
            };
            let Some(below) = below else { return };
            let (level, next) = split_level(levels);
            if let Some(plus) = &below.plus {
                plus.matches(next, visit);
            }
            match below.named.get(level) {
                Some(named) => (branch, rest) = (named, next),
                None => return,
            }
        }
    }
}

impl<K, V> Default for Children<K, V> {
    fn default() -> Self {
        Self { named: NamedChildren::Few(Vec::new()), plus: None, hash: None }
    }
}

impl<K, V> NamedChildren<K, V> {
    fn is_empty(&self) -> bool {
        match self {
            Self::Few(list) => list.is_empty(),
            Self::Many(map) => map.is_empty(),
        }
    }

    fn get(&self, name: &str) -> Option<&Branch<K, V>> {
        match self {
            Self::Few(list) => list.iter().find(|(known, _)| **known == *name).map(|(_, branch)| branch),
            Self::Many(map) => map.get(name),
        }
    }

    fn get_mut(&mut self, name: &str) -> Option<&mut Branch<K, V>> {
        match self {
            Self::Few(list) => list.iter_mut().find(|(known, _)| **known == *name).map(|(_, branch)| branch),
            Self::Many(map) => map.get_mut(name),
        }
    }

    fn get_or_insert(&mut self, name: &str) -> &mut Branch<K, V> {
        if let Self::Few(list) = self
            && list.len() == FEW_MAX
            && list.iter().all(|(known, _)| **known != *name)
        {
            *self = Self::Many(Box::new(list.drain(..).collect()));
        }
        match self {
            Self::Few(list) => {
                let at = list.iter().position(|(known, _)| **known == *name).unwrap_or_else(|| {
                    if list.len() == list.capacity() {
                        // Most branches have one child, but a vector would start with room for four.
                        list.reserve_exact(list.len().max(1));
                    }
                    list.push((name.into(), Branch { here: None, below: None }));
                    list.len() - 1
                });
                &mut list[at].1
            }
            Self::Many(map) => map.entry(name.into()).or_insert_with(|| Branch { here: None, below: None }),
        }
    }

    fn remove(&mut self, name: &str) {
        match self {
            Self::Few(list) => {
                list.retain(|(known, _)| **known != *name);
                list.shrink_to_fit();
            }
            Self::Many(map) => {
                map.remove(name);
                if map.len() <= FEW_MAX / 2 {
                    *self = Self::Few(map.drain().collect());
                } else if map.len() < map.capacity() / 4 {
                    map.shrink_to(map.len() * 2);
                }
            }
        }
    }
}

impl<K, V> Default for Slot<K, V> {
    fn default() -> Self {
        Self { each: Members(Vec::new()), groups: Vec::new() }
    }
}

impl<K: Copy + Ord, V> Slot<K, V> {
    fn members(&mut self, filter: Filter<'_>) -> &mut Members<K, V> {
        let Some(name) = filter.group() else { return &mut self.each };
        let at = match self.groups.binary_search_by(|group| (*group.name).cmp(name)) {
            Ok(at) => at,
            Err(at) => {
                let filter = filter.to_string().into();
                self.groups.insert(at, Group { name: name.into(), filter, members: Members(Vec::new()) });
                at
            }
        };
        &mut self.groups[at].members
    }

    fn remove(slot: &mut Option<Box<Self>>, group: Option<&str>, key: K) -> Option<V> {
        let this = slot.as_mut()?;
        let old = match group {
            None => this.each.remove(key)?,
            Some(name) => {
                let at = this.groups.binary_search_by(|group| (*group.name).cmp(name)).ok()?;
                let members = &mut this.groups[at].members;
                let old = members.remove(key)?;
                if members.0.is_empty() {
                    this.groups.remove(at);
                }
                old
            }
        };
        if this.each.0.is_empty() && this.groups.is_empty() {
            *slot = None;
        }
        Some(old)
    }

    fn visit<'a>(&'a self, visit: &mut impl FnMut(Match<'a, K, V>)) {
        if !self.each.0.is_empty() {
            visit(Match::Each(&self.each.0));
        }
        for Group { filter, members, .. } in &self.groups {
            visit(Match::OneOf { filter, members: &members.0 });
        }
    }
}

impl<K: Copy + Ord, V> Members<K, V> {
    fn insert(&mut self, key: K, value: V) -> Option<V> {
        match self.0.binary_search_by_key(&key, |(key, _)| *key) {
            Ok(at) => Some(std::mem::replace(&mut self.0[at].1, value)),
            Err(at) => {
                if self.0.is_empty() {
                    // Most filters have one subscriber; a vector would start with room for four.
                    self.0.reserve_exact(1);
                }
                self.0.insert(at, (key, value));
                None
            }
        }
    }

    fn remove(&mut self, key: K) -> Option<V> {
        let at = self.0.binary_search_by_key(&key, |(key, _)| *key).ok()?;
        let (_, old) = self.0.remove(at);
        if self.0.len() < self.0.capacity() / 4 {
            self.0.shrink_to(self.0.len() * 2);
        }
        Some(old)
    }
}

#[cfg(test)]
mod tests {
    use std::mem::size_of;

    use super::*;
    use tidegate_common::event::topic::TOPIC_LEVELS_MAX;

    /// Stand-in with the size of a QoS, flags and a subscription identifier.
    type Options = (Option<u32>, u8, u8);

    fn filter(text: &str) -> Filter<'_> {
        Filter::parse(text).unwrap()
    }

    fn keys(tree: &Subscriptions<u64, char>, topic: &str) -> Vec<(Option<String>, Vec<u64>)> {
        let mut found = Vec::new();
        tree.matches(topic, |matched| {
            let (group, members) = match matched {
                Match::Each(members) => (None, members),
                Match::OneOf { filter, members } => {
                    (Filter::parse(filter).unwrap().group().map(str::to_owned), members)
                }
            };
            found.push((group, members.iter().map(|(key, _)| *key).collect()));
        });
        found
    }

    #[test]
    fn mqtt_shared_subscriptions_form_one_group_per_share_name_and_filter() {
        let mut tree = Subscriptions::new();
        for (key, text) in
            [(2, "$share/g/a/+"), (1, "$share/g/a/+"), (1, "$share/g/a/b"), (1, "$share/h/a/b"), (3, "a/b")]
        {
            assert_eq!(tree.insert(filter(text), key, 'x'), None);
        }
        let group = |name: &str, keys: &[u64]| (Some(name.to_owned()), keys.to_vec());
        assert_eq!(keys(&tree, "a/b"), [group("g", &[1, 2]), (None, vec![3]), group("g", &[1]), group("h", &[1])]);
        assert_eq!(tree.insert(filter("$share/g/a/+"), 2, 'y'), Some('x'), "replaced");
        assert_eq!((tree.len(), tree.shared_len()), (5, 4));
        assert_eq!(tree.remove(filter("$share/g/a/b"), 2), None, "not a member of this one");
        assert_eq!(tree.remove(filter("a/+"), 2), None, "not without the group");
        assert_eq!(tree.remove(filter("$share/g/a/+"), 2), Some('y'));
        assert_eq!(keys(&tree, "a/c"), [group("g", &[1])]);
    }

    /// Threads have 2 MiB of stack. In a test build, where frames are largest, this runs in 64 KiB but not in 48 KiB.
    #[test]
    fn subscription_tree_matches_deepest_topic_filter_without_stack_overflow() {
        let work = || {
            let text = vec!["+"; TOPIC_LEVELS_MAX].join("/");
            let mut tree = Subscriptions::new();
            tree.insert(filter(&text), 1, 'x');
            assert_eq!(keys(&tree, &text.replace('+', "a")), [(None, vec![1])]);
            // A topic that is deeper than any filter.
            assert_eq!(keys(&tree, &"a/".repeat(60_000)), []);
            assert_eq!(tree.remove(filter(&text), 1), Some('x'));
            assert!(tree.has_no_branches());
            tree.insert(filter(&text), 1, 'x');
            drop(tree);
        };
        std::thread::Builder::new().stack_size(128 << 10).spawn(work).unwrap().join().unwrap();
    }

    #[test]
    fn subscription_tree_holds_twenty_thousand_filters_in_five_megabytes() {
        let mut tree: Subscriptions<u64, Options> = Subscriptions::new();
        let filters = |i: u64| [format!("devices/dev-{i:05}/commands"), format!("devices/dev-{i:05}/config/#")];
        for client in 0..10_000 {
            for text in filters(client) {
                tree.insert(filter(&text), client, (None, 1, 0));
            }
        }
        let full = tree.root.heap_bytes();
        assert!(full < 5_500_000, "{full}");
        for client in 1..10_000 {
            tree.remove_all(filters(client).iter().map(|text| filter(text)), client);
        }
        let left = tree.root.heap_bytes();
        assert_eq!(tree.len(), 2);
        assert!(left < 2_000, "{left}: nothing is kept for those who have gone");
    }

    /// Returns the bytes requested from the allocator. For the test above a counting allocator gave the same figure
    /// when all levels were maps.
    impl<K, V> Branch<K, V> {
        fn heap_bytes(&self) -> usize {
            let here = self.here.as_ref().map_or(0, |slot| slot.heap_bytes());
            let Some(below) = &self.below else { return here };
            let mut bytes = here + size_of::<Children<K, V>>();
            let one = |name: &str, branch: &Self| name.len() + branch.heap_bytes();
            bytes += match &below.named {
                NamedChildren::Few(list) => {
                    let names = list.iter().map(|(name, branch)| one(name, branch)).sum::<usize>();
                    list.capacity() * size_of::<(Box<str>, Self)>() + names
                }
                NamedChildren::Many(map) => {
                    // The bucket count is a power of two, with an eighth kept free. Each bucket has a control byte,
                    // plus 16 extra.
                    let buckets = (map.capacity() * 8 / 7).next_power_of_two();
                    let table = size_of_val(&**map) + buckets * (size_of::<(Box<str>, Self)>() + 1) + 16;
                    table + map.iter().map(|(name, branch)| one(name, branch)).sum::<usize>()
                }
            };
            bytes += below.plus.as_ref().map_or(0, |branch| size_of::<Self>() + branch.heap_bytes());
            bytes + below.hash.as_ref().map_or(0, |slot| slot.heap_bytes())
        }
    }

    impl<K, V> Slot<K, V> {
        fn heap_bytes(&self) -> usize {
            let groups =
                self.groups.iter().map(|g| g.name.len() + g.filter.len() + g.members.heap_bytes()).sum::<usize>();
            let list = self.groups.capacity() * size_of::<Group<K, V>>();
            size_of::<Self>() + self.each.heap_bytes() + list + groups
        }
    }

    impl<K, V> Members<K, V> {
        fn heap_bytes(&self) -> usize {
            self.0.capacity() * size_of::<(K, V)>()
        }
    }
}
