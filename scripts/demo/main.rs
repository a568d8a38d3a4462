//! Runs the demo behind `scripts/demo.sh`: a cold store whose freezers post to one gateway, and a server.
//!
//! Each part checks what it shows, and the exit code is 0 only if all checks pass.

mod broker;
mod console;
mod freezers;
mod outage;
mod readings;
mod rollouts;
mod system;

use std::io::{IsTerminal as _, stdin, stdout};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use freezers::Freezers;
use system::System;

/// Time limit for each step. Only a hang exceeds it, even on a busy machine.
const PATIENCE: Duration = Duration::from_secs(180);

#[derive(Parser)]
#[command(name = "demo", about = "Show an outage, a bad configuration, a model's rollout and the console")]
struct Options {
    /// Use Apache Pulsar instead of the embedded broker
    #[arg(long)]
    pulsar: bool,
    /// Directory for the data and logs of this run
    #[arg(long, value_name = "DIR", default_value = ".work/demo")]
    dir: PathBuf,
    /// Number of events around the outage
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..))]
    events: u64,
    /// Number of devices
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u16).range(1..=1000))]
    devices: u16,
    /// Events per second across all devices, around the outage
    #[arg(long, default_value_t = 1000)]
    rate: u64,
    /// Send real readings through the outage: CSV files with a header line
    #[arg(long, value_name = "FILE", num_args = 1..)]
    data: Vec<PathBuf>,
    /// Stop everything after the last check, also in a terminal
    #[arg(long)]
    exit: bool,
}

fn main() -> ExitCode {
    let options = Options::parse();
    if let Err(error) = demonstrate(&options) {
        eprintln!("demo: {error}\ndemo: the logs are in {}", options.dir.display());
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn demonstrate(options: &Options) -> Result<(), String> {
    let recorded = readings::load(&options.data)?;
    let broker = if options.pulsar { "Apache Pulsar" } else { "the embedded broker" };
    println!("Starting a server with {broker}, and the gateway of a cold store.");
    let mut system = System::start(options)?;
    let freezers = Freezers::new(options.devices.into());

    println!("\n1. Devices post through an outage");
    outage::show(&mut system, options, freezers, recorded)?;
    freezers.keep_posting(system.gateway.url())?;

    println!("\n2. The server changes the gateway's configuration");
    rollouts::push_good_configuration(&system)?;
    rollouts::push_bad_configuration(&mut system)?;

    println!("\n3. A model arrives on the gateway");
    rollouts::ship_model(&system)?;

    println!("\n4. A freezer is thawing");
    console::fill(&mut system, freezers)?;
    console::raise_alert(&mut system)?;

    let has_terminal = stdin().is_terminal() && stdout().is_terminal();
    if has_terminal && !options.exit { console::keep_running(system) } else { console::stop(system) }
}

fn say(text: &str) {
    println!("   {text}");
}

/// Prints the result of a check that has passed.
fn confirm(text: &str) {
    println!("   ok: {text}");
}
