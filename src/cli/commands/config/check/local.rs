//! Validates a local configuration, and prints its errors or its effective settings.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use crate::installation::config_file::{self, LoadedConfig, process_env};
use crate::installation::effective_config::{self, EffectiveConfig};
use crate::installation::identity_files::{FileProblems, check_identity_files};
use crate::installation::installed;
use crate::installation::service::SERVICE_ENV_HINT;
use crate::installation::{outage, standalone_files, traffic};
use crate::terminal::error::{EXIT_TEMPORARY, EXIT_USAGE};
use crate::terminal::output::{print, print_error};
use crate::terminal::text::pluralize;
use tidegate_cloud_config::{CloudConfig, Sink};
use tidegate_common::security::server;
use tidegate_common::sys::clock::Clock;
use tidegate_config::units::format_size;
use tidegate_config::{ConfigErrors, EdgeConfig, Env, Mode, Warning};
use tidegate_identity::devices_file;
use tidegate_identity::subject_warnings;
use tidegate_ingest::mqtt::memory_bytes_max;

/// Checks `file`, or else the files in use. The environment variables of this process and of the service apply.
pub(super) fn run(file: Option<&Path>, mode: Option<Mode>) -> ExitCode {
    let env = process_env();
    let found = if file.is_none() { find(Path::new("/"), mode) } else { Vec::new() };
    let mut reports: Vec<Report> = found.iter().map(|(file, mode)| check(Some(file), Some(*mode), &env)).collect();
    if reports.is_empty() {
        reports.push(check(file, mode, &env));
    }
    for report in &reports {
        print(&report.out);
        print_error(&report.err);
    }
    ExitCode::from(reports.iter().map(Report::code).find(|code| *code != 0).unwrap_or(0))
}

/// Returns the files of a standalone in this directory, or else those in use below `root`.
fn find(root: &Path, given: Option<Mode>) -> Vec<(PathBuf, Mode)> {
    let modes = [Mode::Edge, Mode::Cloud].into_iter().filter(|mode| given.is_none_or(|given| given == *mode));
    let standalone: Vec<_> = modes.filter_map(|mode| Some((standalone_files::find(mode)?, mode))).collect();
    if !standalone.is_empty() {
        return standalone;
    }
    let Some((first, second)) = installed::find(root, given) else { return Vec::new() };
    // The installer's files set no key, so only their names tell the mode.
    let mode = if first.ends_with("edge.toml") { Mode::Edge } else { Mode::Cloud };
    std::iter::once((first, mode)).chain(second.map(|file| (file, Mode::Cloud))).collect()
}

#[derive(Debug)]
struct Report {
    ok: bool,
    /// `true` if the only errors are in referenced files, such as certificates.
    ///
    /// The service can start without these files, or they may appear later.
    only_files: bool,
    out: String,
    err: String,
}

impl Report {
    /// Returns the exit code. The OpenRC script starts the service unless the code is [`EXIT_USAGE`].
    fn code(&self) -> u8 {
        match self {
            Self { ok: true, .. } => 0,
            Self { only_files: true, .. } => EXIT_TEMPORARY,
            _ => EXIT_USAGE,
        }
    }
}

fn check(file: Option<&Path>, given: Option<Mode>, env: &Env) -> Report {
    let mut env = env.clone();
    let mut name = file.map_or("defaults".to_owned(), |path| path.display().to_string());
    let mut unread = String::new();
    match file.map(|path| env.add_service_of(path)) {
        Some(Ok(Some(variables))) => name += &format!(" with {}", variables.display()),
        Some(Err(e)) => unread = format!("warning: {e}; {SERVICE_ENV_HINT}\n"),
        Some(Ok(None)) | None => {}
    }
    if let Some(file) = file {
        env = standalone_files::env_for(file, env);
    }
    let report = validate(file, &name, given, &env);
    Report { err: unread + &report.err, ..report }
}

