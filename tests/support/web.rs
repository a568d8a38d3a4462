//! HTTP clients that are cheap enough to create for each request.

use ureq::config::ConfigBuilder;
use ureq::typestate::{AgentScope, WithBody, WithoutBody};
use ureq::{Agent, RequestBuilder};

/// In a debug build, ureq clears the buffers of each connection byte by byte. They have 128 KiB by default.
const BUFFER_BYTES: usize = 12 << 10;

pub fn config() -> ConfigBuilder<AgentScope> {
    Agent::config_builder().input_buffer_size(BUFFER_BYTES).output_buffer_size(BUFFER_BYTES)
}

pub fn get(url: impl AsRef<str>) -> RequestBuilder<WithoutBody> {
    config().build().new_agent().get(url.as_ref())
}

pub fn post(url: impl AsRef<str>) -> RequestBuilder<WithBody> {
    config().build().new_agent().post(url.as_ref())
}
