//! End-to-end tests of model publishing with a real cloud and broker. Packs are read back and reassembled.

mod assigning;
mod killing;
mod publishing;
mod refusing;
mod rollouts;
mod site;
mod updates;
mod whole;
