//! The checks that `tidegate doctor` runs for a cloud process.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::check::Check;
use super::disk::{self, DiskTarget};
use super::finding::{Finding, Level};
use super::link::{LaneTarget, PulsarEndpoint, START_STANDALONE, standalone_port};
use super::permissions::{self, ConfiguredFile};
use super::{Report, certificates, clock, clusters, damage, gateway, limits, server_keys};
use crate::client::cloud::CloudEndpoint;
use crate::client::local_process::LocalCloud;
use crate::installation::embedded;
use crate::installation::target::Target;
use crate::terminal::text::rough_duration;
use tidegate_api::history::DevicePage;
use tidegate_api::routes::Operation;
use tidegate_api::rules::CoverageView;
use tidegate_api::status::{BackupStatus, Health, HealthStatus, Prediction, PredictionSubject, Status};
use tidegate_api::{List, ProblemDocument};
use tidegate_cloud::problems::no_backup;
use tidegate_cloud_config::{CloudConfig, MqttSink, PostgresSink, Sink};
use tidegate_common::sys::clock::Clock;
use tidegate_fleet::problem::{Problem, ProblemCode, Severity};
use tidegate_provision::desired::ClusterEndpoint;
use tidegate_provision::{Progress, ProvisionError, ProvisionPlan, Step, provision};
use tidegate_pulsar::admin_error::AdminError;
use tidegate_pulsar::credentials::Credentials;
use tidegate_pulsar::wire::{Connector, SettingNames};
use tidegate_pulsar::{locked, names};
use tidegate_store::forecast::Forecast;
use tidegate_store::sinks::{clickhouse, mqtt, postgres};

/// Maximum number of missing provisioning steps that are listed individually.
const STEPS_MAX: usize = 5;

/// A backup that works copies the fleet's state several times a minute. One that hangs has no error to report.
const BACKUP_SILENCE_MS_MAX: i64 = 120_000;

/// Creates the diagnostic checks for a cloud process. Blocking checks start immediately.
pub fn checks(mut config: CloudConfig, target: &Target) -> Vec<Check> {
    let clock = Clock::system();
    let mut checks = Vec::new();
    if let Err(e) = embedded::authorize(&mut config) {
        let finding = Finding::from_error("broker", &e, "the embedded broker cannot verify tokens", "");
        checks.push(Check::blocking("broker", move || vec![finding]));
    }
    if config.is_embedded {
        let store = DiskTarget { dir: config.broker.dir.clone(), key: "broker.dir", budget: None };
        checks.push(Check::blocking("disk", move || disk::check(&store)));
    }
    let listen = config.http.listen;
    let api = LocalCloud::of(&config);
    let dir = config.cloud.data_dir.clone();
    let process_api = api.clone();
    let has_standby = config.clusters.len() > 1;
    checks.push(Check::blocking("process", move || process_findings(listen, &process_api, &dir, has_standby)));
    let topics_api = api.clone();
    let settings = config.clone();
    let file = target.file.clone();
    checks.push(Check::blocking("keys", move || server_keys::check(&settings, file.as_deref())));
    checks.push(clock_check(&config, target, clock.clone()));
    checks.extend(config.sinks.iter().map(|sink| match sink {
        Sink::Files(files) => {
            let store = DiskTarget { dir: files.dir.clone(), key: "sink.dir", budget: None };
            Check::blocking("disk", move || disk::check(&store))
        }
        Sink::Postgres(table) => database(table.clone()),
        Sink::Mqtt(sink) => mqtt_broker(sink.clone(), clock.clone()),
        Sink::ClickHouse(table) => {
            let table = table.clone();
            Check::blocking("database", move || database_findings(&table.url.to_string(), clickhouse::check(&table)))
        }
    }));
    let settings = config.clone();
    let now_ms = clock.unix_ms();
    checks.push(Check::blocking("forecast", move || forecast(&settings, &api, now_ms)));
    let is_in_sink = |dir: &PathBuf| {
        config.sinks.iter().any(|sink| matches!(sink, Sink::Files(files) if dir.starts_with(&files.dir)))
    };
    if let Some(dir) = config.history_dir().filter(|dir| !is_in_sink(dir)) {
        checks.push(Check::blocking("disk", move || disk::quarantined(&dir)));
    }
    if config.backup.place().is_none() && !config.cloud.is_worker() {
        checks.push(Check::blocking("backup", || vec![problem_finding(&no_backup())]));
    }
    checks.push(file_permissions(&config));
    checks.push(damage::missing_state(CloudConfig { file: target.file.clone(), ..config.clone() }));
    checks.extend(target.file.clone().map(|file| Check::blocking("damage", move || damage::config_files(&file))));
    let standalone_port = standalone_port(target);
    checks.push(pulsar(&config, standalone_port, &clock));
    if !config.is_embedded {
        let config = config.clone();
        checks.push(Check::blocking("topics", move || locked_topics(&config, &topics_api)));
    }
    checks.extend(clusters::checks(&config));
    let name = target.name();
    checks.push(Check::blocking("provisioned", move || provisioned(&config, &name, standalone_port.is_some())));
    checks
}

