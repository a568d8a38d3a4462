//! How a gateway joins and renews its credentials.
