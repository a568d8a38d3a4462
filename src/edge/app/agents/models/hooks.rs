//! Notifies local programs of a model version change (by command, HTTP or MQTT) and runs the model's health check, all
//! within `model.health_timeout`.

use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use hyper::StatusCode;
use tokio::time::{Instant, sleep, timeout_at};

use tidegate_commands::{Publisher, Retained};
use tidegate_common::sys::BoxError;
use tidegate_common::sys::blocking::{BlockingError, run_blocking};
use tidegate_common::sys::command::{self, CommandError};
use tidegate_config::edge::Model;

/// Interval for retrying a failed health check. A program needs some time to load a model.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Name of the timeout's configuration key, for error messages.
const TIMEOUT_KEY: &str = "model.health_timeout";

/// A change of a model's active version, as passed to hooks.
pub struct VersionChange {
    pub name: String,
    /// The active version and the path of its file. `None` if no version is active.
    pub version: Option<(u64, PathBuf)>,
    /// The version that a rollback would activate.
    pub previous: Option<u64>,
}

#[derive(Debug, thiserror::Error)]
pub enum HookError {
    #[error(transparent)]
    Command(#[from] CommandError),
    #[error(transparent)]
    Post(#[from] BlockingError<PostError>),
    #[error("cannot publish to {topic}: {error}")]
    Publish { topic: String, error: BoxError },
    #[error("cannot publish to {topic}: the message was not stored within {TIMEOUT_KEY}")]
    PublishTimeout { topic: String },
}

#[derive(Debug, thiserror::Error)]
pub enum PostError {
    #[error("hook {url} responded with status {status}")]
    Status { url: String, status: StatusCode },
    #[error("cannot call hook {url}: {source}")]
    Unreachable { url: String, source: Box<ureq::Error> },
}

impl VersionChange {
    fn variables(&self) -> [(&'static str, String); 3] {
        let version = self.version.as_ref().map_or_else(String::new, |(version, _)| version.to_string());
        let path = self.version.as_ref().map_or_else(String::new, |(_, path)| path.display().to_string());
        [("TIDEGATE_MODEL_NAME", self.name.clone()), ("TIDEGATE_MODEL_VERSION", version), ("TIDEGATE_MODEL_PATH", path)]
    }

    fn json(&self) -> serde_json::Value {
        serde_json::json!({
            "name": self.name,
            "version": self.version.as_ref().map(|(version, _)| version),
            "path": self.version.as_ref().map(|(_, path)| path.display().to_string()),
            "previous": self.previous,
        })
    }
}

/// Builds the retained MQTT message that announces the active version.
pub fn retained(topic: &str, change: &VersionChange) -> Retained {
    Retained {
        topic: topic.to_owned(),
        payload: Bytes::from(change.json().to_string()),
        content_type: Some("application/json".to_owned()),
        user: Vec::new(),
        expires_in_ms: None,
    }
}

/// Runs the model's hook command, posts to its URL and publishes to its topic, in that order.
pub async fn notify(model: &Model, change: &VersionChange, publisher: &dyn Publisher) -> Result<(), HookError> {
    let until = Instant::now() + model.health_timeout;
    command::run(&model.hook, &change.variables(), model.health_timeout, TIMEOUT_KEY).await?;
    if let Some(url) = model.http.clone() {
        let body = change.json().to_string();
        let left = until.saturating_duration_since(Instant::now());
        run_blocking(move || post(url, &body, left)).await?;
    }
    let Some(topic) = model.topic.clone() else { return Ok(()) };
    match timeout_at(until, publisher.publish(retained(&topic, change))).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(error)) => Err(HookError::Publish { topic, error }),
        Err(_) => Err(HookError::PublishTimeout { topic }),
    }
}

/// Repeats the health command until it succeeds or `model.health_timeout` has passed since `started`.
pub async fn check(model: &Model, change: &VersionChange, started: Instant) -> Result<(), HookError> {
    let until = started + model.health_timeout;
    loop {
        let left = until.saturating_duration_since(Instant::now());
        let Err(error) = command::run(&model.health, &change.variables(), left, TIMEOUT_KEY).await else {
            return Ok(());
        };
        if until.saturating_duration_since(Instant::now()) <= CHECK_INTERVAL {
            return Err(HookError::Command(error));
        }
        sleep(CHECK_INTERVAL).await;
    }
}

fn post(url: String, body: &str, time: Duration) -> Result<(), PostError> {
    let agent = ureq::Agent::config_builder()
        .http_status_as_error(false)
        // Contact only the local URL that the operator configured: no redirects, no proxy.
        .max_redirects(0)
        .proxy(None)
        .timeout_global(Some(time))
        .user_agent(concat!("tidegate/", env!("CARGO_PKG_VERSION")))
        .build()
        .new_agent();
    let answer = agent.post(&url).header("content-type", "application/json").send(body);
    match answer {
        Ok(answer) if answer.status().is_success() => Ok(()),
        Ok(answer) => Err(PostError::Status { url, status: answer.status() }),
        Err(error) => Err(PostError::Unreachable { url, source: Box::new(error) }),
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::TcpListener;

    use futures_util::FutureExt as _;
    use futures_util::future::BoxFuture;

    use super::*;
    use tidegate_common::sys::tasks::thread;

    fn switched() -> VersionChange {
        VersionChange { name: "anomaly".to_owned(), version: Some((7, PathBuf::from("/m/7/model"))), previous: Some(6) }
    }

    /// A broker that rejects every publish.
    struct Nobody;

    impl Publisher for Nobody {
        fn publish(&self, _: Retained) -> BoxFuture<'_, Result<(), BoxError>> {
            std::future::ready(self.retain_nothing()).boxed()
        }

        fn retain(&self, _: Retained) -> Result<(), BoxError> {
            self.retain_nothing()
        }

        fn clear(&self, _: String) -> BoxFuture<'_, Result<(), BoxError>> {
            std::future::ready(self.retain_nothing()).boxed()
        }
    }