fn clock_check(config: &CloudConfig, target: &Target, clock: Clock) -> Check {
    let written = target.file.clone().into_iter().chain(std::env::current_exe().ok()).collect::<Vec<_>>();
    // The embedded broker reads the same clock, so it would always agree.
    if config.is_embedded {
        return Check::blocking("clock", move || clock::check(&clock, &written, &[]));
    }
    let settings = config.pulsar.clone();
    Check::blocking("clock", move || {
        match settings.admin_client() {
            Ok(admin) => clock::check_with_pulsar(&clock, &written, &admin),
            // The other checks report the reason.
            Err(_) => clock::check(&clock, &written, &[settings.admin]),
        }
    })
}

/// Asks the running process about itself. `dir` has its copy of the refusals.
fn process_findings(listen: SocketAddr, api: &LocalCloud, dir: &Path, has_standby: bool) -> Vec<Finding> {
    let page = api.token.as_ref().and_then(|_| api.get(Operation::GetStatus).ok());
    let status: Option<Status> = page.as_ref().and_then(|page| serde_json::from_str(page).ok());
    let mut findings = vec![match &status {
        Some(status) if has_problem(status, &ProblemCode::NotStoring) => {
            Finding::ok("process", format!("running at {listen}"))
        }
        _ => process(listen, api),
    }];
    if status.is_none()
        && api.get(Operation::CheckLiveness).is_ok_and(|health| serde_json::from_str::<Health>(&health).is_ok())
    {
        findings.push(unchecked(page.as_deref()));
    }
    if let Some(status) = &status {
        findings.extend(status_findings(status, api));
        // The configuration has told whether there is a backup.
        let advice = status.advice.iter().filter(|advice| advice.code != ProblemCode::NoBackup);
        findings.extend(advice.map(problem_finding));
        if has_standby && status.clusters.is_none() {
            let what = "the running server does not know the second cluster";
            let why = "it copies no change there, and cannot fail over";
            findings.push(Finding::error("standby", what, why, "sudo systemctl restart tidegate-cloud"));
        }
    }
    findings.extend(limits::check(status.map(|status| status.refused), dir));
    findings
}

/// Runs the checks that need only the API, for an operator on another machine.
pub fn examine_through_api(endpoint: CloudEndpoint) -> Report {
    let url = &endpoint.url;
    let heading = format!("server at {url} (for its keys, certificates and clock, run this command on the server)");
    let api = LocalCloud::at(&endpoint);
    let check = Check::blocking("process", move || match endpoint.client().get::<Status>(Operation::GetStatus) {
        Ok(status) => remote_findings(&status, &api),
        Err(error) => {
            let remedy = "run this command on the server, or pass --config to check this machine";
            vec![Finding::error("process", error.message, "nothing was checked", remedy)]
        }
    });
    Report { heading, findings: Check::run_all(vec![check]) }
}

