//! A freezer thaws while the disk of the gateway, the server or the backup fails. Somebody must hear of it.

mod backup;

mod gateway;

mod server;
