//! Finds the erasures and revocations that a restore would undo, and applies those that the operator confirms.
//!
//! An order is *later* if another snapshot has it, and the restored one does not. No date decides that, because a
//! stolen server dates its snapshots as it likes.

use std::collections::BTreeSet;
use std::io::{self, IsTerminal as _};

use clap::Args;

use crate::server::clusters::block_on;
use crate::terminal::error::CliError;
use crate::terminal::output::{confirm, print};
use crate::terminal::table::table;
use crate::terminal::text::{escape_control, pluralize};
use tidegate_api::erasures::Erasure;
use tidegate_backup::BackupError;
use tidegate_backup::restore::{OpenBackup, SnapshotView, may_pass};
use tidegate_cloud_config::CloudConfig;
use tidegate_common::event::Timestamp;
use tidegate_common::sys::clock::Clock;
use tidegate_control::state::time;
use tidegate_control::{FleetCopy, Order, OrderSubject};
use tidegate_identity::devices_file::{self, Device};
use tidegate_pulsar::names;

/// A thief cannot make a second order with the same 64 bits.
const ID_DIGITS: usize = 16;
/// Maximum number of later orders. It leaves room for the revocation of every gateway.
const ORDERS_MAX: usize = 2 * tidegate_control::state::membership::GATEWAYS_MAX;

#[derive(Args, Clone, Debug)]
pub struct OrderArgs {
    /// Later erasures and revocations to apply: all, none, or their IDs with commas [default: list them, and ask]
    #[arg(long, value_name = "ORDERS", value_delimiter = ',')]
    apply: Vec<String>,
}

#[derive(Default)]
pub struct LaterOrders {
    confirmed: Vec<Order>,
    declined: Vec<Order>,
}

/// The state of the fleet after a restore.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum FleetOutcome {
    Restored,
    /// Pulsar has survived with its own state.
    Kept,
}

struct ListedOrder {
    order: Order,
    text: String,
}

impl LaterOrders {
    /// Lists the later orders, and lets the operator choose. Writes nothing.
    pub fn choose(backup: &OpenBackup, args: &OrderArgs) -> Result<Self, CliError> {
        let found = find(backup)?;
        if !found.is_empty() {
            let rows: Vec<_> = found.iter().map(ListedOrder::row).collect();
            print("The backup has these orders, which this snapshot lacks. A thief can write any name and date.\n");
            print(&(table(&["ID", "DATED", "BY", "ORDER"], &rows) + "\n"));
        }
        let is_all = args.apply == ["all"];
        let is_listed = |id: &&String| found.iter().any(|listed| short_id(&listed.order) == **id);
        if !is_all
            && args.apply != ["none"]
            && let Some(unknown) = args.apply.iter().find(|id| !is_listed(id))
        {
            return Err(CliError::usage(format!(
                "no later order has the ID {unknown:?}, and nothing was restored; give --apply all, none, or listed IDs"
            )));
        }
        if !found.is_empty() && args.apply.is_empty() && !io::stdin().is_terminal() {
            return Err(CliError::usage(
                "nothing was restored; confirm each order in a terminal, or pass --apply all, --apply none, or \
                 --apply with the IDs of those that are yours",
            ));
        }
        let mut chosen = Self::default();
        for ListedOrder { order, text } in found {
            let is_confirmed = if args.apply.is_empty() {
                confirm(&format!("Apply {}: {}?", short_id(&order), escape_control(&text)))?
            } else {
                is_all || args.apply.contains(&short_id(&order))
            };
            if is_confirmed {
                chosen.confirmed.push(order);
            } else {
                chosen.declined.push(order);
            }
        }
        Ok(chosen)
    }

    /// Appends the confirmed orders to the restored topics, and finds out whether those have gone back.
    pub fn apply(&self, backup: &OpenBackup, config: &CloudConfig) -> Result<FleetOutcome, CliError> {
        if config.is_embedded && self.is_empty() {
            return Ok(FleetOutcome::Restored);
        }
        let tenant = &config.pulsar.tenant;
        let mut topics = FleetCopy::topics_with_orders(tenant);
        topics.extend([names::rollouts_topic(tenant), names::catalog_topic(tenant)]);
        let present = block_on(FleetCopy::read_topics(&config.pulsar, &topics))?.map_err(CliError::temporary)?;
        self.append_missing(&present, config)?;
        let is_kept =
            !config.is_embedded && present.is_ahead_of(&read(backup.snapshot(), tenant, &topics)?, &self.confirmed);
        Ok(if is_kept { FleetOutcome::Kept } else { FleetOutcome::Restored })
    }

