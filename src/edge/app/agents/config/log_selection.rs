//! Selects the lines of the gateway's log that an operator has asked for. `[pure]`

use tidegate_common::event::Timestamp;

/// The first line of the log that an operator wants.
#[derive(Clone)]
pub(super) enum LogStart {
    Since(Timestamp),
    /// The line after the last one with this timestamp.
    After(String),
}

impl LogStart {
    /// Returns the start of what follows `line`.
    pub fn after(line: &str) -> Self {
        Self::After(time_of(line).to_owned())
    }

    /// Returns the end of `log` from that line on. Later lines with an earlier time are included, because the clock may
    /// have been set back.
    pub fn select<'l>(&self, log: &'l str) -> &'l str {
        let start = match self {
            Self::Since(time) => offset_since(log, *time),
            Self::After(time) => offset_after(log, time),
        };
        &log[start..]
    }
}

/// Returns as many of the last lines as fit `bytes_max`.
pub(super) fn newest(lines: &str, bytes_max: usize) -> &str {
    if lines.len() <= bytes_max {
        return lines;
    }
    // This is the last byte that does not fit. If it ends a line, the next line is whole.
    let cut = lines.len() - bytes_max - 1;
    match memchr::memchr(b'\n', &lines.as_bytes()[cut..]) {
        Some(line_end) => &lines[cut + line_end + 1..],
        None => "",
    }
}

/// Returns where the first line starts that is not older than `since`.
fn offset_since(log: &str, since: Timestamp) -> usize {
    let is_recent = |line: &str| Timestamp::parse(time_of(line)).is_ok_and(|time| time >= since);
    log.split_inclusive('\n').take_while(|line| !is_recent(line)).map(str::len).sum()
}

/// Returns where the last line with the timestamp `time` ends. If that line is gone, the time itself decides.
fn offset_after(log: &str, time: &str) -> usize {
    let mut end = log.len();
    for line in log.split_inclusive('\n').rev() {
        if time_of(line) == time {
            return end;
        }
        end -= line.len();
    }
    match Timestamp::parse(time) {
        Ok(time) => offset_since(log, time),
        Err(_) => 0,
    }
}

fn time_of(line: &str) -> &str {
    line.split(' ').next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOG: &str =
        "2026-01-01T10:00:00.000001Z old\n2026-01-01T12:00:00.000001Z new\n1970-01-01T00:00:09.000001Z boot\n";

    #[test]
    fn a_selection_keeps_the_lines_of_a_boot_without_a_clock() {
        let since = LogStart::Since(Timestamp::parse("2026-01-01T11:00:00Z").unwrap());
        assert_eq!(since.select(LOG), &LOG[32..]);
        assert_eq!(LogStart::After("2026-01-01T12:00:00.000001Z".into()).select(LOG), &LOG[64..]);
        assert_eq!(LogStart::After("1970-01-01T00:00:09.000001Z".into()).select(LOG), "");
    }

    #[test]
    fn a_long_log_loses_its_oldest_whole_lines() {
        assert_eq!(
            [9, 8, 6, 5, 2].map(|max| newest("ab\ncd\nef\n", max)),
            ["ab\ncd\nef\n", "cd\nef\n", "cd\nef\n", "ef\n", ""]
        );
    }
}