fn remote_findings(status: &Status, api: &LocalCloud) -> Vec<Finding> {
    let running = format!("running version {}", status.version);
    let mut findings = vec![if status.ready || has_problem(status, &ProblemCode::NotStoring) {
        Finding::ok("process", running)
    } else {
        let reason = unavailable_reason(&api.get(Operation::CheckReadiness).unwrap_or_default());
        not_ready(&running, reason.as_deref().unwrap_or("not every lane is being stored"))
    }];
    findings.extend(status_findings(status, api));
    findings.extend(status.advice.iter().map(problem_finding));
    // A worker does not scrub, and has no forecast.
    if status.scrub.is_some() {
        match predictions(api) {
            Some(predictions) => findings.extend(predictions.into_iter().map(prediction_finding)),
            None => findings.push(Finding::warning("disk", "the server gave no forecast", "its disk may fill up", "")),
        }
    }
    findings.extend(limits::findings(&status.refused));
    findings
}

fn status_findings(status: &Status, api: &LocalCloud) -> Vec<Finding> {
    let mut findings = Vec::new();
    for problem in &status.problems {
        let mut finding = problem_finding(problem);
        finding.what += &damage::further_files(problem, &status.damage);
        findings.push(finding);
    }
    findings.extend(status.scrub.as_ref().and_then(damage::last_pass));
    findings.extend(status.backup.as_ref().and_then(|status| backup(status, Clock::system().unix_ms())));
    findings.extend(status.backup.as_ref().and_then(other_repositories));
    findings.extend(status.backup.as_ref().and_then(kept_versions));
    if status.ready {
        findings.extend(history_cuts(api));
        findings.extend(coverage_flaws(api));
    }
    findings
}

fn problem_finding(problem: &Problem) -> Finding {
    let level = if problem.severity == Severity::Warning { Level::Warning } else { Level::Error };
    let check = problem.code.to_string().into();
    Finding { check, level, what: problem.text(), why: String::new(), remedy: String::new() }.lasting(problem.lasted_s)
}

fn has_problem(status: &Status, code: &ProblemCode) -> bool {
    status.problems.iter().any(|problem| problem.code == *code)
}

/// Returns whether a running server lists this problem, so that no other check needs to name it.
fn is_listed(api: &LocalCloud, code: &ProblemCode) -> bool {
    let page = api.token.as_ref().and_then(|_| api.get(Operation::GetStatus).ok());
    page.and_then(|page| serde_json::from_str::<Status>(&page).ok()).is_some_and(|status| has_problem(&status, code))
}

fn not_ready(running: &str, reason: &str) -> Finding {
    let why = "events stay in the broker until the server can store them";
    let remedy = "sudo journalctl -u tidegate-cloud -n 50";
    Finding::error("process", format!("{running}, but not ready: {reason}"), why, remedy)
}

/// Warns that the status of a running process cannot be read. `page` is its response, if it gave one.
fn unchecked(page: Option<&str>) -> Finding {
    let refusal = page.and_then(|page| serde_json::from_str::<ProblemDocument>(page).ok());
    let reason = refusal.map_or_else(|| "the status cannot be read".to_owned(), |refusal| refusal.detail);
    let what = format!("the sinks, the backup and the receivers were not checked: {reason}");
    let remedy = "run this with sudo, or put an operator's token into TIDEGATE_CLOUD_TOKEN";
    Finding::warning("process", what, "their faults are not shown here", remedy)
}

/// Says how recent a backup is that works.
fn backup(status: &BackupStatus, now_ms: i64) -> Option<Finding> {
    if status.problem.is_some() {
        return None;
    }
    let place = &status.place;
    let Some(complete_ms) = status.complete_ms else {
        let why = "a restore would lose all changes since the last backup";
        return Some(Finding::warning("backup", format!("{place} is not complete yet"), why, "let the server run"));
    };
    let age = |since_ms: i64| rough_duration(now_ms.saturating_sub(since_ms).max(0).unsigned_abs() / 1000);
    if let Some(state_ms) = status.state_ms.filter(|state_ms| now_ms.saturating_sub(*state_ms) > BACKUP_SILENCE_MS_MAX)
    {
        let what = format!("{place} has taken no change for {}", age(state_ms));
        let why = "a restore would lose the changes of that time";
        return Some(Finding::warning("backup", what, why, "check that its disk or bucket answers"));
    }
    Some(Finding::ok("backup", format!("{place} was complete {} ago", age(complete_ms))))
}