    /// Like [`Self::apply`], if Pulsar is known to have the fleet.
    pub fn apply_to_survivor(&self, config: &CloudConfig) -> Result<FleetOutcome, CliError> {
        if !self.is_empty() {
            let placed = block_on(tidegate_clusters::place(config))?.map_err(CliError::temporary)?;
            let present = block_on(FleetCopy::read(&placed.pulsar))?.map_err(CliError::temporary)?;
            self.append_missing(&present, &placed)?;
        }
        Ok(FleetOutcome::Kept)
    }

    /// Returns the first lines of the restore's summary. `time` is that of the snapshot.
    pub fn summary(&self, outcome: FleetOutcome, time: &str) -> String {
        let mut out = match outcome {
            FleetOutcome::Restored => format!("Restored the server as it was at {time}.\n"),
            FleetOutcome::Kept => format!(
                "Restored the server's files as they were at {time}.\n\
                 The fleet did NOT go back, because Pulsar still has it. Gateways, rules, receivers, operators, \
                 documents and erasures stay as they are there.\n"
            ),
        };
        if !self.is_empty() {
            let applied = pluralize(self.confirmed.len(), "later order");
            out += &format!("It has applied {applied}, and left out {}.\n", self.declined.len());
        }
        out
    }

    fn is_empty(&self) -> bool {
        self.confirmed.is_empty() && self.declined.is_empty()
    }

    /// Fails if the broker has a declined order. The server would carry it out, and erase the restored events.
    fn append_missing(&self, present: &FleetCopy, config: &CloudConfig) -> Result<(), CliError> {
        if let Some(order) = self.declined.iter().find(|order| present.has(order)) {
            return Err(CliError::usage(format!(
                "Pulsar still has the order {}, so the fleet cannot go back behind it; apply it, or delete the tenant \
                 {} in Pulsar, and run this command again",
                short_id(order),
                config.pulsar.tenant
            )));
        }
        for order in self.confirmed.iter().filter(|order| !present.has(order)) {
            if let Some(refusal) = &config.control_plane.refusal {
                let id = short_id(order);
                return Err(CliError::usage(format!(
                    "leave out the order {id}, and repeat it later, because {refusal}"
                )));
            }
            block_on(order.append(&config.pulsar, Clock::system().unix_ms_or_zero()))?.map_err(CliError::temporary)?;
        }
        Ok(())
    }
}

impl ListedOrder {
    fn row(&self) -> Vec<String> {
        vec![short_id(&self.order), time(self.order.at_ms), self.order.by.clone(), self.text.clone()]
    }
}

fn find(backup: &OpenBackup) -> Result<Vec<ListedOrder>, CliError> {
    let restored = read_orders(backup.snapshot())?;
    let mut found = Vec::new();
    let mut seen = BTreeSet::new();
    let mut undone = BTreeSet::new();
    for other in backup.others() {
        let orders = match other.and_then(|other| read_orders(&other)) {
            Ok(copy) => copy.into_orders(),
            Err(error) if may_pass(&error) => return Err(error.into()),
            Err(error) => {
                print(&format!("warning: the erasures and revocations of another snapshot are unknown: {error}\n"));
                continue;
            }
        };
        undone.extend(orders.iter().filter(|order| order.is_undone).map(|order| order.id));
        for order in orders.into_iter().filter(|order| !restored.has(order) && seen.insert(order.id)) {
            found.extend(describe(&order.subject, &restored).map(|text| ListedOrder { order, text }));
        }
        if found.len() > ORDERS_MAX {
            found.truncate(ORDERS_MAX);
            print(&format!("warning: the backup has more than {ORDERS_MAX} later orders; the rest are left out\n"));
            break;
        }
    }
    for listed in found.iter_mut().filter(|listed| undone.contains(&listed.order.id)) {
        listed.text += " (its key was approved again later)";
    }
    Ok(found)
}

