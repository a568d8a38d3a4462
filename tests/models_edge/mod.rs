//! Tests model assignment with a real gateway and broker. Only complete, signed and healthy versions are used; others
//! are rejected or reverted, and reported. A kill loses no fetched data.

mod damaged;
mod fetching;
mod killing;
mod refusing;
mod reverting;
mod site;
mod using;