/// Names the repositories that this server does not write, such as the one from which it was restored.
fn other_repositories(backup: &BackupStatus) -> Option<Finding> {
    if backup.other_repositories.is_empty() {
        return None;
    }
    let what = format!("{} also has the repositories {}", backup.place, backup.other_repositories.join(", "));
    let why = "they take space, and keep data that is erased here";
    let remedy = "keep each that has what this server lacks; \"tidegate backup rehearse --repository NAME\" shows that";
    Some(Finding::warning("backup", what, why, remedy))
}

fn kept_versions(backup: &BackupStatus) -> Option<Finding> {
    Some(Finding::warning("backup", backup.warning.as_ref()?, "they take space, and keep data that is erased here", ""))
}

/// Returns the reason in `page`, if it is a response with the status 503.
fn unavailable_reason(page: &str) -> Option<String> {
    let problem: ProblemDocument = serde_json::from_str(page).ok()?;
    (problem.status == 503).then_some(problem.detail)
}

/// Queries the readiness of the running process, or checks that its address is free if it is not running.
fn process(listen: SocketAddr, api: &LocalCloud) -> Finding {
    let page = api.get(Operation::CheckReadiness).unwrap_or_default();
    if let Ok(Health { status: HealthStatus::Ready }) = serde_json::from_str(&page) {
        return Finding::ok("process", format!("running at {listen}: {}", page.trim()));
    }
    // The process is running, but is not storing every lane.
    if let Some(reason) = unavailable_reason(&page) {
        return not_ready(&format!("running at {listen}"), &reason);
    }
    gateway::port("HTTP", "http.listen", listen)
        .unwrap_or_else(|| Finding::ok("process", format!("not running; its address {listen} is free")))
}

/// Reports what the size limit has cut from history.
fn history_cuts(api: &LocalCloud) -> Vec<Finding> {
    let page = api.get(Operation::ListDevices).unwrap_or_default();
    let cuts = serde_json::from_str::<DevicePage>(&page).map(|page| page.progress.cuts).unwrap_or_default();
    cuts.iter().map(|cut| Finding::from_error("history", cut, "charts lack these values", "").downgrade()).collect()
}

/// Reports the rules that cannot fire or tell nobody, and the receivers that get nothing.
fn coverage_flaws(api: &LocalCloud) -> Vec<Finding> {
    let warning = |what: &str| Finding::warning("coverage", what, "an alarm may go unnoticed", "tidegate alerts rules");
    let Ok(page) = api.get(Operation::GetCoverage.with("brief", "true")) else {
        return vec![warning("the rules were not checked, because the server did not answer in time")];
    };
    // A worker has no coverage, and other checks say why the fleet is not known.
    let Ok(coverage) = serde_json::from_str::<CoverageView>(&page) else { return Vec::new() };
    // The advice in the status says that there is no receiver at all.
    let flaws = coverage.flaws.iter().filter(|flaw| flaw.rule.is_some() || flaw.receiver.is_some());
    let mut findings: Vec<Finding> = flaws.map(|flaw| warning(&flaw.text)).collect();
    findings.extend(coverage.unknown.into_iter().map(|unknown| Finding::ok("coverage", unknown)));
    findings
}

/// Says how long the disks, the broker's retention and history last. Only a running process knows the last two.
fn forecast(config: &CloudConfig, api: &LocalCloud, now_ms: i64) -> Vec<Finding> {
    let reported = api.token.as_ref().and_then(|_| predictions(api));
    let all = reported.unwrap_or_else(|| Forecast::of(config, Ok(Vec::new()), None, now_ms).for_sinks());
    all.into_iter().map(prediction_finding).collect()
}

