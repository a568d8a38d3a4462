//! Makes time pass faster for one process, with the preload library in `running_time.c`.
//!
//! Both the running time and the wall clock of the process move. Its timeouts also shrink, so a test on a busy machine
//! should [skip](RunningTime::skip) while the process is idle, and let it talk at normal speed.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use tempfile::TempDir;

/// The clocks of the processes that have its [`Self::env`]. They start at normal speed.
pub struct RunningTime {
    dir: TempDir,
    /// The real monotonic time at which the clocks were `ahead`.
    since: Duration,
    ahead: Duration,
    speed: u32,
}

impl RunningTime {
    /// Builds the library.
    pub fn build() -> Self {
        // The usual temporary directory may forbid programs.
        let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/support/running_time.c");
        let mut compiler = Command::new("cc");
        compiler.args(["-shared", "-fPIC", source, "-ldl", "-o"]).arg(dir.path().join("library.so"));
        assert!(compiler.status().expect("a C compiler").success());
        Self { dir, since: real_time(), ahead: Duration::ZERO, speed: 1 }
    }

    /// Returns the variables for [`super::process::Tidegate::env`].
    pub fn env(&self) -> [(&'static str, &'static str); 2] {
        let path = |name| &*self.path(name).display().to_string().leak();
        [("LD_PRELOAD", path("library.so")), ("RUNNING_TIME_FILE", path("pace"))]
    }

    /// Returns what the monotonic clock of the processes shows.
    pub fn now(&self) -> Duration {
        self.since + self.ahead + (real_time() - self.since) * self.speed
    }

    /// Lets `time` pass at once.
    pub fn skip(&mut self, time: Duration) {
        self.ahead += time;
        self.publish();
    }

    /// Lets the clocks run `speed` times as fast as real ones. Slowing down sets them back by the time that this call
    /// takes at the old speed.
    pub fn set_speed(&mut self, speed: u32) {
        let now = real_time();
        self.ahead += (now - self.since) * (self.speed - 1);
        self.since = now;
        self.speed = speed.max(1);
        self.publish();
    }

    fn publish(&self) {
        let line = format!("{} {} {}", self.since.as_nanos(), self.ahead.as_nanos(), self.speed);
        std::os::unix::fs::symlink(line, self.path("pace.new")).unwrap();
        fs::rename(self.path("pace.new"), self.path("pace")).unwrap();
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }
}

fn real_time() -> Duration {
    clock_gettime(ClockId::Monotonic).try_into().unwrap()
}