    impl Nobody {
        fn retain_nothing(&self) -> Result<(), BoxError> {
            Err("the journal is full".into())
        }
    }

    #[tokio::test]
    async fn model_hook_fails_when_its_topic_cannot_be_published() {
        let model = Model { topic: Some("models/anomaly".to_owned()), ..Model::default() };
        let failed = notify(&model, &switched(), &Nobody).await;
        assert_eq!(failed.unwrap_err().to_string(), "cannot publish to models/anomaly: the journal is full");
    }

    /// Starts a server that responds to one request with `status`. Its thread returns the request.
    fn server(status: &'static str) -> (String, std::thread::JoinHandle<String>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/model", listener.local_addr().unwrap());
        let served = thread("server", move || {
            let (mut stream, _) = listener.accept().unwrap();
            let mut got = Vec::new();
            while !got.ends_with(b"}") {
                let mut buffer = [0; 1024];
                let n = stream.read(&mut buffer).unwrap();
                got.extend_from_slice(&buffer[..n]);
            }
            write!(stream, "HTTP/1.1 {status}\r\ncontent-length: 0\r\nconnection: close\r\n\r\n").unwrap();
            String::from_utf8(got).unwrap()
        });
        (url, served.unwrap())
    }

    #[tokio::test]
    async fn model_hook_posts_active_version_and_checks_response_status() {
        for (status, is_success) in [("204 No Content", true), ("503 Service Unavailable", false), ("302 Found", false)]
        {
            let (url, served) = server(status);
            let model = Model { http: Some(url), ..Model::default() };
            let result = notify(&model, &switched(), &Nobody).await;
            assert_eq!(result.is_ok(), is_success, "{status}: {result:?}");
            let got = served.join().unwrap();
            assert!(got.starts_with("POST /model HTTP/1.1\r\n"), "{got}");
            assert!(got.ends_with(r#"{"name":"anomaly","path":"/m/7/model","previous":6,"version":7}"#), "{got}");
        }
    }

    #[tokio::test]
    async fn model_health_check_retries_until_success_or_timeout() {
        let dir = tempfile::tempdir().unwrap();
        let script = format!(
            "test $TIDEGATE_MODEL_VERSION = 7 && {{ test -e {0} || {{ touch {0}; exit 1; }}; }}",
            dir.path().join("f").display()
        );
        let health = ["/bin/sh", "-c", &script].map(str::to_owned).to_vec();
        let model = Model { health, health_timeout: Duration::from_secs(60), ..Model::default() };
        check(&model, &switched(), Instant::now()).await.unwrap();
        let health = ["/bin/sh", "-c", "echo no >&2; exit 3"].map(str::to_owned).to_vec();
        let model = Model { health, health_timeout: Duration::from_millis(100), ..Model::default() };
        let failed = check(&model, &switched(), Instant::now()).await.unwrap_err().to_string();
        assert!(failed.contains("exit status: 3: no") || failed.contains("did not exit within"), "{failed}");
    }
}
