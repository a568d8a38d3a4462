//! Decides who answers at an address, for one contact of one gateway.

use std::cell::{Cell, RefCell};
use std::net::IpAddr;

use tidegate_fleet::artifact::{CaCertificate, SecretKey};
use tidegate_fleet::join::{Credentials, Greeting, JoinReply, JoinRequest};
use tidegate_membership::ContactError;
use tidegate_membership::dialog::Surroundings;
use tidegate_membership::state::State;

use super::cloud::Server;
use super::thief::Thief;
use super::{bytes, one_in};
use crate::support::random::Random;

pub struct Network<'a> {
    pub server: &'a mut Server,
    /// Where the owner's server answers. The thief answers everywhere else.
    pub addresses: &'a [String],
    pub thief: RefCell<&'a mut Thief>,
    pub loses_replies: bool,
    pub random: &'a mut Random,
}

/// One gateway's view of the network.
pub struct Link<'a> {
    pub network: Network<'a>,
    pub hardware: &'a str,
    pub from: IpAddr,
    pub broker_token: &'a mut Option<String>,
    pub has_reached_owner: Cell<bool>,
}

pub struct Connection {
    is_owner: bool,
    /// The CAs for which the server can show a certificate.
    cas: Vec<CaCertificate>,
}

impl Surroundings for Link<'_> {
    type Connection = Connection;
    type TrustedConnection = Connection;

    async fn greet(&self, address: &str, state: &State) -> Result<(Connection, Greeting), ContactError> {
        let Network { server, addresses, thief, .. } = &self.network;
        if addresses.iter().any(|known| known == address) {
            self.has_reached_owner.set(true);
            let connection = Connection { is_owner: true, cas: vec![server.disk.ca.clone()] };
            return Ok((connection, server.greet(&state.bundle_version())));
        }
        let mut thief = thief.borrow_mut();
        let greeting = Greeting { challenge: String::new(), bundle: Some(thief.chain_for(state).encode()), time: None };
        Ok((Connection { is_owner: false, cas: thief.cas.clone() }, greeting))
    }

    fn verify(connection: Connection, cas: &[CaCertificate]) -> Result<Connection, ContactError> {
        if connection.cas.iter().any(|ca| cas.contains(ca)) {
            Ok(connection)
        } else {
            Err(ContactError::untrusted("no CA of the bundle vouches for the server"))
        }
    }

    async fn send(&mut self, connection: Connection, request: String) -> Result<JoinReply, ContactError> {
        let request = JoinRequest::verify(request.as_bytes()).unwrap();
        let reply = if connection.is_owner {
            self.network.server.join(&request, self.from)
        } else {
            self.network.thief.get_mut().answer(&request)?
        };
        if self.network.loses_replies && one_in(self.network.random, 10) {
            return Err(ContactError::new("the reply was lost"));
        }
        if let JoinReply::Granted(Credentials { token, .. }) = &reply {
            self.broker_token.clone_from(token);
        }
        Ok(reply)
    }

    /// The gateway saves its state after the contact.
    async fn save(&self, _: &State) -> Result<(), ContactError> {
        Ok(())
    }

    async fn pause_lanes(&self) -> Result<(), ContactError> {
        Ok(())
    }

    fn hardware(&self) -> &str {
        self.hardware
    }

    fn new_key(&mut self) -> String {
        SecretKey::pem_of_seed(&bytes(self.network.random)).to_string()
    }
}