fn read_orders(snapshot: &SnapshotView) -> Result<FleetCopy, BackupError> {
    let topics = snapshot.topics();
    let tenant = topics.first().and_then(|topic| topic.split('/').nth(2)).unwrap_or_default();
    read(snapshot, tenant, &FleetCopy::topics_with_orders(tenant))
}

fn read(snapshot: &SnapshotView, tenant: &str, topics: &[String]) -> Result<FleetCopy, BackupError> {
    let mut copy = FleetCopy::default();
    for topic in topics {
        if !snapshot.for_each_entry(topic, |entry| copy.apply(tenant, topic, entry))? {
            let id = tidegate_backup::restore::short_id(&snapshot.snapshot.id);
            print(&format!("warning: {topic} is damaged in the snapshot {id}, so some of its orders may be unknown\n"));
        }
    }
    Ok(copy)
}

fn short_id(order: &Order) -> String {
    order.id.to_string().chars().take(ID_DIGITS).collect()
}

/// Returns `None` for a device list that takes nothing away from the `restored` one.
fn describe(subject: &OrderSubject, restored: &FleetCopy) -> Option<String> {
    match subject {
        OrderSubject::Erasure(erasure) => Some(describe_erasure(erasure)),
        OrderSubject::Access(text) => Some(text.clone()),
        OrderSubject::DeviceList(list) => {
            let before = restored.device_list(&list.owner).map_or("", |before| before.devices.as_str());
            let changes = describe_devices(before, &list.devices)?;
            Some(format!("take version {} of the device list of {}, which {changes}", list.version, list.owner))
        }
    }
}

fn describe_erasure(Erasure { gateway, device, from_ms, to_ms, reason, .. }: &Erasure) -> String {
    let device = device.as_ref().map_or_else(|| "ALL devices".to_owned(), |name| format!("the device {name}"));
    let gateway = gateway.as_deref().unwrap_or("every gateway");
    let from = from_ms.map(|ms| format!(" from {}", Timestamp::from_unix_ms(ms))).unwrap_or_default();
    format!("erase {device} of {gateway}{from} until {}, for the reason {reason:?}", Timestamp::from_unix_ms(*to_ms))
}

/// A signed list can only be taken whole, so the text also names the devices that gain something.
fn describe_devices(before: &str, after: &str) -> Option<String> {
    let before = devices_file::parse("list", before).unwrap_or_default();
    let after = devices_file::parse("list", after).ok()?;
    let is_gone = |old: &&Device| after.iter().all(|new| new.name != old.name);
    let mut ended: Vec<&str> = before.iter().filter(is_gone).map(|old| old.name.as_str()).collect();
    let mut changed = Vec::new();
    for new in after.iter().filter(|new| !before.contains(new)) {
        let old = before.iter().find(|old| old.name == new.name);
        if new.disabled || old.is_some_and(|old| loses_credential(old, new)) {
            ended.push(&new.name);
        }
        if !new.disabled {
            changed.push(new.name.as_str());
        }
    }
    if ended.is_empty() {
        return None;
    }
    let others =
        if changed.is_empty() { String::new() } else { format!(", and adds or changes {}", changed.join(", ")) };
    Some(format!("ends credentials of {}{others}", ended.join(", ")))
}

fn loses_credential(old: &Device, new: &Device) -> bool {
    old.tokens.iter().any(|token| !new.tokens.contains(token))
        || (old.password.is_some() && old.password != new.password)
        || old.certificate != new.certificate
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn device_list_is_an_order_only_if_it_takes_something_away() {
        let door = "[[device]]\nname = \"door\"\n";
        let pump = "[[device]]\nname = \"pump\"\n";
        assert_eq!(describe_devices(door, &format!("{door}{pump}")), None);
        assert_eq!(describe_devices(door, "").unwrap(), "ends credentials of door");
        let blocked = describe_devices(door, &format!("{door}disabled = true\n{pump}"));
        assert_eq!(blocked.unwrap(), "ends credentials of door, and adds or changes pump");
    }
}