fn predictions(api: &LocalCloud) -> Option<Vec<Prediction>> {
    let list: List<Prediction> = serde_json::from_str(&api.get(Operation::GetForecast).ok()?).ok()?;
    let is_full_disk = |item: &Prediction| item.subject == PredictionSubject::Disk && item.remedy.is_some();
    let mut predictions = list.items;
    if predictions.iter().any(is_full_disk) && is_listed(api, &ProblemCode::DiskFull) {
        predictions.retain(|item| !is_full_disk(item));
    }
    Some(predictions)
}

fn prediction_finding(Prediction { subject, text, remedy }: Prediction) -> Finding {
    let (check, why) = match subject {
        PredictionSubject::Disk => ("disk", "events are no longer stored once it is full"),
        PredictionSubject::Sink => ("retention", "exports reach less far back"),
        PredictionSubject::Broker => ("retention", "a replay or a restored sink may find fewer events than you expect"),
        PredictionSubject::History => ("retention", "charts may reach less far back than you expect"),
    };
    match remedy {
        Some(remedy) => Finding::warning(check, text, why, remedy),
        None => Finding::ok(check, text),
    }
}

fn database(table: PostgresSink) -> Check {
    Check::new("database", async move { database_findings(&table.url, postgres::check(&table).await) })
}

fn database_findings<E: std::error::Error>(url: &str, result: Result<(), E>) -> Vec<Finding> {
    let why = "events cannot be stored in this sink, and stay in the broker meanwhile";
    vec![match result {
        Ok(()) => Finding::ok("database", format!("{url} is reachable")),
        Err(e) => Finding::from_error("database", &e, why, "check the [[sink]] and its server"),
    }]
}

fn mqtt_broker(sink: MqttSink, clock: Clock) -> Check {
    Check::new("sink", async move {
        let why = "events are not published, and wait meanwhile";
        let mut findings = vec![match mqtt::check(&sink).await {
            Ok(()) => Finding::ok("sink", format!("{} is reachable, and gets each event at least once", sink.url)),
            Err(error) => Finding::from_error("sink", &error, why, "check the [[sink]] and its server"),
        }];
        for (key, file) in [("sink.ca_file", &sink.ca_file), ("sink.certificate_file", &sink.certificate_file)] {
            findings.extend(file.iter().flat_map(|file| certificates::certificate(key, file, &clock)));
        }
        findings
    })
}

fn pulsar(config: &CloudConfig, standalone_port: Option<u16>, clock: &Clock) -> Check {
    let pulsar = &config.pulsar;
    let credentials = Credentials::from(pulsar);
    let mut known: Vec<Finding> = certificates::token(&credentials, "pulsar", clock).into_iter().collect();
    if let Some(file) = &pulsar.ca_file {
        known.extend(certificates::certificate("pulsar.ca_file", file, clock));
    }
    let endpoint = PulsarEndpoint {
        urls: vec![pulsar.service.clone()],
        connector: Connector {
            credentials,
            ca_file: pulsar.ca_file.clone(),
            connect_timeout: Duration::from_secs(4),
            ..Default::default()
        },
        cluster: String::new(),
        setting_names: SettingNames::CLOUD,
        standalone_port,
    };
    let topics = config.all_lanes().into_iter().map(|lane| names::lane_topic(&pulsar.tenant, &lane.name));
    let lanes = topics.map(|topic| LaneTarget { gateway: String::new(), topic, stopped: None }).collect();
    Check::new("broker", async move {
        known.extend(endpoint.check(lanes).await);
        known
    })
}

/// Checks the directories of the file sinks and the files that the configuration names. Without a file sink, checks the
/// data directory instead.
fn file_permissions(config: &CloudConfig) -> Check {
    let sink_dir = |sink: &Sink| if let Sink::Files(files) = sink { Some(files.dir.clone()) } else { None };
    let mut dirs: Vec<_> = config.sinks.iter().filter_map(sink_dir).collect();
    if dirs.is_empty() {
        dirs.push(config.cloud.data_dir.clone());
    }
    let mut files = files_of(config);
    // The files are checked once, for the owner of the first directory.
    let check = move |dir: &PathBuf| permissions::check(dir, &std::mem::take(&mut files));
    Check::blocking("permissions", move || dirs.iter().flat_map(check).collect())
}

