//! Compares the rules, receivers, series tables and labels of devices in a directory with those of the fleet.

use crate::client::cloud::CloudClient;
use crate::client::descriptions::{differences, receiver_differences, rule_differences, table_differences};
use crate::commands::config::difference::Difference;
use crate::commands::config::directory::earlier::{EarlierRevisions, Item};
use crate::commands::config::directory::secrets::sudo_hint;
use crate::commands::config::directory::{ALERTS_FILE, Directory, SERIES_FILE};
use crate::terminal::error::{CliError, EXIT_USAGE};
use tidegate_api::descriptions::{DescriptionsChange, DescriptionsView};
use tidegate_api::directories::ItemKind;
use tidegate_api::gateways::Names;
use tidegate_api::routes::Operation;
use tidegate_api::rules::{FleetReceivers, ReceiverSettings};
use tidegate_config::descriptions::{DescriptionsFile, device_line};
use tidegate_config::labels::{self, DeviceLabels, Labels};
use tidegate_config::receivers::Receiver;
use tidegate_config::secrets::HIDDEN;
use tidegate_readings::rules::Rule;

#[derive(Default)]
pub struct DescriptionsPlan {
    /// `None` if nothing can differ. A file may have other secrets than the server without any difference that is shown.
    pub change: Option<DescriptionsChange>,
    /// The files that differ.
    pub changed: Vec<&'static str>,
    pub difference: Difference,
    /// The rules that are new or changed.
    pub new_rules: Vec<Rule>,
    /// Whether rules go, and the directory is left without any.
    pub removes_all_rules: bool,
    /// The reason why the change cannot be made, although a plan can be shown.
    pub obstacle: Option<CliError>,
}

impl DescriptionsPlan {
    pub fn compare(cloud: &CloudClient, directory: &Directory) -> Result<Self, CliError> {
        let mut plan = Self::default();
        let earlier = &directory.earlier;
        if !directory.decides_rules() && !earlier.has_deleted(ItemKind::Receivers) {
            return Ok(plan);
        }
        let old: DescriptionsView = cloud.get(Operation::GetDescriptions)?;
        let names = directory.gateways.names();
        let mut change = DescriptionsChange { version: Some(old.version), ..DescriptionsChange::default() };

        let rules: Vec<Rule> = match &directory.alerts {
            Some(file) => {
                file.rules.iter().map(|it| Rule { gateway: names.id_of(&it.gateway), ..it.clone() }).collect()
            }
            None => old.rules.iter().filter(|rule| !earlier.is_deleted(Item::Rule(&rule.name))).cloned().collect(),
        };
        let mut lines = rule_differences(&old.rules, &rules);
        plan.removes_all_rules =
            !lines.is_empty() && directory.alerts.as_ref().is_none_or(|file| file.rules.is_empty());
        plan.new_rules.extend(rules.iter().filter(|rule| !old.rules.contains(rule)).cloned());
        change.rules = (!lines.is_empty()).then_some(rules);
        let listed = directory.alerts.as_ref().and_then(|file| file.receivers.clone());
        if listed.is_some() || earlier.has_deleted(ItemKind::Receivers) {
            match cloud.get::<FleetReceivers>(Operation::ListReceivers) {
                Ok(stored) => {
                    let wanted = listed.unwrap_or_else(|| remaining_receivers(&stored.items, earlier));
                    change.receivers = plan.compare_receivers(&stored.items, &wanted, directory, &mut lines);
                }
                Err(error) if error.code == EXIT_USAGE => {
                    plan.obstacle = Some(CliError::usage(format!("cannot compare the receivers: {error}")));
                }
                Err(error) => return Err(error),
            }
        }
        plan.add(ALERTS_FILE, &lines);

        let lines = match &directory.series {
            Some(file) => compare_series(&old, file, &names, &mut change),
            None => compare_series(&old, &remaining_series(&old, earlier), &Names::default(), &mut change),
        };
        plan.add(SERIES_FILE, &lines);
        plan.change = Some(change).filter(|change| !plan.changed.is_empty() || change.receivers.is_some());
        Ok(plan)
    }

    /// Whatever goes or changes needs consent, because an operator may have set it in the console.
    fn add(&mut self, file: &'static str, lines: &[String]) {
        if lines.is_empty() {
            return;
        }
        self.changed.push(file);
        self.difference.text += &format!("{file}:\n");
        for line in lines {
            self.difference.text += &format!("  {line}");
            if line.starts_with('-') {
                self.difference.removals.push(line.clone());
            }
        }
    }

