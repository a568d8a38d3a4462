//! End-to-end tests of model publishing with a real cloud and broker. Packs are read back and reassembled.

mod assignments;
mod crashes;
mod delivery;
mod publishing;
mod rejections;
mod rollouts;
mod site;
mod updates;
