//! The one string that tells a gateway or an operator where the cloud is, how to recognize it, and how to get in.
//! `[pure]`

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use super::secret::{SECRET_BYTES, SharedSecret};
use crate::artifact::bundle::{TrustBundle, split_address};
use crate::artifact::{BundleChain, Fingerprint, Rejection};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TokenKind {
    /// For `tidegate join`.
    Gateway,
    /// For `tidegate operators login`.
    Operator,
}

/// Written as `tgjoin1.DATA@HOST:PORT[/NAME]`, or with `tglogin1` for an operator. `DATA` is `ca`, `root`, `secret`
/// and a CRC-32 of everything, in URL-safe base64.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinToken {
    pub kind: TokenKind,
    /// The cloud's `host:port`, which speaks HTTPS unless `ca` is [`Fingerprint::NO_CA`].
    pub address: String,
    /// The CA that was in use when the token was made. An older trust bundle does not list it.
    pub ca: Fingerprint,
    /// A root key. It signs the trust bundle, which lists all other keys.
    pub root: Fingerprint,
    pub secret: SharedSecret,
    /// The only name under which the token can be used, as for the replacement of a gateway.
    pub gateway: Option<String>,
}

/// The errors never quote the token.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    #[error("this is not {}; it starts with \"{}\", and {} prints it", .0.noun(), .0.prefix(), .0.source())]
    Unknown(TokenKind),
    #[error("this is {}; use it with {}", .0.noun(), .0.command())]
    OtherKind(TokenKind),
    #[error("the token is incomplete or was changed; copy the whole line again")]
    Damaged,
    #[error(
        "the server at {0} does not have the root key that the token names; check that the token is from this \
         server, and that no proxy or portal answers in its place"
    )]
    WrongRoot(String),
    #[error(
        "the server at {0} does not have the CA that the token names; create a new token, and check that the server \
         was not restored from an older backup"
    )]
    WrongCa(String),
    #[error(transparent)]
    Bundle(#[from] Rejection),
}

impl JoinToken {
    /// Returns a token for `tidegate operators login` at the API on `api_port`, or `None` if `bundle` has no CA.
    pub fn for_operator(bundle: &TrustBundle, root: Fingerprint, api_port: u16, secret: SharedSecret) -> Option<Self> {
        let has_api_port = |address: &&String| split_address(address).is_some_and(|(_, port)| port == api_port);
        let address = match (bundle.addresses.iter().find(has_api_port), bundle.addresses.first()?) {
            (Some(address), _) => address.clone(),
            // The embedded broker's port serves only joining.
            (None, first) if bundle.broker.pulsar.contains(&format!("pulsar+ssl://{first}")) => {
                format!("{}:{api_port}", first.rsplit_once(':')?.0)
            }
            (None, first) => first.clone(),
        };
        let ca = bundle.cas.first()?.fingerprint();
        Some(Self { kind: TokenKind::Operator, address, ca, root, secret, gateway: None })
    }

    /// Parses a token of the given kind, ignoring white space around it.
    pub fn parse(text: &str, kind: TokenKind) -> Result<Self, TokenError> {
        let text = text.trim();
        let Some(rest) = text.strip_prefix(kind.prefix()) else {
            let other = [TokenKind::Gateway, TokenKind::Operator].into_iter().find(|k| text.starts_with(k.prefix()));
            return Err(other.map_or(TokenError::Unknown(kind), TokenError::OtherKind));
        };
        // Encoding it again compares the checksum.
        Self::decode(rest, kind).filter(|token| token.reveal() == text).ok_or(TokenError::Damaged)
    }

    fn decode(text: &str, kind: TokenKind) -> Option<Self> {
        let (data, place) = text.split_once('@')?;
        let (address, gateway) = match place.split_once('/') {
            Some((address, gateway)) => (address, Some(gateway)),
            None => (place, None),
        };
        split_address(address)?;
        let data = URL_SAFE_NO_PAD.decode(data).ok()?;
        let (ca, data) = data.split_first_chunk()?;
        let (root, data) = data.split_first_chunk()?;
        Some(Self {
            kind,
            address: address.to_owned(),
            ca: Fingerprint(*ca),
            root: Fingerprint(*root),
            secret: SharedSecret(*data.first_chunk::<SECRET_BYTES>()?),
            gateway: gateway.map(tidegate_config::gateway_name).transpose().ok()?,
        })
    }

    /// Returns the token as text, including its secret.
    pub fn reveal(&self) -> String {
        let place = match &self.gateway {
            Some(gateway) => format!("{}/{gateway}", self.address),
            None => self.address.clone(),
        };
        let mut data = [&self.ca.0[..], &self.root.0, &self.secret.0].concat();
        data.extend(crc32fast::hash(&[&data, place.as_bytes()].concat()).to_be_bytes());
        format!("{}{}@{place}", self.kind.prefix(), URL_SAFE_NO_PAD.encode(data))
    }

    /// Returns the newest trust bundle in `chain` if it belongs to the fleet that made this token.
    ///
    /// It must follow from a bundle that the token's root key has signed, and list the token's CA as a current or a
    /// former one.
    pub fn verify(&self, chain: &BundleChain) -> Result<TrustBundle, TokenError> {
        let claimed = chain.envelopes().iter().filter_map(|envelope| TrustBundle::unverified(envelope).ok());
        // The last bundle of a replaced spare root lists it only as revoked.
        let mut keys = claimed.flat_map(|bundle| [bundle.root_keys, bundle.revoked].concat());
        let root = keys.find(|key| Fingerprint::of_key(key) == self.root);
        let root = root.ok_or_else(|| TokenError::WrongRoot(self.address.clone()))?;
        let bundle = chain.last_signed_by(&[root])?.follow(chain).bundle;
        self.check_ca(&bundle)?;
        Ok(bundle)
    }

    /// Fails if `bundle` does not list the token's CA. It is then older than the token, and its CAs may be stolen.
    pub fn check_ca(&self, bundle: &TrustBundle) -> Result<(), TokenError> {
        let mut listed = bundle.cas.iter().map(|ca| ca.fingerprint()).chain(bundle.former_cas.iter().copied());
        if bundle.ca() == self.ca || listed.any(|ca| ca == self.ca) {
            Ok(())
        } else {
            Err(TokenError::WrongCa(self.address.clone()))
        }
    }
}

impl TokenKind {
    pub fn prefix(self) -> &'static str {
        match self {
            Self::Gateway => "tgjoin1.",
            Self::Operator => "tglogin1.",
        }
    }

    fn noun(self) -> &'static str {
        match self {
            Self::Gateway => "a join token",
            Self::Operator => "a login token",
        }
    }

    fn source(self) -> &'static str {
        match self {
            Self::Gateway => "\"tidegate gateways token create\"",
            Self::Operator => "\"tidegate init\"",
        }
    }

    fn command(self) -> &'static str {
        match self {
            Self::Gateway => "\"tidegate join\"",
            Self::Operator => "\"tidegate operators login\"",
        }
    }
}