fn validate(file: Option<&Path>, name: &str, given: Option<Mode>, env: &Env) -> Report {
    let loaded = match file {
        Some(path) => config_file::load(path, given, env),
        None => config_file::load_as(None, given.unwrap_or(Mode::Edge), env).map(Some),
    };
    match loaded {
        Ok(Some((LoadedConfig::Edge(local), warnings))) => {
            let EffectiveConfig { config, notes, problems, warnings: more } = effective_config::load(&local);
            let mut lines = notes;
            lines.extend(config.effective());
            lines.push(on_disk(&config));
            lines.push(in_memory(&config));
            lines.push(outage::describe(&config));
            lines.extend((!config.uplink.pulsar.is_empty()).then(|| traffic::describe(&config)));
            let mut report = accept(name, &edge_summary(&config), &lines, &warnings);
            report.err.extend(problems.iter().chain(&more).map(|warning| format!("warning: {warning}\n")));
            with_files(report, name, &config)
        }
        Ok(Some((LoadedConfig::Cloud(config), warnings))) => {
            with_bundle(accept(name, &cloud_summary(&config), &config.effective(), &warnings), &config)
        }
        Ok(None) => Report {
            ok: false,
            only_files: false,
            out: String::new(),
            err: format!(
                "{name}: cannot tell from the sections whether this configures a gateway or a server; \
                 add --role edge or --role cloud\n"
            ),
        },
        Err(errors) => reject(name, &errors),
    }
}

fn accept(name: &str, summary: &str, effective: &[String], warnings: &[Warning]) -> Report {
    let mut out = format!("{name}: ok {summary}\n");
    let mut err = String::new();
    // Writing to a string cannot fail.
    effective.iter().for_each(|line| {
        let _ = writeln!(out, "  {line}");
    });
    warnings.iter().for_each(|warning| {
        let _ = writeln!(err, "warning: {warning}");
    });
    Report { ok: true, only_files: false, out, err }
}

fn with_files(report: Report, name: &str, config: &EdgeConfig) -> Report {
    let FileProblems { errors: mut wrong, warnings } = check_identity_files(config);
    let mut err = report.err;
    err.extend(warnings.iter().map(|text| format!("warning: {text}\n")));
    let devices = config.identity.devices_file.as_deref().and_then(|path| devices_file::load(path).ok());
    let devices = devices.unwrap_or_default();
    err.extend(subject_warnings::of(config, &devices).iter().map(|text| format!("warning: {text}\n")));
    if config.tls.certificate_file.is_some() {
        match server::check(&config.tls, &Clock::system()) {
            Ok(problems) => err.extend(problems.iter().map(|problem| format!("warning: tls: {problem}\n"))),
            Err(e) => wrong.push(e.to_string()),
        }
    }
    if wrong.is_empty() {
        return Report { err, ..report };
    }
    let err = format!("{err}{}\n{name}: {}\n", wrong.join("\n"), pluralize(wrong.len(), "error"));
    Report { ok: false, only_files: true, out: String::new(), err }
}

/// Adds warnings only, because a server with a wrong trust bundle still starts and stores events.
#[cfg(feature = "cloud")]
fn with_bundle(mut report: Report, config: &CloudConfig) -> Report {
    report.err.extend(crate::credentials::bundle::problems(config).iter().map(|text| format!("warning: {text}\n")));
    report
}

#[cfg(not(feature = "cloud"))]
fn with_bundle(report: Report, _: &CloudConfig) -> Report {
    report
}

fn reject(name: &str, errors: &ConfigErrors) -> Report {
    let err = format!("{errors}\n{name}: {}\n", pluralize(errors.problems().len(), "error"));
    Report { ok: false, only_files: errors.is_transient(), out: String::new(), err }
}

