//! The process-wide Prometheus registry and its OpenMetrics text encoding.

use std::hash::Hash;
use std::sync::Arc;

use parking_lot::Mutex;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;

use super::process::ProcessCollector;
use crate::sys::clock::Clock;

/// Content type of [`Metrics::text`] (OpenMetrics 1.0 §"Protocol Negotiation").
pub const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// All metrics of this process, prefixed `tidegate_`. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Metrics(Arc<Mutex<Registry>>);

impl Default for Metrics {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(Registry::with_prefix("tidegate"))))
    }
}

impl Metrics {
    /// Creates a registry that already contains the process metrics (clock, start time, age of the oldest operation).
    pub fn of_process(clock: &Clock) -> Self {
        let new = Self::default();
        let process = ProcessCollector { clock: clock.clone(), started_ms: clock.unix_ms() };
        new.register(|r| r.register_collector(Box::new(process)));
        new
    }

    /// Calls `add` with the locked registry, so that a module can register its metrics.
    pub fn register<T>(&self, add: impl FnOnce(&mut Registry) -> T) -> T {
        add(&mut self.0.lock())
    }

    pub fn text(&self) -> Result<String, std::fmt::Error> {
        let mut out = String::new();
        encode(&mut out, &self.0.lock())?;
        Ok(out)
    }
}

/// Creates a metric family that exports all `labels` from the start. Otherwise `rate()` would miss the first increment
/// of a new label.
pub fn family<L, M>(labels: impl IntoIterator<Item = L>) -> Family<L, M>
where
    L: Clone + Hash + Eq,
    M: Clone + Default,
{
    let family = Family::default();
    labels.into_iter().for_each(|label| drop(family.get_or_create_owned(&label)));
    family
}

/// Declares a group of metrics as a table of field, type, name, help text and, optionally, initial value.
///
/// `struct Group { … }` creates metrics without labels; `Group::new(&Metrics)` registers them. `struct Group of Label
/// in All { … }` creates them once per label: `All::new(&Metrics)` registers them, and `All::of(label)` returns those
/// of one label. Metrics in `shared` have no such label; `All` and each `Group` contain them. Clones share their
/// values.
#[macro_export]
macro_rules! metrics {
    ($(#[$about:meta])* $seen:vis struct $Name:ident {
        $($(#[$doc:meta])* $shown:vis $field:ident: $Type:ty = $name:literal, $help:expr $(, $make:expr)?;)*
    }) => {
        $(#[$about])*
        #[derive(Clone, Debug)]
        $seen struct $Name { $($(#[$doc])* $shown $field: $Type,)* }

        impl $Name {
            $seen fn new(metrics: &$crate::observe::metrics::Metrics) -> Self {
                let new = Self { $($field: $crate::metrics!(@value $Type $(, $make)?),)* };
                metrics.register(|registry| { $(registry.register($name, $help, new.$field.clone());)* });
                new
            }
        }
    };
    ($(#[$about:meta])* $seen:vis struct $Name:ident of $Label:ident in $All:ident {
        $($(#[$doc:meta])* $shown:vis $field:ident: $Type:ty = $name:literal, $help:expr $(, $make:expr)?;)*
    } $(shared {
        $($(#[$shared_doc:meta])* $shared_shown:vis $shared:ident: $Shared:ty
            = $shared_name:literal, $shared_help:expr $(, $shared_make:expr)?;)*
    })?) => {
        $(#[$about])*
        #[derive(Clone, Debug)]
        $seen struct $Name {
            label: $Label,
            $($(#[$doc])* $shown $field: $Type,)*
            $($($(#[$shared_doc])* $shared_shown $shared: $Shared,)*)?
        }

        /// The metric families, which hold one series per label value.
        #[derive(Clone, Debug)]
        $seen struct $All {
            $($field: $crate::metrics!(@family $Label, $Type),)*
            $($($(#[$shared_doc])* $shared_shown $shared: $Shared,)*)?
        }

        impl $All {
            $seen fn new(metrics: &$crate::observe::metrics::Metrics) -> Self {
                let new = Self {
                    $($field: <$crate::metrics!(@family $Label, $Type)>::new_with_constructor(
                        || $crate::metrics!(@value $Type $(, $make)?)
                    ),)*
                    $($($shared: $crate::metrics!(@value $Shared $(, $shared_make)?),)*)?
                };
                metrics.register(|registry| {
                    $(registry.register($name, $help, new.$field.clone());)*
                    $($(registry.register($shared_name, $shared_help, new.$shared.clone());)*)?
                });
                new
            }

            /// Returns the metrics for one label value, creating them on first use.
            $seen fn of(&self, label: impl Into<$Label>) -> $Name {
                let label = label.into();
                $Name {
                    $($field: self.$field.get_or_create_owned(&label),)*
                    $($($shared: self.$shared.clone(),)*)?
                    label,
                }
            }
        }
    };
    (@family $Label:ident, $Type:ty) => {
        ::prometheus_client::metrics::family::Family<$Label, $Type, fn() -> $Type>
    };
    (@value $Type:ty) => { <$Type>::default() };
    (@value $Type:ty, $make:expr) => { $make };
}

#[cfg(test)]
mod tests {
    use super::*;
    use prometheus_client::encoding::EncodeLabelSet;
    use prometheus_client::metrics::counter::Counter;
    use prometheus_client::metrics::gauge::Gauge;

    #[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
    struct LaneLabel {
        lane: &'static str,
    }

    crate::metrics! {
        struct RequestMetrics {
            open: Gauge = "doors_open", "Doors that are open";
        }
    }

    crate::metrics! {
        struct Cars of LaneLabel in AllCars {
            passed: Counter = "cars", "Cars that have passed";
        } shared {
            waiting: Gauge = "cars_waiting", "Cars that wait, in all lanes";
        }
    }

    #[test]
    fn declared_metrics_appear_in_prometheus_text_with_values_and_labels() {
        let metrics = Metrics::default();
        RequestMetrics::new(&metrics).open.set(2);
        let cars = AllCars::new(&metrics);
        let left = cars.of(LaneLabel { lane: "left" });
        left.passed.inc_by(3);
        left.waiting.set(1);
        cars.of(left.label.clone()).passed.inc();
        let text = metrics.text().unwrap();
        for line in ["doors_open 2", "cars_total{lane=\"left\"} 4", "cars_waiting 1"] {
            assert!(text.contains(&format!("\ntidegate_{line}\n")), "no {line} in {text}");
        }
    }

    #[test]
    fn registered_counter_appears_in_metrics_text() {
        let metrics = Metrics::default();
        let counter: Counter = Counter::default();
        metrics.register(|r| r.register("things", "Things seen", counter.clone()));
        counter.inc_by(3);
        let text = metrics.text().unwrap();
        assert!(text.contains("tidegate_things_total 3"), "{text}");
        assert!(text.ends_with("# EOF\n"));
    }
}
