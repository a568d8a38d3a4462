//! `tidegate alerts set`, `remove` and `rules`: the fleet's alert rules.

use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};

use super::receivers;
use crate::client::cloud::{CloudArgs, CloudClient, ConfirmArgs, print_cloud_warnings};
use crate::client::descriptions::rule_differences;
use crate::client::rule_trial;
use crate::terminal::args::{label, one_of};
use crate::terminal::error::CliError;
use crate::terminal::output::print;
use crate::terminal::table::table;
use crate::terminal::text::{json_line, pluralize};
use tidegate_api::descriptions::{ChangedDescriptions, DescriptionsChange, DescriptionsView};
use tidegate_api::routes::Operation;
use tidegate_api::rules::{FleetRules, RuleStatus};
use tidegate_common::sys::duration::signed_millis;
use tidegate_config::fleet_rules::{default_rules, initial_rule};
use tidegate_config::labels;
use tidegate_config::units::parse_duration;
use tidegate_readings::rules::{Precondition, Rule, Severity, When};

const WHERE_RULES_RUN: &str = "rules about readings run on the gateways that have joined, and \
    \"tidegate alerts rules\" shows which lack them; events of other gateways and of other producers raise no \
    alerts on the server\n";

const SET_AFTER: &str = "\
Rules about readings run on the gateways, also without a link. They get there within seconds, without a restart. Events
of gateways that have not joined, and of other producers, raise no alerts on the server.

  tidegate alerts set freezer-warm --series temp --above -15 --for 10min --dry-run
  tidegate alerts set freezer-warm --series temp --above -15 --for 10min --group stores
  tidegate alerts set dry-run --series pressure --below 2 --for 30s --while running=true
  tidegate alerts set door-silent --when silent --series open --for 3d
  tidegate alerts set gateway-offline --for 30min
  tidegate alerts set audit-gap --enabled false

Only a rule in edge.toml or in a signed document can switch a siren or a relay. To keep the rules in a file, see
\"tidegate config apply --help\".

Exit codes: 0 success; 64 rejected; 75 the server is unreachable.";

#[derive(Subcommand, Clone, Debug)]
pub enum RulesCommand {
    /// List the rules, what they watch, whom they notify, and the gateways that lack them
    Rules(ListArgs),
    /// Add a rule, or change some of its keys
    #[command(after_long_help = SET_AFTER)]
    Set(Box<SetArgs>),
    /// Remove a rule, or the changes to a default rule
    Remove {
        /// Name of the rule
        name: String,
        #[command(flatten)]
        confirm: ConfirmArgs,
        #[command(flatten)]
        at: CloudArgs,
    },
    /// List, add, change or remove the receivers of notifications
    #[command(after_long_help = receivers::AFTER)]
    Receivers(receivers::ReceiversArgs),
}

#[derive(Args, Clone, Debug)]
pub struct ListArgs {
    /// Print the list as one JSON object
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    at: CloudArgs,
}

