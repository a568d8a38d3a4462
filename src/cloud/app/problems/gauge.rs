//! Shows the list of problems as the gauge `tidegate_cloud_problem`.

use std::fmt;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;

use tidegate_fleet::problem::Problem;

/// Calls its function at each scrape.
pub struct ProblemCollector<F>(pub F);

impl<F: Fn() -> Vec<Problem> + Send + Sync + 'static> Collector for ProblemCollector<F> {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let gauges = Family::<Vec<(&str, String)>, Gauge>::default();
        for Problem { code, subject, severity, .. } in (self.0)() {
            // The encoder escapes nothing, and an e-mail address may have quotes.
            let subject = subject.replace(['"', '\\', '\n'], "_");
            let labels =
                vec![("problem", code.to_string()), ("subject", subject), ("severity", severity.text().to_owned())];
            gauges.get_or_create(&labels).set(1);
        }
        let help = "1 while this process has this problem";
        gauges.encode(encoder.encode_descriptor("cloud_problem", help, None, MetricType::Gauge)?)
    }
}

impl<F> fmt::Debug for ProblemCollector<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ProblemCollector")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::observe::metrics::Metrics;
    use tidegate_fleet::problem::ProblemCode;

    #[test]
    fn gauge_and_api_show_every_problem_alike() {
        let list = || ProblemCode::all().map(|code| Problem::error(code, "", "").about("part")).collect::<Vec<_>>();
        let metrics = Metrics::default();
        metrics.register(|registry| registry.register_collector(Box::new(ProblemCollector(list))));
        let text = metrics.text().unwrap();
        for problem in list() {
            let json = serde_json::to_value(problem).unwrap();
            let labels = format!("problem={},subject={},severity={}", json["code"], json["subject"], json["severity"]);
            assert!(text.contains(&format!("tidegate_cloud_problem{{{labels}}} 1\n")), "{labels}: {text}");
        }
    }
}
