//! `tidegate alerts`: lists, silences and tests the cloud's alerts.

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use crate::shared::cloud_client::{CloudArgs, encode};
use crate::shared::error::{CliError, EXIT_FAILED};
use crate::shared::table::table;
use crate::shared::terminal::print;
use crate::shared::text::{ago, text};
use tidegate_common::event::Timestamp;

pub const AFTER: &str = "\
The cloud watches gateways, the audit and its own storage by default. For your own rules, and to be notified, add tables
such as these to cloud.toml, and restart the cloud:

  [[alert]]
  name = \"high-pressure\"
  series = \"pressure\"
  above = 3

  [[notify]]
  name = \"phone\"
  url = \"https://ntfy.example/plant-7\"
  format = \"text\"

  tidegate alerts test
  tidegate alerts silence gateway-offline --gateway press-7 --for 2d --reason \"being moved\"

Exit codes: 0 success; 1 a receiver did not take the sample; 64 rejected; 75 the cloud is unreachable.";

#[derive(Args, Clone, Debug)]
#[command(args_conflicts_with_subcommands = true)]
pub struct AlertsArgs {
    #[command(subcommand)]
    command: Option<AlertsCommand>,
    /// Print alerts, silences, rules and receivers as one JSON object
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    at: CloudArgs,
}

#[derive(Subcommand, Clone, Debug)]
enum AlertsCommand {
    /// Keep a rule's alerts from being sent for some time
    Silence {
        /// Name of the rule; * matches any characters, here and in the options
        rule: String,
        /// Only the alerts of this gateway
        #[arg(long)]
        gateway: Option<String>,
        /// Only the alerts of this device
        #[arg(long)]
        device: Option<String>,
        /// How long the silence lasts
        #[arg(long = "for", value_name = "TIME", default_value = "2h")]
        duration: String,
        /// Reason to show with the silence
        #[arg(long, value_name = "TEXT", default_value = "")]
        reason: String,
        #[command(flatten)]
        at: CloudArgs,
    },
    /// End a silence early
    Unsilence {
        /// ID of the silence, as shown by `tidegate alerts`
        id: String,
        #[command(flatten)]
        at: CloudArgs,
    },
    /// Send a sample to every receiver
    Test(CloudArgs),
}

pub fn run(args: &AlertsArgs) -> Result<(), CliError> {
    let said = match &args.command {
        None if args.json => format!("{}\n", args.at.client()?.get("/v1/alerts")?),
        None => list(&args.at.client()?.get("/v1/alerts")?),
        Some(AlertsCommand::Silence { rule, gateway, device, duration, reason, at }) => {
            let request =
                json!({"rule": rule, "gateway": gateway, "device": device, "for": duration, "reason": reason});
            let silence = at.client()?.post_once("/v1/alerts/silences", &request.to_string())?;
            format!(
                "silenced until {}; to end that: tidegate alerts unsilence {}\n",
                time(&silence["until_ms"]),
                text(&silence, "id")
            )
        }
        Some(AlertsCommand::Unsilence { id, at }) => {
            at.client()?.delete(&format!("/v1/alerts/silences/{}", encode(id)))?;
            "the silence has ended\n".to_owned()
        }
        Some(AlertsCommand::Test(at)) => return test(&at.client()?.post_once("/v1/alerts/test", "")?),
    };
    print(&said);
    Ok(())
}

fn items<'a>(answer: &'a Value, key: &str) -> &'a [Value] {
    answer[key].as_array().map(Vec::as_slice).unwrap_or_default()
}

fn time(ms: &Value) -> String {
    Timestamp::from_unix_ms(ms.as_i64().unwrap_or(0) / 1000 * 1000).to_string()
}

fn list(answer: &Value) -> String {
    let section = |key, head: &[&str], row: &dyn Fn(&Value) -> Vec<String>, none: &str| match items(answer, key) {
        [] => none.to_owned(),
        all => table(head, &all.iter().map(row).collect::<Vec<_>>()),
    };
    let alert = |alert: &Value| {
        let state = if alert["is_silenced"] == true { "silenced".to_owned() } else { text(alert, "state") };
        vec![text(alert, "rule"), state, ago(&time(&alert["since_ms"]).into()), text(alert, "summary")]
    };
    let silence = |own: &Value| {
        [
            ["id", "rule", "gateway", "device"].map(|key| text(own, key)).to_vec(),
            vec![time(&own["until_ms"]), text(own, "reason")],
        ]
        .concat()
    };
    let rule = |rule: &Value| ["name", "severity", "condition"].map(|key| text(rule, key)).to_vec();
    let receiver = |own: &Value| {
        vec![text(own, "name"), own["waiting"].to_string(), own["error"].as_str().unwrap_or("ok").to_owned()]
    };
    let sections = [
        section("items", &["ALERT", "STATE", "SINCE", "SUMMARY"], &alert, "no alert is firing\n"),
        section("silences", &["SILENCE", "RULE", "GATEWAY", "DEVICE", "UNTIL", "REASON"], &silence, ""),
        section("rules", &["RULE", "SEVERITY", "CONDITION"], &rule, ""),
        section(
            "receivers",
            &["RECEIVER", "WAITING", "STATE"],
            &receiver,
            "nobody is notified; see \"tidegate alerts --help\"\n",
        ),
    ];
    sections.into_iter().filter(|section| !section.is_empty()).collect::<Vec<_>>().join("\n")
}

fn test(answer: &Value) -> Result<(), CliError> {
    let results = items(answer, "items");
    if results.is_empty() {
        return Err(CliError::usage("the cloud has no receiver; add [[notify]] to cloud.toml, and restart it"));
    }
    for result in results {
        print(&format!("{}: {}\n", text(result, "name"), result["error"].as_str().unwrap_or("sent")));
    }
    match results.iter().all(|result| result["error"].is_null()) {
        true => Ok(()),
        false => Err(CliError { code: EXIT_FAILED, message: "not every receiver took the sample".to_owned() }),
    }
}