#[derive(Args, Clone, Debug)]
pub struct SetArgs {
    /// Name of the rule: lower-case letters, digits and -
    name: String,
    /// What the rule watches [default: value]
    #[arg(long, value_parser = one_of(&When::NAMES))]
    when: Option<When>,
    /// Name of the series; * matches any characters, here and in the next four options
    #[arg(long)]
    series: Option<String>,
    /// Only these devices
    #[arg(long)]
    device: Option<String>,
    /// Only these gateways
    #[arg(long)]
    gateway: Option<String>,
    /// Only the gateways in this group
    #[arg(long)]
    group: Option<String>,
    /// Only devices that have this label, or whose gateway has it; NAME= takes one out; can be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = label)]
    label: Vec<(String, String)>,
    /// Fire for a value above this, after scaling
    #[arg(long, value_name = "NUMBER", allow_negative_numbers = true)]
    above: Option<f64>,
    /// Fire for a value below this
    #[arg(long, value_name = "NUMBER", allow_negative_numbers = true)]
    below: Option<f64>,
    /// Fire for this state or number, such as true or OFF
    #[arg(long, value_name = "STATE", allow_negative_numbers = true)]
    equals: Option<String>,
    /// How far a value must be back within the limit for the alert to end
    #[arg(long, value_name = "NUMBER", allow_negative_numbers = true)]
    hysteresis: Option<f64>,
    /// Judge values only while another series has this value: SERIES=STATE, 'SERIES>NUMBER' or 'SERIES<NUMBER'
    #[arg(long = "while", value_name = "CONDITION")]
    precondition: Option<Precondition>,
    /// The device that has the series of --while [default: the watched device]
    #[arg(long, value_name = "DEVICE")]
    while_device: Option<String>,
    /// How long the condition must last, or alarms must stay away [default: 0s for a value, 1h for a silence, 30min for
    /// an alarm, otherwise 5min]
    #[arg(long = "for", value_name = "TIME", value_parser = parse_duration)]
    duration: Option<Duration>,
    /// How urgent its alerts are [default: warning]
    #[arg(long, value_parser = one_of(&Severity::NAMES))]
    severity: Option<Severity>,
    /// Whether the rule applies
    #[arg(long, value_name = "BOOL")]
    enabled: Option<bool>,
    /// Take this key out of the rule; can be repeated
    #[arg(long, value_name = "KEY")]
    unset: Vec<Key>,
    /// Change nothing, but show how often the rule would have fired in the last week
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    at: CloudArgs,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Key {
    Series,
    Device,
    Gateway,
    Group,
    Above,
    Below,
    Equals,
    Hysteresis,
    While,
    WhileDevice,
    For,
}

pub fn run(command: &RulesCommand) -> Result<(), CliError> {
    match command {
        RulesCommand::Rules(args) => list(args),
        RulesCommand::Set(args) => set(args),
        RulesCommand::Remove { name, confirm, at } => remove(name, &at.client()?, confirm.yes),
        RulesCommand::Receivers(args) => receivers::run(args),
    }
}

fn list(args: &ListArgs) -> Result<(), CliError> {
    let cloud = args.at.client()?;
    let mut rules: FleetRules = cloud.get(Operation::ListRules)?;
    if args.json {
        print(&json_line(&rules));
        return Ok(());
    }
    let names = cloud.names()?;
    for status in &mut rules.items {
        for gateway in status.lacking.names.iter_mut().chain(&mut status.local_on.names) {
            *gateway = names.name_of(gateway);
        }
    }
    let rows: Vec<_> = rules.items.iter().map(row).collect();
    print(&table(&["RULE", "SEVERITY", "CONDITION", "NOTIFIES", "WATCHES", "NOT YET ON"], &rows));
    print_cloud_warnings(&rules.warnings);
    Ok(())
}

fn row(status: &RuleStatus) -> Vec<String> {
    let RuleStatus { rule, condition, lacking, local_on, receivers, watched, .. } = status;
    let condition = if local_on.count == 0 { condition.clone() } else { format!("{condition}, local on {local_on}") };
    let notifies = if watched.is_none_or(|watched| watched.count == 0) {
        if receivers.is_empty() { "-".to_owned() } else { format!("at most {}", receivers.join(", ")) }
    } else if receivers.is_empty() {
        "nobody".to_owned()
    } else {
        receivers.join(", ")
    };
    let lacking = if lacking.count == 0 { "-".to_owned() } else { lacking.to_string() };
    vec![rule.name.clone(), rule.severity.name().to_owned(), condition, notifies, describe_watched(status), lacking]
}

fn describe_watched(RuleStatus { rule, watched, .. }: &RuleStatus) -> String {
    if !rule.enabled {
        return "disabled".to_owned();
    }
    let Some(watched) = watched else { return "unknown".to_owned() };
    let count = usize::try_from(watched.count).unwrap_or(usize::MAX);
    if rule.selects_server() {
        return format!("the server and {}", pluralize(count, "gateway"));
    }
    if !rule.when.is_about_readings() {
        return pluralize(count, "gateway");
    }
    let mut text = if rule.selects_series("") { pluralize(count, "device") } else { format!("{count} series") };
    if watched.unjudged > 0 {
        text = format!("{text}, {} without a value", watched.unjudged);
    }
    if watched.is_partial { format!("at least {text}") } else { text }
}

fn set(args: &SetArgs) -> Result<(), CliError> {
    let cloud = args.at.client()?;
    let old: DescriptionsView = cloud.get(Operation::GetDescriptions)?;
    let mut rules = old.rules.clone();
    let position = rules.iter().position(|rule| rule.name == args.name).unwrap_or(rules.len());
    if position == rules.len() {
        rules.push(initial_rule(&args.name));
    }
    let rule = &mut rules[position];
    change_keys(rule, args);
    rule.gateway = cloud.names()?.id_of(&rule.gateway);
    rule.check().map_err(|error| CliError::usage(format!("{} {error}", error.key())))?;
    let is_hasty = rule.precondition.is_some() && rule.for_ms.is_none();

    print(&rule_differences(&old.rules, &rules).concat());
    if is_hasty {
        print("a machine needs time to start; without --for, its first bad value raises an alert\n");
    }
    if args.dry_run {
        print_cloud_warnings(&rule_trial::run(&cloud, vec![rules.swap_remove(position)])?);
        return Ok(());
    }
    store(&cloud, &old, DescriptionsChange { rules: Some(rules), ..DescriptionsChange::default() }, args.confirm.yes)
}

fn change_keys(rule: &mut Rule, args: &SetArgs) {
    for key in &args.unset {
        match key {
            Key::Series => rule.series = None,
            Key::Device => rule.device = Rule::default().device,
            Key::Gateway => rule.gateway = Rule::default().gateway,
            Key::Group => rule.group = None,
            Key::Above => rule.above = None,
            Key::Below => rule.below = None,
            Key::Equals => rule.equals = None,
            Key::Hysteresis => rule.hysteresis = None,
            Key::While => rule.precondition = None,
            Key::WhileDevice => {
                rule.precondition = rule.precondition.take().map(|it| Precondition { device: None, ..it })
            }
            Key::For => rule.for_ms = None,
        }
    }
    rule.when = args.when.unwrap_or(rule.when);
    rule.series = args.series.clone().or(rule.series.take());
    rule.device = args.device.clone().unwrap_or_else(|| rule.device.clone());
    rule.gateway = args.gateway.clone().unwrap_or_else(|| rule.gateway.clone());
    rule.group = args.group.clone().or(rule.group.take());
    rule.labels = labels::changed(&rule.labels, &args.label.iter().cloned().collect());
    rule.above = args.above.or(rule.above);
    rule.below = args.below.or(rule.below);
    rule.equals = args.equals.clone().or(rule.equals.take());
    rule.hysteresis = args.hysteresis.or(rule.hysteresis);
    if args.precondition.is_some() || args.while_device.is_some() {
        let old = rule.precondition.take().unwrap_or_default();
        let device = args.while_device.clone().or(old.device.clone());
        rule.precondition = Some(Precondition { device, ..args.precondition.clone().unwrap_or(old) });
    }
    rule.for_ms = args.duration.map(signed_millis).or(rule.for_ms);
    rule.severity = args.severity.unwrap_or(rule.severity);
    rule.enabled = args.enabled.unwrap_or(rule.enabled);
}

fn remove(name: &str, cloud: &CloudClient, yes: bool) -> Result<(), CliError> {
    let old: DescriptionsView = cloud.get(Operation::GetDescriptions)?;
    let is_default = default_rules().any(|rule| rule.name == name);
    let mut rules = old.rules.clone();
    rules.retain(|rule| rule.name != name);
    if rules.len() == old.rules.len() {
        return Err(CliError::usage(if is_default {
            format!("{name} is a default rule; turn it off with `tidegate alerts set {name} --enabled false`")
        } else {
            format!(
                "the fleet has no rule {name:?}; `tidegate alerts rules` lists them, and a gateway's local rule is \
                 changed in its configuration"
            )
        }));
    }
    print(&rule_differences(&old.rules, &rules).concat());
    store(cloud, &old, DescriptionsChange { rules: Some(rules), ..DescriptionsChange::default() }, yes)?;
    if is_default {
        print(&format!("the default rule {name} applies again\n"));
    }
    Ok(())
}

/// Fails if another operator has changed something since `old` was read.
fn store(cloud: &CloudClient, old: &DescriptionsView, change: DescriptionsChange, yes: bool) -> Result<(), CliError> {
    let change = DescriptionsChange { version: Some(old.version), ..change };
    let changed: ChangedDescriptions = cloud.post_asking(Operation::ChangeDescriptions, &change, yes)?;
    print_outcome(old.version, &changed);
    if change.rules.iter().flatten().any(|rule| rule.when.is_about_readings() && !old.rules.contains(rule)) {
        print(WHERE_RULES_RUN);
    }
    Ok(())
}

pub(super) fn print_outcome(old_version: u64, changed: &ChangedDescriptions) {
    print_cloud_warnings(&changed.warnings);
    if changed.version == old_version {
        print("nothing has changed\n");
    } else if changed.receivers.is_empty() {
        print(&format!("stored version {}\n", changed.version));
    } else {
        let names = changed.receivers.join(", ");
        print(&format!(
            "stored version {}, which changes {names}; `tidegate alerts test` sends a sample\n",
            changed.version
        ));
    }
}
