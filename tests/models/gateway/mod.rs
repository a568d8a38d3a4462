//! Tests model assignment with a real gateway and broker. Only complete, signed and healthy versions are used; others
//! are rejected or reverted, and reported. A kill loses no fetched data.

mod activation;
mod crashes;
mod damaged_files;
mod fetching;
mod rejections;
mod reverts;
mod site;
