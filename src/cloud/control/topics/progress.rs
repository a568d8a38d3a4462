//! Tracks how far this process has read each control topic.

use std::time::Instant;

use super::error::RequestError;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Topic {
    Log,
    Documents,
    Keys,
    Descriptions,
    /// All partitions of the reports.
    Reports,
}

/// The reader of a topic, or of one partition of the reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReaderId {
    Log,
    Documents,
    Keys,
    Descriptions,
    Reports { partition: usize },
}

pub enum TopicState {
    Read,
    Reading,
    Problem(String),
}

#[derive(Clone, Debug, Default)]
pub struct TopicProgress {
    /// Whether the topic has been read to its end at least once.
    pub is_read: bool,
    /// Whether the reader is caught up and has not been disconnected since.
    pub is_current: bool,
    /// When the reader first caught up with the topic. While `is_current` is `true`, no later message has been missed.
    pub since: Option<Instant>,
    pub problem: Option<String>,
}

/// The progress of every reader.
pub struct ReadProgress {
    pub log: TopicProgress,
    pub documents: TopicProgress,
    pub keys: TopicProgress,
    pub descriptions: TopicProgress,
    /// One for each partition. Never empty.
    pub reports: Vec<TopicProgress>,
}

impl Topic {
    /// Returns the name for messages.
    pub fn name(self) -> &'static str {
        match self {
            Self::Log => "the rollout log",
            Self::Documents => "the documents topic",
            Self::Keys => "the keys topic",
            Self::Descriptions => "the descriptions topic",
            Self::Reports => "the reports topic",
        }
    }
}

impl Default for ReadProgress {
    fn default() -> Self {
        Self {
            log: TopicProgress::default(),
            documents: TopicProgress::default(),
            keys: TopicProgress::default(),
            descriptions: TopicProgress::default(),
            reports: vec![TopicProgress::default()],
        }
    }
}

impl ReadProgress {
    pub fn of(&self, topic: Topic) -> TopicProgress {
        match topic {
            Topic::Log => self.log.clone(),
            Topic::Documents => self.documents.clone(),
            Topic::Keys => self.keys.clone(),
            Topic::Descriptions => self.descriptions.clone(),
            Topic::Reports => TopicProgress {
                is_read: self.reports.iter().all(|partition| partition.is_read),
                is_current: self.reports.iter().all(|partition| partition.is_current),
                since: self.reports.iter().filter_map(|partition| partition.since).max(),
                problem: self.reports.iter().find_map(|partition| partition.problem.clone()),
            },
        }
    }

    /// Fails until `topic` has been read to its end once.
    pub fn require_read(&self, topic: Topic) -> Result<(), RequestError> {
        let name = topic.name();
        let text = match self.of(topic) {
            TopicProgress { is_read: true, .. } => return Ok(()),
            TopicProgress { problem: Some(problem), .. } => format!("{name} cannot be read: {problem}"),
            _ => format!("the server is starting, and still reads {name}"),
        };
        Err(RequestError::Unavailable(text))
    }

    /// Returns whether every topic has been read to its end at least once.
    pub fn is_all_read(&self) -> bool {
        self.readers().all(|reader| reader.is_read)
    }

    pub fn problems(&self) -> impl Iterator<Item = &String> {
        self.readers().filter_map(|reader| reader.problem.as_ref())
    }

    pub(super) fn reader_mut(&mut self, reader: ReaderId) -> Option<&mut TopicProgress> {
        match reader {
            ReaderId::Log => Some(&mut self.log),
            ReaderId::Documents => Some(&mut self.documents),
            ReaderId::Keys => Some(&mut self.keys),
            ReaderId::Descriptions => Some(&mut self.descriptions),
            ReaderId::Reports { partition } => self.reports.get_mut(partition),
        }
    }

    pub(super) fn set_report_partitions(&mut self, count: usize) {
        // A partition that is added later has no earlier reports.
        let new = TopicProgress { is_read: self.of(Topic::Reports).is_read, ..TopicProgress::default() };
        self.reports.resize(count, new);
    }

    fn readers(&self) -> impl Iterator<Item = &TopicProgress> {
        [&self.log, &self.documents, &self.keys, &self.descriptions].into_iter().chain(&self.reports)
    }
}
