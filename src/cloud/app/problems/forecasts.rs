//! A cache of the forecasts for the disks of the files sinks. A forecast is slow, because it lists all stored files.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::survey::{Onset, Survey};
use tidegate_api::status::Prediction;
use tidegate_cloud_config::{CloudConfig, Sink};
use tidegate_fleet::problem::{Problem, ProblemCode};
use tidegate_history::History;
use tidegate_store::forecast::{Forecast, broker};

const FORECAST_INTERVAL: Duration = Duration::from_secs(60);

pub struct DiskForecasts {
    config: CloudConfig,
    /// The last prediction that has succeeded for each sink, with its time.
    predictions: Mutex<BTreeMap<String, (Prediction, Instant)>>,
}

impl DiskForecasts {
    pub fn new(config: &CloudConfig) -> Self {
        Self { config: config.clone(), predictions: Mutex::default() }
    }

    /// Makes new forecasts if one is old or missing. Blocks on disk I/O.
    pub fn update(&self, history: Option<&History>, now_ms: i64) {
        let is_fresh =
            |sink: &str| self.predictions.lock().get(sink).is_some_and(|(_, at)| at.elapsed() < FORECAST_INTERVAL);
        if self.sinks().all(is_fresh) || history.is_some_and(History::is_opening) {
            return;
        }
        let forecast = measure(&self.config, history, now_ms);
        for sink in self.sinks() {
            if let Some(prediction) = forecast.for_disk_of(sink) {
                self.predictions.lock().insert(sink.to_owned(), (prediction, Instant::now()));
            }
        }
    }

    pub fn add_to(&self, survey: &mut Survey) {
        let predictions = self.predictions.lock();
        for sink in self.sinks() {
            match predictions.get(sink) {
                None => survey.add_unknown(&ProblemCode::DiskFull, sink),
                Some((Prediction { text, remedy: Some(remedy), .. }, _)) => {
                    survey.add(Problem::warning(ProblemCode::DiskFull, text, remedy).about(sink), Onset::AtOnce);
                }
                Some(_) => {}
            }
        }
    }

    fn sinks(&self) -> impl Iterator<Item = &str> {
        self.config.sinks.iter().filter(|sink| matches!(sink, Sink::Files(_))).map(Sink::name)
    }
}

/// Asks the embedded broker only if a disk seems to fill up soon. The broker can only delay that, by giving up its room.
fn measure<'c>(config: &'c CloudConfig, history: Option<&History>, now_ms: i64) -> Forecast<'c> {
    let growth = history.and_then(|history| history.growth().ok());
    let forecast = Forecast::of(config, Ok(Vec::new()), growth.clone(), now_ms);
    if config.is_embedded && forecast.has_urgent_disk() {
        return Forecast::of(config, broker::measure(config, now_ms), growth, now_ms);
    }
    forecast
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_alerts::ProblemList;
    use tidegate_api::status::PredictionSubject;
    use tidegate_cloud_config::FilesSink;

    /// Checks a sink whose forecast fails. `last` is the text of an earlier one.
    fn check_missing_disk(last: Option<&str>) -> ProblemList {
        let dir = tempfile::tempdir().unwrap();
        let sink = FilesSink { dir: dir.path().join("missing"), ..FilesSink::default() };
        let name = sink.name.clone();
        let forecasts = DiskForecasts::new(&CloudConfig { sinks: vec![Sink::Files(sink)], ..CloudConfig::default() });
        if let Some(text) = last {
            let prediction =
                Prediction { subject: PredictionSubject::Disk, text: text.into(), remedy: Some("free it".into()) };
            let long_ago = Instant::now().checked_sub(FORECAST_INTERVAL).unwrap();
            forecasts.predictions.lock().insert(name, (prediction, long_ago));
        }
        forecasts.update(None, 0);
        let mut survey = Survey::default();
        forecasts.add_to(&mut survey);
        survey.finish(&mut BTreeMap::new(), 0)
    }

    #[test]
    fn failed_forecast_keeps_the_last_one() {
        let texts: Vec<String> = check_missing_disk(Some("is full")).problems.iter().map(Problem::text).collect();
        assert_eq!(texts, ["is full: free it"]);
    }

    #[test]
    fn failed_first_forecast_resolves_nothing() {
        assert_eq!(check_missing_disk(None).unknown, [ProblemCode::DiskFull.id(&FilesSink::default().name)].into());
    }
}
