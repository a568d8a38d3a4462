//! Gives processes the clocks of another machine, with the preload library in `running_time.c`.
//!
//! A test can let time pass faster, set the wall clock, and pretend a reboot. The files that the processes write get
//! the time of their wall clock. Timeouts shrink when time passes faster, so a test on a busy machine should
//! [skip](RunningTime::skip) while the process is idle, and let it talk at normal speed.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use tempfile::TempDir;

use tidegate_common::sys::clock::Clock;

/// The clocks of the processes that have its [`Self::env`]. They start right, at normal speed, and not synchronized.
pub struct RunningTime {
    dir: TempDir,
    /// The real monotonic time at which the clocks were `ahead`.
    since: Duration,
    ahead: Duration,
    speed: u32,
    /// How far the wall clock is ahead of [`Self::true_ms`].
    clock_error_ms: i64,
    /// The value of [`Self::now`] at the last pretended boot.
    booted: Duration,
    is_synchronized: bool,
}

impl RunningTime {
    /// Builds the library.
    pub fn build() -> Self {
        // The usual temporary directory may forbid programs.
        let dir = tempfile::tempdir_in(super::scratch_dir()).unwrap();
        let source = &super::support_file("running_time.c");
        let mut compiler = Command::new("cc");
        compiler.args(["-shared", "-fPIC", source, "-ldl", "-o"]).arg(dir.path().join("library.so"));
        assert!(compiler.status().expect("a C compiler").success());
        let mut time = Self {
            dir,
            since: real_time(),
            ahead: Duration::ZERO,
            speed: 1,
            clock_error_ms: 0,
            booted: Duration::ZERO,
            is_synchronized: false,
        };
        time.reboot();
        time
    }

    /// Returns the variables for [`super::process::Tidegate::env`].
    pub fn env(&self) -> [(&'static str, &'static str); 3] {
        let path = |name| &*self.path(name).display().to_string().leak();
        [("LD_PRELOAD", path("library.so")), ("RUNNING_TIME_FILE", path("pace")), ("BOOT_ID_FILE", path("boot-id"))]
    }

    /// Returns what the monotonic clock of the processes shows.
    pub fn now(&self) -> Duration {
        self.since + self.ahead + (real_time() - self.since) * self.speed
    }

    /// Returns what a right wall clock would show, in Unix milliseconds. It includes the time that was skipped.
    pub fn true_ms(&self) -> i64 {
        let gained = self.ahead + (real_time() - self.since) * (self.speed - 1);
        Clock::system().unix_ms() + i64::try_from(gained.as_millis()).unwrap()
    }

    /// Sets the wall clock, as `date --set` does. It is then not synchronized.
    pub fn set_clock(&mut self, unix_ms: i64) {
        self.clock_error_ms = unix_ms - self.true_ms();
        self.is_synchronized = false;
        self.publish();
    }

    /// Sets the wall clock right, as a time service does.
    pub fn synchronize(&mut self) {
        self.clock_error_ms = 0;
        self.is_synchronized = true;
        self.publish();
    }

    /// Gives the machine a new boot ID, and starts its time since boot again. Its processes must have stopped.
    pub fn reboot(&mut self) {
        fs::write(self.path("boot-id"), format!("{}\n", uuid::Uuid::new_v4())).unwrap();
        self.booted = self.now();
        self.is_synchronized = false;
        self.publish();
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
        let line = format!(
            "{} {} {} {} -{} {}",
            self.since.as_nanos(),
            self.ahead.as_nanos(),
            self.speed,
            self.clock_error_ms * 1_000_000,
            self.booted.as_nanos(),
            u8::from(self.is_synchronized),
        );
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
