//! Escapes control characters in output, because much of it comes from devices and gateways.

use std::io::{self, IsTerminal as _, Write};

use super::error::CliError;
use tidegate_common::sys::text::escape_lines;
use tidegate_config::Warning;

/// Writes `text` to standard output, escaped. JSON keeps its meaning.
pub fn print(text: &str) {
    // Ignore a closed pipe (`| head`).
    let _ = io::stdout().write_all(escape_lines(text).as_bytes());
}

/// Writes `text` to standard error, escaped.
pub fn print_error(text: &str) {
    // A failed write to standard error cannot be reported anywhere.
    let _ = io::stderr().write_all(escape_lines(text).as_bytes());
}

/// Asks `question`, and returns whether the answer is yes. Without a terminal, the answer is no.
pub fn confirm(question: &str) -> Result<bool, CliError> {
    let mut answer = String::new();
    if io::stdin().is_terminal() {
        print_error(&format!("{question} [y/N] "));
        io::stdin().read_line(&mut answer).map_err(CliError::usage)?;
    }
    Ok(matches!(answer.trim(), "y" | "yes"))
}

/// Returns standard output for event data. A file or a pipe gets the exact bytes, and a terminal gets them escaped.
pub fn data_output() -> Box<dyn Write> {
    let out = io::stdout();
    if out.is_terminal() { Box::new(EscapingWriter(out)) } else { Box::new(out.lock()) }
}

struct EscapingWriter(io::Stdout);

impl Write for EscapingWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write_all(escape_lines(&String::from_utf8_lossy(bytes)).as_bytes())?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

pub fn print_warnings(warnings: &[Warning]) {
    for warning in warnings {
        eprintln!("tidegate: warning: {warning}");
    }
}