    /// Adds the differences to `lines`. Returns the receivers to send, unless they are known to be the stored ones.
    fn compare_receivers(
        &mut self,
        stored: &[ReceiverSettings],
        wanted: &[Receiver],
        directory: &Directory,
        lines: &mut Vec<String>,
    ) -> Option<Vec<Receiver>> {
        let names = directory.gateways.names();
        let lines_before = lines.len();
        let mut receivers = wanted.to_vec();
        for receiver in &mut receivers {
            if let Some(gateway) = receiver.labels.get_mut("gateway") {
                *gateway = names.id_of(gateway);
            }
            let stored = stored.iter().find(|stored| stored.receiver.name == receiver.name);
            if !keep_unknown_secrets(receiver, stored) {
                self.obstacle = Some(CliError::usage(format!(
                    "{ALERTS_FILE}: the server lacks a secret of the receiver {}; set its variable: {}{}",
                    receiver.name,
                    directory.unset_for_alerts.join(", "),
                    sudo_hint()
                )));
            }
            let Some(stored) = stored else { continue };
            for (key, has_it, secret) in
                [("token", stored.has_token, &receiver.token), ("ca", stored.has_ca, &receiver.ca)]
            {
                if secret.as_ref().is_some_and(|secret| secret.is_empty() == has_it) {
                    let sign = if has_it { '-' } else { '+' };
                    lines.push(format!("{sign} [[notify]] name = {:?}, {key} = (hidden)\n", receiver.name));
                }
            }
        }
        let old = Vec::from_iter(stored.iter().map(|stored| stored.receiver.clone()));
        lines.extend(receiver_differences(&old, &receivers));
        let has_secret = |it: &Receiver| it.token.is_some() || it.ca.is_some() || it.url != it.without_secrets().url;
        (lines.len() > lines_before || receivers.iter().any(has_secret)).then_some(receivers)
    }
}

/// Returns the receivers that no deleted file has set.
fn remaining_receivers(stored: &[ReceiverSettings], earlier: &EarlierRevisions) -> Vec<Receiver> {
    let receivers = stored.iter().map(|stored| &stored.receiver);
    receivers.filter(|receiver| !earlier.is_deleted(Item::Receiver(&receiver.name))).cloned().collect()
}

/// Returns the tables and labels that no deleted file has set.
fn remaining_series(old: &DescriptionsView, earlier: &EarlierRevisions) -> DescriptionsFile {
    let mut tables = old.series.clone();
    tables.0.retain(|table| !earlier.is_deleted(Item::Table(table)));
    let mut all_labels = old.labels.clone();
    for (gateway, devices) in &mut all_labels {
        for (device, labels) in devices {
            labels.retain(|label, _| !earlier.is_deleted(Item::DeviceLabel { gateway, device, label }));
        }
    }
    DescriptionsFile { tables, labels: Some(all_labels) }
}

/// Lets `receiver` keep the stored secrets whose variables are not set. Returns `false` if the server lacks one.
fn keep_unknown_secrets(receiver: &mut Receiver, stored: Option<&ReceiverSettings>) -> bool {
    let lacks_token =
        receiver.token.take_if(|token| token == HIDDEN).is_some() && !stored.is_some_and(|it| it.has_token);
    let lacks_ca = receiver.ca.take_if(|ca| ca == HIDDEN).is_some() && !stored.is_some_and(|it| it.has_ca);
    if receiver.url == HIDDEN
        && let Some(stored) = stored
    {
        receiver.url.clone_from(&stored.receiver.url);
    }
    !lacks_token && !lacks_ca && receiver.url != HIDDEN
}

/// Puts the tables and labels that differ into `change`, and returns their lines.
fn compare_series(
    old: &DescriptionsView,
    file: &DescriptionsFile,
    names: &Names,
    change: &mut DescriptionsChange,
) -> Vec<String> {
    let mut tables = file.tables.clone();
    for table in &mut tables.0 {
        table.gateway = names.id_of(&table.gateway);
    }
    let mut lines = table_differences(&old.series, &tables);
    if tables != old.series {
        if lines.is_empty() {
            lines.push("! [[series]] has a new order\n".to_owned());
        }
        change.series = Some(tables);
    }
    let Some(listed) = &file.labels else { return lines };
    let mut new = DeviceLabels::new();
    for (gateway, devices) in listed {
        new.entry(names.id_of(gateway)).or_default().extend(devices.clone());
    }
    for (gateway, device, _) in labels::devices(&old.labels).chain(labels::devices(&new)) {
        let [before, after] = [&old.labels, &new].map(|all| labels::of_device(all, gateway, device));
        if before != after {
            let changes = labels::changes_between(before, after);
            change.labels.entry(gateway.clone()).or_default().insert(device.clone(), changes);
        }
    }
    for (gateway, device, changes) in labels::devices(&change.labels) {
        let [going, coming] = [&old.labels, &new].map(|all| {
            let mut labels: Labels = labels::of_device(all, gateway, device).clone();
            labels.retain(|name, _| changes.contains_key(name));
            Vec::from_iter(Some(labels).filter(|labels| !labels.is_empty()))
        });
        lines.extend(differences(&going, &coming, |it| {
            format!("{}: {}", names.name_of(gateway), device_line(device, it))
        }));
    }
    lines
}