fn edge_summary(config: &EdgeConfig) -> String {
    let uplink = match config.uplink.pulsar.as_slice() {
        [] => "no uplink, events are only buffered".to_owned(),
        urls => format!("uplink to {}", urls.join(" or ")),
    };
    format!("(edge): {}, {uplink}", pluralize(config.lanes.len(), "lane"))
}

/// Describes the maximum disk usage that the configuration allows.
fn on_disk(config: &EdgeConfig) -> String {
    let events = format_size(config.outbox.max_bytes);
    let mqtt = format_size(config.mqtt.disk_bytes_max());
    let dead = format_size(tidegate_config::edge::Outbox::DEAD_LETTER_BYTES_MAX);
    format!("on disk at most: events {events}, dead letters {dead}, MQTT sessions {mqtt}")
}

/// Describes the worst-case memory usage of MQTT clients: the sum of all limits, which only hostile clients reach.
fn in_memory(config: &EdgeConfig) -> String {
    let mib = memory_bytes_max(&config.mqtt).div_ceil(1 << 20);
    format!("in memory at most: MQTT clients {}", format_size(mib << 20))
}

fn cloud_summary(config: &CloudConfig) -> String {
    let place = |sink: &Sink| match sink {
        Sink::Files(files) => format!("files in {}", files.dir.display()),
        Sink::Postgres(table) => format!("PostgreSQL table {}", table.table),
        Sink::ClickHouse(table) => format!("ClickHouse table {}", table.table),
        Sink::Mqtt(mqtt) => format!("the MQTT broker {}", mqtt.url),
    };
    let sinks: Vec<String> = config.sinks.iter().map(place).collect();
    format!(
        "(cloud): {} from {} to {}",
        pluralize(config.lanes.len(), "lane"),
        if config.is_embedded { "the embedded broker" } else { &config.pulsar.service },
        sinks.join(" and ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn on(text: &str, given: Option<Mode>, env: &Env) -> (bool, String, String) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.toml");
        std::fs::write(&path, text).unwrap();
        let report = check(Some(&path), given, env);
        let short = |text: String| text.replace(&path.display().to_string(), "a.toml");
        (report.ok, short(report.out), short(report.err))
    }

    #[test]
    fn check_command_summarizes_valid_configuration() {
        let env = Env::of([("TIDEGATE_UPLINK_TOKEN", "s3cret"), ("TIDEGATE_HTTP_LISTN", "x")]).on_host("press-7");
        let text = "[uplink]\npulsar = [\"pulsar://127.0.0.1\"]\n\
                    [[lane]]\nname = \"alarms\"\ntypes = [\"*.alarm\"]\n[[lane]]\nname = \"rest\"";
        let (ok, out, err) = on(text, None, &env);
        assert!(ok);
        let (out, estimate) = out.split_once("  on the link per month, about: ").unwrap();
        assert!(estimate.contains(" MB idle; ") && estimate.lines().count() == 1, "{estimate}");
        let (out, room) = out.split_once("  in an outage, room for about ").unwrap();
        assert_eq!(room.lines().count(), 1, "{room}");
        assert_eq!(
            out,
            "a.toml: ok (edge): 2 lanes, uplink to pulsar://127.0.0.1:6650\n  gateway.id = \"press-7\"\n  \
             lane alarms: takes *.alarm\n  lane rest: takes what no other lane matches\n  \
             uplink.pulsar = [\"pulsar://127.0.0.1:6650\"]\n  uplink.token = (secret)\n  \
             on disk at most: events 2GiB, dead letters 16MiB, MQTT sessions 848MiB\n  \
             in memory at most: MQTT clients 668MiB\n"
        );
        assert_eq!(
            err,
            "warning: TIDEGATE_HTTP_LISTN: has no effect: there is no such key; did you mean TIDEGATE_HTTP_LISTEN?\n"
        );
        let (_, out, _) = on("[[sink]]\nkind = \"files\"\ndir = \"/d\"\nrotate_after = \"9s\"", None, &env);
        assert_eq!(
            out,
            "a.toml: ok (cloud): 1 lane from pulsar://127.0.0.1:6650 to files in /d\n  \
             lane telemetry: 4 partitions\n  sink files: /d\n  sink.rotate_after = \"9s\"\n"
        );
    }

    #[test]
    fn check_command_lists_and_counts_configuration_errors() {
        let env = Env::empty().on_host("press-7");
        let (ok, out, err) = on("[uplnk]\n[http]\nmax_batch = 0\n", None, &env);
        assert_eq!((ok, out.as_str()), (false, ""));
        assert_eq!(
            err,
            "a.toml:1:2: uplnk: there is no such section; did you mean [uplink]?\n\
             a.toml:3:13: http.max_batch: 0 is out of range; write a whole number from 1 to 1000000\n\
             a.toml: 2 errors\n"
        );
        let (ok, _, err) = on("[http]\n", None, &env);
        assert!(!ok && err.ends_with("add --role edge or --role cloud\n"), "{err}");
        assert!(on("[http]\n", Some(Mode::Cloud), &env).0);
    }

    #[test]
    fn check_command_validates_files_referenced_by_configuration() {
        let env = Env::empty().on_host("press-7");
        let dir = tempfile::tempdir().unwrap();
        let place = |name: &str| dir.path().join(name);
        let text = format!(
            "[identity]\nmode = \"required\"\ndevices_file = {:?}\njwt_key_file = {:?}\n\
             [tls]\ncertificate_file = {:?}\nkey_file = {:?}\n",
            place("devices.toml"),
            place("jwt.pem"),
            place("cert.pem"),
            place("key.pem")
        );
        let (ok, _, err) = on(&text, None, &env);
        assert!(!ok && err.ends_with("a.toml: 3 errors\n"), "{err}");
        for what in ["devices file ", "JWT key file ", "tls.certificate_file "] {
            assert!(err.contains(what), "{err}");
        }
        let made = rcgen::generate_simple_self_signed(["a".to_owned()]).unwrap();
        let other = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        std::fs::write(place("devices.toml"), "").unwrap();
        let issuer = rcgen::CertificateParams::default().self_signed(&other).unwrap();
        std::fs::write(place("jwt.pem"), issuer.pem()).unwrap();
        std::fs::write(place("cert.pem"), made.cert.pem()).unwrap();
        std::fs::write(place("key.pem"), other.serialize_pem()).unwrap();
        let (ok, _, err) = on(&text, None, &env);
        assert!(!ok && err.contains("does not match the certificate") && err.ends_with("a.toml: 1 error\n"), "{err}");
        std::fs::write(place("key.pem"), made.signing_key.serialize_pem()).unwrap();
        let (ok, out, err) = on(&text, None, &env);
        assert!(ok && out.starts_with("a.toml: ok (edge)") && err.is_empty(), "{err}");
    }

    /// After a power loss, a devices file may be corrupt and a CA certificate may be on a disk that is not mounted yet.
    #[test]
    fn check_command_exits_with_temporary_failure_if_configured_file_is_missing() {
        let dir = tempfile::tempdir().unwrap();
        let (config, lost) = (dir.path().join("edge.toml"), dir.path().join("lost"));
        let code = |text: String| {
            std::fs::write(&config, text).unwrap();
            check(Some(&config), Some(Mode::Edge), &Env::empty().on_host("press-7")).code()
        };
        let devices = format!("[identity]\nmode = \"required\"\ndevices_file = {lost:?}\n");
        let authority = format!("[uplink]\npulsar = [\"pulsar+ssl://a\"]\nca_file = {lost:?}\n");
        assert_eq!([code(devices.clone()), code(authority.clone())], [EXIT_TEMPORARY; 2]);
        assert_eq!([code(devices + "[uplnk]\n"), code(authority + "[uplnk]\n")], [EXIT_USAGE; 2]);
        assert_eq!(check(Some(&lost), Some(Mode::Edge), &Env::empty()).code(), EXIT_TEMPORARY);
        assert_eq!(code("# all defaults\n".to_owned()), 0);
    }

    #[test]
    fn check_command_validates_the_service_environment_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str| dir.path().join(name);
        let (edge, variables) = (file("edge.toml"), file("edge.env"));
        std::fs::write(&edge, "[http]\nlisten = \"127.0.0.1:1\"\n").unwrap();
        let look = |text: &str| {
            std::fs::write(&variables, text).unwrap();
            check(Some(&edge), None, &Env::empty().on_host("press-7"))
        };
        let named = format!("{} with {}", edge.display(), variables.display());
        let report = look("TIDEGATE_HTTP_LISTEN=127.0.0.1:2\n");
        assert!(report.ok && report.out.starts_with(&format!("{named}: ok (edge): ")), "{report:?}");
        assert!(report.out.contains("http.listen = \"127.0.0.1:2\""), "{report:?}");
        let report = look("TIDEGATE_HTTP_LISTEN=nowhere\n");
        assert!(!report.ok && report.err.starts_with("TIDEGATE_HTTP_LISTEN: "), "{report:?}");
        assert!(report.err.ends_with(&format!("{named}: 1 error\n")), "{report:?}");
        std::fs::remove_file(&variables).unwrap();
        std::fs::create_dir(&variables).unwrap();
        let report = check(Some(&edge), None, &Env::empty().on_host("press-7"));
        assert!(report.ok && report.err.contains("edge.env cannot be read: "), "{report:?}");
    }

    /// Covers `tidegate config check --config <(make-config)`: a pipe can be read only once.
    #[test]
    fn check_command_reads_configuration_from_a_pipe() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pipe");
        rustix::fs::mknodat(
            rustix::fs::CWD,
            &path,
            rustix::fs::FileType::Fifo,
            rustix::fs::Mode::from_raw_mode(0o600),
            0,
        )
        .unwrap();
        let to = path.clone();
        let writer =
            tidegate_common::sys::tasks::thread("writer", move || std::fs::write(to, "[uplink]\nlinger = 1\n"))
                .unwrap();
        let report = check(Some(&path), None, &Env::empty());
        writer.join().unwrap().unwrap();
        assert!(report.err.contains("pipe:2:10: uplink.linger: "), "{report:?}");
    }

    #[test]
    fn check_command_finds_the_installed_files() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("etc/tidegate");
        let (edge, cloud) = ((dir.join("edge.toml"), Mode::Edge), (dir.join("cloud.toml"), Mode::Cloud));
        std::fs::create_dir_all(&dir).unwrap();
        assert_eq!(find(root.path(), None), []);
        std::fs::write(&cloud.0, "").unwrap();
        assert_eq!(find(root.path(), None), std::slice::from_ref(&cloud));
        assert_eq!(find(root.path(), Some(Mode::Edge)), []);
        std::fs::write(&edge.0, "").unwrap();
        assert_eq!(find(root.path(), None), [edge, cloud]);
    }

    #[test]
    fn check_command_without_file_validates_defaults_and_environment() {
        let report = check(None, None, &Env::empty().on_host("press-7"));
        assert!(report.ok && report.err.is_empty(), "{report:?}");
        assert!(report.out.starts_with("defaults: ok (edge): 1 lane, no uplink, events are only buffered\n"));
        let report = check(None, None, &Env::of([("TIDEGATE_HTTP_LISTEN", "x")]));
        assert!(!report.ok && report.err.starts_with("TIDEGATE_HTTP_LISTEN: http.listen: "), "{report:?}");
        let report = check(Some(Path::new("/nowhere/edge.toml")), None, &Env::empty());
        assert!(!report.ok && report.err.starts_with("/nowhere/edge.toml: cannot be read: No such file"), "{report:?}");
    }
}
