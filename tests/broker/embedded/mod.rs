//! Tests of the embedded broker itself.

mod clients;
mod rejections;
mod shared_port;
mod strangers;