fn files_of(config: &CloudConfig) -> Vec<ConfiguredFile> {
    let pulsar = &config.pulsar;
    let control = &config.control;
    let named = [
        ConfiguredFile::of("pulsar.token_file", pulsar.token_file.as_ref(), true),
        ConfiguredFile::of("pulsar.ca_file", pulsar.ca_file.as_ref(), false),
        ConfiguredFile::of("broker.certificate_file", config.broker.certificate_file.as_ref(), false),
        ConfiguredFile::of("broker.key_file", config.broker.key_file.as_ref(), true),
        ConfiguredFile::of("broker.secret_file", config.broker.secret_file.as_ref(), true),
        ConfiguredFile::of("tls.certificate_file", config.tls.certificate_file.as_ref(), false),
        ConfiguredFile::of("tls.client_ca_file", config.tls.client_ca_file.as_ref(), false),
        ConfiguredFile::of("tls.key_file", config.tls.key_file.as_ref(), true),
        ConfiguredFile::of("control.controller_key", control.controller_key.as_ref(), true),
        ConfiguredFile::of("control.policy", control.policy.as_ref(), false),
        ConfiguredFile::of("control.operators_file", control.operators_file.as_ref(), true),
        ConfiguredFile::of("join.bundle_file", config.join.bundle_file.as_ref(), false),
        ConfiguredFile::of("join.secret_file", config.join.secret_file.as_ref(), true),
        ConfiguredFile::of("join.token_key_file", config.join.token_key_file.as_ref(), true),
    ];
    let tables = config.sinks.iter().filter_map(|sink| match sink {
        Sink::Postgres(table) => ConfiguredFile::of("sink.password_file", table.password_file.as_ref(), true),
        Sink::ClickHouse(table) => ConfiguredFile::of("sink.password_file", table.password_file.as_ref(), true),
        Sink::Files(files) => ConfiguredFile::of("sink.secret_key_file", files.secret_key_file.as_ref(), true),
        Sink::Mqtt(mqtt) => ConfiguredFile::of("sink.password_file", mqtt.password_file.as_ref(), true),
    });
    let keys = config.sinks.iter().filter_map(|sink| match sink {
        Sink::Mqtt(mqtt) => ConfiguredFile::of("sink.key_file", mqtt.key_file.as_ref(), true),
        _ => None,
    });
    named.into_iter().flatten().chain(tables).chain(keys).collect()
}

/// Reports the topics that a client has locked. If the admin API fails, [`provisioned`] reports why.
fn locked_topics(config: &CloudConfig, api: &LocalCloud) -> Vec<Finding> {
    let pulsar = &config.pulsar;
    let admin = pulsar.admin_client();
    let locked = admin.and_then(|admin| locked::find(&admin, &pulsar.tenant, &config.lane_names())).unwrap_or_default();
    if !locked.is_empty() && is_listed(api, &ProblemCode::TopicLocked) {
        return Vec::new();
    }
    let why = "no gateway does this, so the token was probably stolen. Events wait on the gateways";
    locked.iter().map(|topic| Finding::from_diagnosis("topics", topic.diagnosis(), why, "")).collect()
}

