//! Carries questions to the keeper and its answers back, through a topic that every cloud process reads. The processes
//! therefore need neither addresses nor credentials for each other.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use super::{Answer, Keeper, Question};
use crate::topics::{Cluster, Entry, OutgoingMessage, TopicError, WriteError, Writer, listen};
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::random;
use tidegate_common::sys::tasks::Tasks;
use tidegate_config::CloudConfig;
use tidegate_pulsar::names;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(8);
const MESSAGE_BYTES_MAX: usize = 16 << 20;

/// Version 1 of the messages. Each is JSON, compressed with zstd, and its key is the ID of the question.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Message {
    QuestionV1(Question),
    AnswerV1(Answer),
}

pub struct Relay {
    cluster: Cluster,
    topic: String,
    writer: Writer,
    waiting: Mutex<HashMap<String, oneshot::Sender<Answer>>>,
}

impl Relay {
    pub fn new(tasks: &Tasks, config: &CloudConfig, clock: &Clock) -> Result<Self, TopicError> {
        let (cluster, topic) = (Cluster::of(&config.pulsar)?, names::history_topic(&config.pulsar.tenant));
        let (writer, work) = Writer::new(cluster.clone(), topic.clone(), clock.clone(), tasks.stopping().clone());
        tasks.spawn_contained("history relay writer", work);
        Ok(Self { cluster, topic, writer, waiting: Mutex::default() })
    }

    pub async fn ask(&self, question: Question) -> Answer {
        let (id, (sender, receiver)) = (random::hex16(), oneshot::channel());
        self.waiting().retain(|_, sender| !sender.is_closed());
        self.waiting().insert(id.clone(), sender);
        let silent = || (503, "the cloud process that keeps the history does not answer; try again".to_owned());
        let exchange = async {
            let sent = self.send(id, &Message::QuestionV1(question)).await;
            sent.map_err(|e| (503, format!("cannot ask the cloud process that keeps the history: {e}")))?;
            receiver.await.map_err(|_| silent())?
        };
        tokio::time::timeout(ANSWER_TIMEOUT, exchange).await.map_err(|_| silent())?
    }

    async fn send(&self, key: String, message: &Message) -> Result<(), WriteError> {
        let payload = zstd::bulk::compress(&serde_json::to_vec(message).unwrap_or_default(), 1).unwrap_or_default();
        self.writer.write(OutgoingMessage { key, properties: Vec::new(), payload: payload.into() }).await
    }

    fn waiting(&self) -> MutexGuard<'_, HashMap<String, oneshot::Sender<Answer>>> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Answers the questions of other processes while this one is the keeper, and receives the answers to its own.
pub async fn run(keeper: Keeper, tasks: Tasks) {
    let relay = &keeper.0.relay;
    let take = |Entry { key, payload, .. }| {
        let json = payload.and_then(|payload| zstd::bulk::decompress(&payload, MESSAGE_BYTES_MAX).ok());
        match key.zip(json.and_then(|json| serde_json::from_slice(&json).ok())) {
            Some((id, Message::AnswerV1(answer))) => {
                drop(relay.waiting().remove(&id).map(|sender| sender.send(answer)))
            }
            Some((id, Message::QuestionV1(question))) if !relay.waiting().contains_key(&id) => {
                let keeper = keeper.clone();
                tasks.spawn_contained("history answer", async move {
                    if let Some(answer) = keeper.answer(question).await {
                        // The asker reports a missing answer.
                        let _ = keeper.0.relay.send(id, &Message::AnswerV1(answer)).await;
                    }
                });
            }
            _ => {}
        }
    };
    tasks.stopping().run_until_cancelled(listen(&relay.cluster, &relay.topic, take)).await;
}
