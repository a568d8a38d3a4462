//! Process-level metrics, computed on each scrape of `/metrics`.

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::gauge::ConstGauge;

use crate::sys::clock::Clock;
use crate::sys::watchdog;

/// Prometheus collector for the wall clock, the start time and the age of the oldest running operation.
#[derive(Debug)]
pub struct ProcessCollector {
    /// The clock whose time is exported. It is the same clock that timestamps events.
    pub clock: Clock,
    /// Process start time according to `clock`, in ms since the Unix epoch.
    pub started_ms: i64,
}

impl Collector for ProcessCollector {
    fn encode(&self, mut to: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let seconds = |ms: i64| ms as f64 / 1000.0;
        // An operation that is blocked on a hung disk appears in no other metric until it finishes.
        let oldest = watchdog::oldest().map_or(0.0, |(_, age)| age.as_secs_f64());
        for (name, help, value) in [
            (
                "oldest_work_seconds",
                "Age of the oldest operation in progress, such as a disk commit, or 0 if there is none",
                oldest,
            ),
            (
                "clock_timestamp_seconds",
                "Current Unix time on this machine, for comparison with the Prometheus server's clock",
                seconds(self.clock.unix_ms()),
            ),
            (
                "start_timestamp_seconds",
                "Unix time at which this process started, according to the machine's clock at that moment",
                seconds(self.started_ms),
            ),
        ] {
            ConstGauge::new(value).encode(to.encode_descriptor(name, help, None, MetricType::Gauge)?)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;
    use std::time::Duration;

    use crate::observe::metrics::Metrics;
    use crate::sys::clock::Clock;
    use crate::sys::watchdog::WatchedWork;

    fn shown(metrics: &Metrics, name: &str) -> f64 {
        let text = metrics.text().unwrap();
        let value = text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok());
        value.unwrap_or_else(|| panic!("no {name} in {text}"))
    }

    #[test]
    fn oldest_work_metric_reports_seconds_since_unfinished_operation_started() {
        let work = WatchedWork::new("shown in the metrics");
        let _piece = work.start();
        std::thread::sleep(Duration::from_millis(50));
        assert!(shown(&Metrics::of_process(&Clock::system()), "tidegate_oldest_work_seconds") >= 0.04);
    }

    #[test]
    fn clock_metric_reports_the_uncorrected_system_time() {
        assert_eq!(shown(&Metrics::of_process(&Clock::set_to(7_500).0), "tidegate_clock_timestamp_seconds"), 7.5);
    }

    #[test]
    fn process_start_metric_is_unaffected_by_clock_changes() {
        let (clock, hand) = Clock::set_to(7_500);
        let start = |metrics: &Metrics| shown(metrics, "tidegate_start_timestamp_seconds");
        let first = Metrics::of_process(&clock);
        hand.store(9_500, Ordering::Relaxed);
        assert_eq!([start(&first), start(&Metrics::of_process(&clock))], [7.5, 9.5]);
    }
}
