//! Checks that the machine's open file limit and memory are sufficient for the configuration.

use super::finding::Finding;
use tidegate_common::sys::limits::open_files_max;
use tidegate_common::sys::machine::MemoryInfo;
use tidegate_config::EdgeConfig;
use tidegate_ingest::mqtt::memory_bytes_max;

/// Available memory, in bytes, below which the kernel's OOM killer becomes a risk.
const AVAILABLE_MIN: u64 = 48 << 20;

/// Checks that the machine has enough memory and file descriptors for the configuration.
///
/// If `pid` is given, uses the open file limit of that process.
pub fn check(config: &EdgeConfig, pid: Option<u32>) -> Vec<Finding> {
    let mut findings = Vec::new();
    let connections = (config.http.max_connections + config.mqtt.max_connections) as u64;
    findings.extend(open_files_max(pid).map(|limit| files(connections, limit, pid.is_some())));
    findings.extend(MemoryInfo::of_machine().map(|memory| check_memory(memory, memory_bytes_max(&config.mqtt))));
    findings
}

fn files(connections: u64, limit: u64, running: bool) -> Finding {
    let name = "open files";
    if limit > connections {
        return Finding::ok(name, format!("the limit is {limit} open files, for {connections} configured connections"));
    }
    let whose = if running { "the gateway" } else { "a process started from this shell" };
    let what = format!("{whose} can open only {limit} files, but {connections} connections are configured");
    let why = "fewer devices than configured can be connected at the same time";
    let remedy =
        "systemctl edit tidegate-edge: LimitNOFILE=65536 (in a shell: ulimit -Hn), or lower http.max_connections";
    Finding::warning(name, what, why, remedy)
}

fn check_memory(memory: MemoryInfo, clients_max: u64) -> Finding {
    let name = "memory";
    let mib = |bytes: u64| format!("{} MiB", bytes >> 20);
    let total = mib(memory.total);
    let available = mib(memory.available);
    if memory.available < AVAILABLE_MIN {
        let what = format!("only {available} of {total} available");
        let why = "when memory runs out, the kernel kills processes, possibly the gateway";
        return Finding::error(name, what, why, "stop unneeded processes; find them with: ps aux --sort=-rss | head");
    }
    if clients_max > memory.total / 4 * 3 {
        let what =
            format!("MQTT clients can make the gateway use {}, but the machine has only {total}", mib(clients_max));
        let why = "hostile clients could exhaust the memory, so that the gateway is killed and restarted";
        let remedy = "lower mqtt.max_total_bytes and mqtt.max_connections; `tidegate config check` shows the total";
        return Finding::warning(name, what, why, remedy);
    }
    Finding::ok(name, format!("{available} of {total} available"))
}

#[cfg(test)]
mod tests {
    use super::super::finding::Level;
    use super::*;

    #[test]
    fn doctor_checks_configured_limits_against_machine_resources() {
        assert_eq!((files(10, 11, false).level, files(10, 10, true).level), (Level::Ok, Level::Warning));
        let memory = |total: u64, available: u64| MemoryInfo { total: total << 20, available: available << 20 };
        let levels = [memory(512, 400), memory(512, 40), memory(2048, 1000)].map(|m| check_memory(m, 700 << 20).level);
        assert_eq!(levels, [Level::Warning, Level::Error, Level::Ok]);
        assert!(!check(&EdgeConfig::default(), None).is_empty());
    }
}
