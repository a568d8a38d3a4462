//! Tests what gateways and servers do when their clocks, or those of their devices, are wrong.

mod certificates;
mod data_limits;
mod devices;
mod event_times;
mod gateway_time;
mod random_histories;
mod remembered_times;
mod retention;
