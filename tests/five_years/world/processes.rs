//! Looks at processes through `/proc`.

use std::fs::{self, File};
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::support::proxy;

/// Longer than the slices in which a process with moved clocks waits, so that it has seen a skip.
const LOOK: Duration = Duration::from_millis(28);
/// The processor time that a process without work may use in one look. The slices cost some.
const IDLE_NS_MAX: u64 = 4_000_000;
/// The time after which a look stops waiting for a thread that keeps running.
const LOOK_MAX: Duration = Duration::from_secs(2);

/// Returns `parents` and their children. A release on trial is a child of the installed program.
pub fn with_children(parents: &[u32]) -> Vec<u32> {
    let mut pids = parents.to_vec();
    for thread in parents.iter().copied().flat_map(threads) {
        let children = read_start(&thread.join("children")).unwrap_or_default();
        pids.extend(children.split_whitespace().map(|pid| pid.parse::<u32>().unwrap()));
    }
    pids
}

/// Returns whether the process has closed its files. Its first thread can be a zombie before that.
pub fn has_ended(pid: u32) -> bool {
    threads(pid).iter().all(|thread| state_of(thread).is_none_or(|state| state == 'Z'))
}

pub fn environment_variable(pid: u32, name: &str) -> Option<String> {
    let variables = fs::read_to_string(proc_dir(pid).join("environ")).ok()?;
    variables.split('\0').find_map(|variable| Some(variable.strip_prefix(name)?.strip_prefix('=')?.to_owned()))
}

/// Watches the processes for a moment, and returns whether they had no work.
///
/// On a busy machine, a thread with work may get no processor time. So each process must also be seen with all its
/// threads asleep. The same holds for the links: both ends sleep while a proxy has yet to forward a report.
pub fn are_idle(pids: &[u32]) -> bool {
    let begun = Instant::now();
    let before_ns: Vec<u64> = pids.iter().copied().map(processor_ns).collect();
    std::thread::sleep(LOOK);
    if is_any_link_awake() {
        return false;
    }
    let mut awake = pids.to_vec();
    loop {
        awake.retain(|pid| threads(*pid).iter().any(|thread| is_awake(thread)));
        if awake.is_empty() {
            break;
        }
        if begun.elapsed() > LOOK_MAX {
            return false;
        }
        std::thread::sleep(Duration::from_millis(3));
    }
    if is_any_link_awake() {
        return false;
    }
    let looks = (begun.elapsed().as_nanos() / LOOK.as_nanos()) as u64;
    pids.iter().zip(before_ns).all(|(pid, before_ns)| processor_ns(*pid).abs_diff(before_ns) < looks * IDLE_NS_MAX)
}

fn is_any_link_awake() -> bool {
    let is_link =
        |thread: &Path| read_start(&thread.join("comm")).is_some_and(|name| name.trim() == proxy::THREAD_NAME);
    threads(std::process::id()).iter().any(|thread| is_awake(thread) && is_link(thread))
}

fn is_awake(thread: &Path) -> bool {
    state_of(thread).is_some_and(|state| state == 'R' || state == 'D')
}

fn processor_ns(pid: u32) -> u64 {
    let of_thread =
        |thread: &PathBuf| -> Option<u64> { read_start(&thread.join("schedstat"))?.split(' ').next()?.parse().ok() };
    threads(pid).iter().filter_map(of_thread).sum()
}

fn threads(pid: u32) -> Vec<PathBuf> {
    fs::read_dir(proc_dir(pid).join("task")).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

fn state_of(thread: &Path) -> Option<char> {
    read_start(&thread.join("stat"))?.split_once(')')?.1.chars().nth(1)
}

/// Reads the start of a file with one system call. Each look reads hundreds.
fn read_start(path: &Path) -> Option<String> {
    let mut bytes = [0; 128];
    let length = File::open(path).ok()?.read(&mut bytes).ok()?;
    Some(String::from_utf8_lossy(&bytes[..length]).into_owned())
}

fn proc_dir(pid: u32) -> PathBuf {
    PathBuf::from(format!("/proc/{pid}"))
}
