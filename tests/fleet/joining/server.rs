//! Setting up a server, logging in, and replacing its certificates.