/// Reports what `tidegate broker provision --dry-run` finds missing: deduplication, retention, topics and
/// subscriptions.
fn provisioned(config: &CloudConfig, file: &str, is_standalone: bool) -> Vec<Finding> {
    let mut seen = PlanCollector { file: file.to_owned(), findings: Vec::new(), unchecked: Vec::new() };
    let why = "events from gateways may be lost or stored twice";
    let why_unknown = "cannot determine whether the broker is provisioned";
    let mut findings = match provision(config, 0, true, Duration::ZERO, &mut seen) {
        Err(ProvisionError::Conflicts(conflicts)) => {
            let why = "the broker does not match the configuration, and provisioning cannot repair that";
            conflicts.iter().map(|conflict| Finding::from_error("provisioned", conflict, why, "")).collect()
        }
        Err(ProvisionError::Access { cluster, error }) => {
            let mut diagnosis = error.diagnosis().with_context(&format!("cannot access cluster {cluster}"));
            if config.is_embedded && matches!(*error, AdminError::Unreachable { is_port_closed: true, .. }) {
                let remedy = if is_standalone { START_STANDALONE } else { "start the server, which runs this broker" };
                diagnosis.remedy = Some(remedy.to_owned());
            }
            vec![Finding::from_diagnosis("provisioned", diagnosis, why_unknown, "check pulsar.admin")]
        }
        Err(e) => vec![Finding::from_error("provisioned", &e, why_unknown, "check pulsar.admin")],
        Ok(summary) if summary.steps > STEPS_MAX => {
            let what = format!("{} more provisioning steps are missing in the broker", summary.steps - STEPS_MAX);
            seen.findings.push(Finding::error(
                "provisioned",
                what,
                why,
                format!("tidegate broker provision --config {file}"),
            ));
            seen.findings
        }
        Ok(_) if seen.findings.is_empty() => {
            vec![Finding::ok("provisioned", "deduplication, retention, topics and subscriptions are set up")]
        }
        Ok(_) => seen.findings,
    };
    findings.extend(seen.unchecked);
    findings
}

struct PlanCollector {
    file: String,
    findings: Vec<Finding>,
    /// These are no warnings, because the operator could never end them.
    unchecked: Vec<Finding>,
}

impl Progress for PlanCollector {
    fn planned(&mut self, clusters: &[ClusterEndpoint], plan: &ProvisionPlan) {
        let why = "events from gateways may be lost or stored twice";
        self.findings.extend(plan.steps.iter().take(STEPS_MAX).map(|step| {
            let what = format!("{}: missing step: {}", clusters[step.cluster_index].name, step.description);
            Finding::error("provisioned", what, why, format!("tidegate broker provision --config {}", self.file))
        }));
        let why = "events may be lost, duplicated or delayed";
        for warning in &plan.warnings {
            self.findings.push(Finding::from_diagnosis("provisioned", warning.clone(), why, "").downgrade());
        }
        self.unchecked.extend(plan.unchecked.iter().map(|unchecked| Finding::ok("provisioned", unchecked.to_string())));
    }

    fn step_started(&mut self, _: usize, _: usize, _: &str, _: &Step) {}

    fn step_finished(&mut self, _: Duration) {}

    fn retrying(&mut self, _: &str, _: &AdminError) {}
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn doctor_draws_no_conclusion_of_its_own_from_any_problem() {
        let levels =
            [(Severity::Critical, Level::Error), (Severity::Error, Level::Error), (Severity::Warning, Level::Warning)];
        for code in ProblemCode::all() {
            for (severity, level) in levels {
                let finding = problem_finding(&Problem::new(severity, code.clone(), "it fails", "fix it"));
                assert_eq!(finding.check, code.to_string());
                assert_eq!((finding.level, finding.what.as_str()), (level, "it fails: fix it"));
            }
        }
    }

    #[test]
    fn backup_that_hangs_is_not_ok() {
        let hour_ms = 3_600_000;
        let level_after = |silence_ms: i64| {
            let status = BackupStatus {
                place: "/mnt/backup".to_owned(),
                complete_ms: Some(0),
                state_ms: Some(hour_ms - silence_ms),
                problem: None,
                warning: None,
                repository: None,
                other_repositories: Vec::new(),
            };
            backup(&status, hour_ms).unwrap().level
        };
        assert_eq!(level_after(40_000), Level::Ok);
        assert_eq!(level_after(180_000), Level::Warning);
    }

    #[test]
    fn doctor_checks_server_certificate_key_as_a_secret() {
        let mut config = CloudConfig::default();
        config.tls.key_file = Some("server.key".into());
        assert!(files_of(&config).iter().any(|file| file.key == "tls.key_file" && file.secret));
    }
}
