//! Carries questions to the keeper and its answers back, through a topic that every cloud process reads. The processes
//! therefore need neither addresses nor credentials for each other.
//!
//! The *keeper* is the one cloud process that runs history and alerts. Every process has a [`Keeper`] handle, whether
//! or not it has that role.

use std::collections::HashMap;
use std::time::Duration;

use hyper::StatusCode;
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::{Answer, AnswerError, Keeper, Question, dry_run};
use tidegate_cloud_config::CloudConfig;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::random;
use tidegate_common::sys::tasks::Tasks;
use tidegate_pulsar::names;
use tidegate_topics::{Cluster, Entry, OutgoingMessage, TopicError, WriteError, Writer, listen};

const ANSWER_TIMEOUT: Duration = Duration::from_secs(8);
/// Maximum size of a message after decompression.
const MESSAGE_BYTES_MAX: usize = 16 << 20;
const ZSTD_LEVEL: i32 = 1;

/// A message in the topic. It is JSON, compressed with zstd, and its key is the ID of the question.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Message {
    QuestionV1(Question),
    AnswerV1(Reply),
}

/// The keeper's answer or error, as it is written to the topic.
#[derive(Serialize, Deserialize)]
enum Reply {
    Ok(Answer),
    /// The HTTP status and the message.
    Err(u16, String),
}

pub struct Relay {
    cluster: Cluster,
    topic: String,
    writer: Writer,
    /// The questions that this process has asked, by their ID.
    open_questions: Mutex<HashMap<String, oneshot::Sender<Reply>>>,
}

impl Relay {
    pub fn new(tasks: &Tasks, config: &CloudConfig, clock: &Clock) -> Result<Self, TopicError> {
        let cluster = Cluster::of(&config.pulsar)?;
        let topic = names::history_topic(&config.pulsar.tenant);
        let (writer, writing) = Writer::new(cluster.clone(), topic.clone(), clock.clone(), tasks.stopping().clone());
        tasks.spawn_contained("history relay writer", writing);
        Ok(Self { cluster, topic, writer, open_questions: Mutex::default() })
    }

    pub async fn ask(&self, question: Question) -> Result<Answer, AnswerError> {
        let work = if matches!(question, Question::DryRun(_)) { dry_run::TIME_MAX } else { Duration::ZERO };
        timeout(ANSWER_TIMEOUT + work, self.exchange(question)).await.unwrap_or(Err(AnswerError::NoAnswer))
    }

    async fn exchange(&self, question: Question) -> Result<Answer, AnswerError> {
        let id = random::hex16();
        let reply = self.expect_reply(&id);
        self.send(id, &Message::QuestionV1(question)).await?;
        reply.await.map_err(|_| AnswerError::NoAnswer)?.into_result()
    }

    /// Registers a question, and forgets those for which nobody waits any more.
    fn expect_reply(&self, id: &str) -> oneshot::Receiver<Reply> {
        let (sender, receiver) = oneshot::channel();
        let mut open_questions = self.open_questions();
        open_questions.retain(|_, asker| !asker.is_closed());
        open_questions.insert(id.to_owned(), sender);
        receiver
    }

    /// Passes a reply to its asker. Replies to other processes are ignored.
    fn accept_reply(&self, id: &str, reply: Reply) {
        if let Some(asker) = self.open_questions().remove(id) {
            // The asker may have given up.
            let _ = asker.send(reply);
        }
    }

    async fn send(&self, id: String, message: &Message) -> Result<(), WriteError> {
        self.writer.write(OutgoingMessage { key: id, properties: Vec::new(), payload: message.encode().into() }).await
    }

    fn open_questions(&self) -> MutexGuard<'_, HashMap<String, oneshot::Sender<Reply>>> {
        self.open_questions.lock()
    }
}

/// Reads the topic until the process stops.
pub async fn run(keeper: Keeper, tasks: Tasks) {
    let relay = &keeper.0.relay;
    let listening = listen(&relay.cluster, &relay.topic, |entry| handle_entry(&keeper, &tasks, entry));
    tasks.stopping().run_until_cancelled(listening).await;
}

fn handle_entry(keeper: &Keeper, tasks: &Tasks, entry: Entry) {
    let relay = &keeper.0.relay;
    let Some(id) = entry.key else { return };
    let Some(message) = entry.payload.and_then(|payload| Message::decode(&payload)) else { return };
    match message {
        Message::AnswerV1(reply) => relay.accept_reply(&id, reply),
        Message::QuestionV1(question) => {
            // If the asker has become the keeper, `Keeper::ask` answers without the topic.
            let is_from_this_process = relay.open_questions().contains_key(&id);
            if !is_from_this_process {
                tasks.spawn_contained("history answer", reply_if_responsible(keeper.clone(), id, question));
            }
        }
    }
}

async fn reply_if_responsible(keeper: Keeper, id: String, question: Question) {
    if !keeper.is_responsible() {
        return;
    }
    let reply = Reply::new(keeper.answer_here(question).await);
    // If this fails, the asker reports that it got no answer.
    let _ = keeper.0.relay.send(id, &Message::AnswerV1(reply)).await;
}

impl Message {
    fn encode(&self) -> Vec<u8> {
        let json = serde_json::to_vec(self).unwrap_or_default();
        zstd::bulk::compress(&json, ZSTD_LEVEL).unwrap_or_default()
    }

    fn decode(payload: &[u8]) -> Option<Self> {
        let json = zstd::bulk::decompress(payload, MESSAGE_BYTES_MAX).ok()?;
        serde_json::from_slice(&json).ok()
    }
}

impl Reply {
    fn new(result: Result<Answer, AnswerError>) -> Self {
        match result {
            Ok(answer) => Self::Ok(answer),
            Err(error) => Self::Err(error.status().as_u16(), error.to_string()),
        }
    }

    fn into_result(self) -> Result<Answer, AnswerError> {
        match self {
            Self::Ok(answer) => Ok(answer),
            Self::Err(status, message) => {
                let status = StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_GATEWAY);
                Err(AnswerError::Relayed { status, message })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keeper::TablesOutcome;
    use tidegate_common::formats::{Sample, Unknown};
    use tidegate_store::erasure::PlaceProgress;
    use tidegate_store::forecast::history::HistoryGrowth;

    #[test]
    fn messages_match_their_sample() {
        let sample = Sample::named("keeper-relay.json").except(&[
            "AckRequest refuses unknown fields",
            "Rule refuses unknown fields",
            "SeriesTable refuses unknown fields",
        ]);
        let messages = sample.check_json::<Message>(Unknown::FieldsIgnored);
        let replies =
            [Ok(Answer("[]".into())), Err(AnswerError::Busy)].map(|result| Message::AnswerV1(Reply::new(result)));
        for (reply, expected) in replies.iter().zip(&messages) {
            assert_eq!(zstd::decode_all(&reply.encode()[..]).unwrap(), serde_json::to_vec(expected).unwrap());
        }
    }

    /// The other answers are responses of the API.
    #[test]
    fn answers_that_the_asker_reads_match_their_sample() {
        Sample::named("keeper-answers.json").except(&["SeriesTable refuses unknown fields"]).check_json::<(
            TablesOutcome,
            HistoryGrowth,
            PlaceProgress,
        )>(
            Unknown::FieldsIgnored
        );
    }
}
