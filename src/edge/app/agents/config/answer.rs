//! Sends the answer to an operator's request, in as many reports as it needs.

use std::fmt::Display;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::reporter::ReportHeader;
use tidegate_common::sys::text;
use tidegate_downlink::link::Link;
use tidegate_fleet::artifact::request::{ANSWER_BYTES_MAX, AnswerPart, PART_BYTES_MAX};
use tidegate_fleet::report::ReportBody;

/// Time for which a part is sent again while the link is down.
const SEND_MAX: Duration = Duration::from_secs(600);
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// A longer error is shortened.
const ERROR_LENGTH_MAX: usize = 2048;

/// The answer to one request.
pub(super) struct Answer {
    link: Link,
    header: ReportHeader,
    request_id: String,
    next_index: u32,
}

impl Answer {
    pub fn new(link: Link, header: ReportHeader, request_id: String) -> Self {
        Self { link, header, request_id, next_index: 0 }
    }

    /// Sends `content`, which is not the end of the answer.
    pub async fn send(&mut self, content: &[u8]) {
        for piece in content.chunks(PART_BYTES_MAX) {
            self.send_part(AnswerPart::new(self.next_index, false, piece)).await;
        }
    }

    /// Ends the answer with `content`.
    pub async fn finish(mut self, content: &[u8]) {
        if content.len() > ANSWER_BYTES_MAX {
            let bytes = content.len();
            self.fail(format!("the answer has {bytes} bytes, the limit is {ANSWER_BYTES_MAX}")).await;
            return;
        }
        let last_start = content.len().saturating_sub(1) / PART_BYTES_MAX * PART_BYTES_MAX;
        let (earlier, last) = content.split_at(last_start);
        self.send(earlier).await;
        self.send_part(AnswerPart::new(self.next_index, true, last)).await;
    }

    /// Ends the answer with `error`.
    pub async fn fail(mut self, error: impl Display) {
        let mut part = AnswerPart::new(self.next_index, true, &[]);
        part.error = Some(text::shorten(&error.to_string(), ERROR_LENGTH_MAX).into_owned());
        self.send_part(part).await;
    }

    async fn send_part(&mut self, part: AnswerPart) {
        let report = self.header.with(ReportBody::Answer { id: self.request_id.clone(), part });
        self.next_index += 1;
        let deadline = Instant::now() + SEND_MAX;
        while self.link.report(&report).await.is_err() && Instant::now() < deadline {
            sleep(RETRY_DELAY).await;
        }
    }
}
