//! The `tracing` layer that writes every log line to standard error, within the limit of its call site.

use std::fmt;
use std::io::{self, IsTerminal as _, Write as _};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use tracing::callsite::Identifier;
use tracing::field::{Field, Visit};
use tracing::{Event, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{self, FormatTime as _};
use tracing_subscriber::layer::{Context, Layer};

use super::LogFormat;
use super::archive::Archive;
use super::line::{FieldValue, Line, cut};
use super::rate_limit::RateLimit;
use crate::sys::tasks;

/// Interval at which waiting lines are checked. The thread that does this runs only while a line waits.
const FLUSH_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Clone)]
pub struct Output {
    format: LogFormat,
    has_color: bool,
    started: Instant,
    state: Arc<Mutex<State>>,
    archive: Archive,
}

struct State {
    limit: RateLimit<Identifier>,
    is_flushing: bool,
}

impl Output {
    pub fn new(format: LogFormat, archive: Archive) -> Self {
        let state = Arc::new(Mutex::new(State { limit: RateLimit::new(), is_flushing: false }));
        Self { format, has_color: io::stderr().is_terminal(), started: Instant::now(), state, archive }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    fn write(&self, line: &Line) {
        let text = match self.format {
            LogFormat::Human => line.human(self.has_color),
            LogFormat::Json => line.json(),
        };
        self.archive.push(line.human(false));
        // A failed write to the log cannot be reported anywhere.
        let _ = io::stderr().write_all(text.as_bytes());
    }

    fn flush_until_none_waits(&self) {
        loop {
            std::thread::sleep(FLUSH_INTERVAL);
            let mut state = self.lock();
            let due = state.limit.take_due(self.started.elapsed());
            let has_waiting = state.limit.has_waiting();
            state.is_flushing = has_waiting;
            drop(state);
            due.iter().for_each(|line| self.write(line));
            if !has_waiting {
                return;
            }
        }
    }
}

impl<S: Subscriber> Layer<S> for Output {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let about = event.metadata();
        let level = about.level().as_str();
        let target = about.target();
        let mut line = Line { time: String::new(), level, target, fields: Vec::new(), left_out: 0 };
        // Writing to a string cannot fail.
        let _ = time::SystemTime.format_time(&mut Writer::new(&mut line.time));
        event.record(&mut line);
        let mut state = self.lock();
        match state.limit.admit(about.callsite(), line, self.started.elapsed()) {
            Some(line) => {
                drop(state);
                self.write(&line);
            }
            None if !state.is_flushing => {
                let output = self.clone();
                state.is_flushing = tasks::thread("log", move || output.flush_until_none_waits()).is_ok();
            }
            None => {}
        }
    }
}

fn name(field: &Field) -> &'static str {
    field.name().trim_start_matches("r#")
}

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.fields.push((name(field), FieldValue::Formatted(cut(&format!("{value:?}")))));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.fields.push((name(field), FieldValue::Text(cut(value))));
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.fields.push((name(field), FieldValue::Plain(value.into())));
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.fields.push((name(field), FieldValue::Plain(value.into())));
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.fields.push((name(field), FieldValue::Plain(value.into())));
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.fields.push((name(field), FieldValue::Plain(value.into())));
    }
}
