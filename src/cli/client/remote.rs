//! Sends requests to gateways through the cloud, and waits for their answers.

use std::path::Path;
use std::time::{Duration, Instant};

use super::cloud::{CloudAddressArgs, CloudClient};
use crate::terminal::error::{CliError, EXIT_TEMPORARY};
use crate::terminal::text::{ago, shell_word};
use tidegate_api::gateways::GatewayView;
use tidegate_api::requests::{Answer, GatewayActionRequest, SentCommand};
use tidegate_api::routes::Operation;
use tidegate_config::units::parse_duration;
use tidegate_fleet::artifact::Action;
use tidegate_fleet::artifact::request::ANSWER_BYTES_MAX;

/// Pause after each question to the cloud, which limits the requests per second of an address.
const POLL_PAUSE: Duration = Duration::from_millis(100);
/// Default time to wait for an answer.
pub const TIMEOUT: Duration = Duration::from_secs(300);

/// Options that make a command ask gateways through the cloud.
#[derive(clap::Args, Clone, Debug)]
pub struct RemoteArgs {
    /// Ask this gateway, through the server; can be repeated
    #[arg(long, value_name = "GATEWAY")]
    pub gateway: Vec<String>,
    /// Ask the gateways in this group; can be repeated
    #[arg(long, value_name = "GROUP")]
    pub group: Vec<String>,
    /// Stop waiting for answers after this time; a request waits a day for its gateway [default: 5min]
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    timeout: Option<Duration>,
    /// Fetch the answer to an earlier request instead of asking again
    #[arg(long, value_name = "ID", requires = "gateway", conflicts_with = "group")]
    request: Option<String>,
    #[command(flatten)]
    pub at: CloudAddressArgs,
}

/// A request whose answer has not been read to its end.
pub struct Request {
    gateway: String,
    id: String,
    expires: Option<String>,
    next_part: usize,
    content: Vec<u8>,
}

impl RemoteArgs {
    pub fn is_given(&self) -> bool {
        !self.gateway.is_empty() || !self.group.is_empty()
    }

    pub fn is_single(&self) -> bool {
        self.gateway.len() == 1 && self.group.is_empty()
    }

    pub fn client(&self, config: Option<&Path>) -> Result<CloudClient, CliError> {
        self.at.with(config).client()
    }

    /// Asks every gateway, and passes each answer to `take` as it arrives. One gateway's error stops no other.
    pub fn ask_all(
        &self,
        cloud: &CloudClient,
        action: &Action,
        mut take: impl FnMut(&str, Vec<u8>) -> Result<(), CliError>,
    ) -> Result<(), CliError> {
        let mut open = Vec::new();
        let mut errors = Vec::new();
        for gateway in cloud.gateways(&self.gateway, &self.group)? {
            if let Some(id) = &self.request {
                open.push(Request::new(&gateway.name, id));
                continue;
            }
            match Request::send(cloud, &gateway.name, action) {
                Ok(request) => {
                    note_if_offline(&gateway);
                    open.push(request);
                }
                Err(error) => errors.push(error),
            }
        }
        let started = Instant::now();
        while !open.is_empty() && started.elapsed() < self.timeout.unwrap_or(TIMEOUT) {
            open.retain_mut(|request| {
                let done = match request.poll(cloud) {
                    Ok(false) => return true,
                    Ok(true) => take(&request.gateway, std::mem::take(&mut request.content)),
                    Err(e) => Err(e),
                };
                errors.extend(done.err());
                false
            });
        }
        errors.extend(open.iter().map(Request::unanswered));
        let Some(first) = errors.first() else { return Ok(()) };
        let messages: Vec<&str> = errors.iter().map(|error| error.message.as_str()).collect();
        Err(CliError { code: first.code, message: messages.join("\n") })
    }
}

impl Request {
    fn new(gateway: &str, id: &str) -> Self {
        Self { gateway: gateway.to_owned(), id: id.to_owned(), expires: None, next_part: 0, content: Vec::new() }
    }

    pub fn send(cloud: &CloudClient, gateway: &str, action: &Action) -> Result<Self, CliError> {
        let request = GatewayActionRequest { action: action.clone(), expires_in: None };
        let sent: SentCommand = cloud.post(Operation::SendRequest.at(&[gateway]), &request)?;
        Ok(Self { expires: Some(sent.expires), ..Self::new(gateway, &sent.id) })
    }

    /// Returns until when the request waits for its gateway, if this process has sent it.
    pub fn expires(&self) -> Option<&str> {
        self.expires.as_deref()
    }

    /// Fetches the parts that have arrived, and returns whether the answer is complete.
    pub fn poll(&mut self, cloud: &CloudClient) -> Result<bool, CliError> {
        std::thread::sleep(POLL_PAUSE);
        let call = Operation::GetAnswer.at(&[&self.gateway, &self.id]).with("offset", &self.next_part.to_string());
        let answer: Answer = match cloud.get(&call) {
            Err(e) if e.code == EXIT_TEMPORARY => return Ok(false),
            answer => answer?,
        };
        let failed = |reason: &str| CliError::failed(format!("{}: {reason}", self.gateway));
        for part in answer.parts {
            if let Some(error) = &part.error {
                return Err(failed(error));
            }
            let content = part.content().filter(|more| self.content.len() + more.len() <= ANSWER_BYTES_MAX);
            self.content.extend(content.ok_or_else(|| failed("its answer is damaged or too large"))?);
            self.next_part += 1;
            if part.is_last {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Removes and returns the complete lines that have arrived.
    pub fn take_lines(&mut self) -> String {
        let end = self.content.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
        String::from_utf8_lossy(self.content.drain(..end).as_slice()).into_owned()
    }

    /// Returns the whole answer, or `None` if it has not arrived `within` that time.
    pub fn wait(&mut self, cloud: &CloudClient, within: Duration) -> Result<Option<Vec<u8>>, CliError> {
        let started = Instant::now();
        while !self.poll(cloud)? {
            if started.elapsed() >= within {
                return Ok(None);
            }
        }
        Ok(Some(std::mem::take(&mut self.content)))
    }

    fn unanswered(&self) -> CliError {
        let Self { gateway, id, .. } = self;
        CliError::temporary(format!(
            "{gateway} has not answered; the request waits a day for it. To fetch the answer, repeat the command \
             for {} alone, with --request {id}",
            shell_word(gateway)
        ))
    }
}

/// Asks one gateway and returns its answer.
pub fn ask(cloud: &CloudClient, gateway: &str, action: &Action, within: Duration) -> Result<Vec<u8>, CliError> {
    let mut request = Request::send(cloud, gateway, action)?;
    note_if_offline(&cloud.gateway(gateway)?);
    let late = || CliError::temporary(format!("{gateway} has not answered; the request waits a day for it"));
    request.wait(cloud, within)?.ok_or_else(late)
}

pub fn note_if_offline(gateway: &GatewayView) {
    if !gateway.present {
        let last_seen = ago(gateway.last_seen_at.as_deref());
        eprintln!("tidegate: {} is offline (last seen: {last_seen}); waiting for it", gateway.name);
    }
}
