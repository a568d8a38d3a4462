//! Enforces roles and rate limits on API requests. The checks run before the body is read, so an unauthorized client
//! learns nothing about how its request would fare.

use std::hash::{BuildHasher as _, RandomState};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use warp::http::{Method, StatusCode, header};

use super::Request;
use super::answer::Problem;
use super::operators::{self, Denied, Operator, Operators, Role, Shown, Way};
use super::routes::{METRICS, Route, STREAM};
use tidegate_common::security::throttle::{self, Throttle};
use tidegate_common::sys::bucket::Bucket;
use tidegate_common::sys::watch::Watched;
use tidegate_config::CloudConfig;

/// Number of invalid tokens from one address before that address is throttled.
const GUESSES: u32 = 10;

/// Maximum delay imposed on an address that keeps sending invalid tokens.
const GUESS_WAIT_MAX: Duration = Duration::from_secs(60);

/// Number of rate limit buckets that client addresses are hashed into. The table is small enough to need no cleanup,
/// and active addresses rarely collide.
const BUCKETS: u64 = 4096;

/// Header in which a client states its name. The name is recorded as unverified.
const AUTHOR: &str = "x-tidegate-author";

/// Error text for a request that may be a DNS rebinding attack.
const REBOUND: &str = "a host name with a port is not accepted from this machine, to prevent DNS rebinding; use localhost, an IP \
     address or an operator token, or have the local proxy forward the name without the port";

/// Authenticates, authorizes and rate-limits API requests. Cheap to clone.
#[derive(Clone)]
pub struct Access(Arc<Inner>);

struct Inner {
    operators: Operators,
    anonymous_view: bool,
    is_encrypted: bool,
    guesses: Mutex<Throttle>,
    requests: Mutex<Box<[Bucket]>>,
    hashes: RandomState,
    started: Instant,
}

impl Access {
    /// Creates the access control from `config`. Does blocking file I/O.
    pub fn new(config: &CloudConfig) -> Self {
        let full = Bucket::new(config.http.max_requests.into(), Duration::ZERO);
        Self(Arc::new(Inner {
            operators: Operators::of(config),
            anonymous_view: config.http.anonymous_view,
            is_encrypted: config.tls.certificate_file.is_some(),
            guesses: Mutex::new(Throttle::new(GUESSES, GUESS_WAIT_MAX)),
            requests: Mutex::new(vec![full; BUCKETS as usize].into()),
            hashes: RandomState::new(),
            started: Instant::now(),
        }))
    }

    /// Authorizes `request` for `route` and returns the operator's name. The name is empty if no credentials are
    /// needed.
    pub(super) fn admit(&self, route: &Route, request: &Request) -> Result<String, Problem> {
        if route.role == Role::Guest {
            return Ok(String::new());
        }
        // Stream subscribers have their own limits, and may all reconnect together after a restart.
        if route.path != STREAM {
            self.count(request.peer.from)?;
        }
        let needs_nobody =
            route.role == Role::Viewer && self.0.anonymous_view || route.method == "GET" && self.is_local_read(request);
        if needs_nobody && (route.path == METRICS || !self.may_be_rebound(request)) {
            return Ok(String::new());
        }
        let admitted = match needs_nobody && !request.headers.contains_key(header::AUTHORIZATION) {
            true => Err(Problem::new(StatusCode::FORBIDDEN, REBOUND)),
            false => self.operator(request).and_then(|Operator { name, role }| {
                if role >= route.role {
                    return Ok(name);
                }
                let (is, takes) = (role.text(), route.role.text());
                let text = format!("operator {name} has the role {is:?} in control.operators_file, but this request requires \
                     {takes:?}");
                Err(Problem::new(StatusCode::FORBIDDEN, text))
            }),
        };
        admitted.inspect_err(|problem| {
            let (from, path, reason) = (request.peer.from, request.path.as_str(), problem.parts().1);
            tracing::warn!(%from, path, reason, "denied an API request");
        })
    }

    /// Returns whether the request is local and there is no operators file. Such a request may read everything.
    fn is_local_read(&self, request: &Request) -> bool {
        self.0.operators.file().is_none() && way_of(request).is_local(request.peer.from)
    }

    /// Returns whether the request may be a DNS rebinding attack through a browser on this machine. With HTTPS, the
    /// certificate rules that out.
    fn may_be_rebound(&self, request: &Request) -> bool {
        let host = request.headers.get(header::HOST).and_then(|host| host.to_str().ok());
        !self.0.is_encrypted
            // Browsers connect from exactly these addresses. Sidecars use other addresses in 127.0.0.0/8.
            && [IpAddr::from(Ipv4Addr::LOCALHOST), Ipv6Addr::LOCALHOST.into()].contains(&request.peer.from.to_canonical())
            && host.is_some_and(operators::may_be_rebound)
    }

    /// Authenticates the request. Only invalid credentials are throttled, so that one stale token cannot lock out
    /// others at the same address.
    pub(super) fn operator(&self, request: &Request) -> Result<Operator, Problem> {
        let (from, now) = (request.peer.from, self.0.started.elapsed());
        let guesses = || self.0.guesses.lock().unwrap_or_else(PoisonError::into_inner);
        let wait = guesses().wait(from, now);
        if wait.is_some() {
            // The caller may not have rate-limited this request, and each attempt reads the operators file.
            self.count(from)?;
        }
        judge(&self.0.operators, request).map_err(|denied| {
            if matches!(denied, Denied::Unknown | Denied::Stranger) {
                if let Some(wait) = wait {
                    return Problem::too_many("too many invalid tokens from this address", wait);
                }
                guesses().failed(from, 0, now);
            }
            let status = match denied {
                Denied::NoToken | Denied::Unknown | Denied::Stranger | Denied::NotLocal(_) => StatusCode::UNAUTHORIZED,
                Denied::OtherSite => StatusCode::FORBIDDEN,
                Denied::File(_) => StatusCode::SERVICE_UNAVAILABLE,
            };
            Problem::new(status, denied.to_string())
        })
    }

    /// Returns a closure that checks whether the credentials of `request` are still valid. Used for streaming
    /// responses.
    pub(super) fn still_knows(&self, request: &Request) -> impl FnMut() -> bool + Send + Sync + use<> {
        let (access, certificate) = (self.0.clone(), request.peer.certificate);
        let authorization = request.headers.get(header::AUTHORIZATION).and_then(|text| text.to_str().ok());
        let authorization = authorization.map(str::to_owned);
        // Always read the file on the first call, because it may have changed since the request was authorized.
        let (mut watched, mut is_first) = (Watched::new(access.operators.file().map(Path::to_owned)), true);
        move || {
            if !watched.changed() && !std::mem::take(&mut is_first) {
                return true;
            }
            let shown = Shown { authorization: authorization.as_deref(), certificate, claimed: None };
            // An unreadable operators file does not revoke anyone.
            !matches!(
                operators::author(&access.operators, Way::default(), shown),
                Err(Denied::Unknown | Denied::Stranger)
            )
        }
    }

    fn count(&self, from: IpAddr) -> Result<(), Problem> {
        let now = self.0.started.elapsed();
        let at = self.0.hashes.hash_one(throttle::source(from)) % BUCKETS;
        let mut all = self.0.requests.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(bucket) = all.get_mut(at as usize) else { return Ok(()) };
        bucket.refill(now);
        let wait = bucket.wait(1);
        if wait.is_zero() {
            bucket.take(1);
            return Ok(());
        }
        let text = format!("this address exceeded the limit of {} requests per second (http.max_requests)", bucket.rate());
        Err(Problem::too_many(text, wait))
    }
}

fn judge(operators: &Operators, request: &Request) -> Result<Operator, Denied> {
    let text = |name| request.headers.get(name).and_then(|value| value.to_str().ok());
    let authorization = text(header::AUTHORIZATION.as_str());
    let shown = Shown { authorization, certificate: request.peer.certificate, claimed: text(AUTHOR) };
    operators::author(operators, way_of(request), shown)
}

fn way_of(request: &Request) -> Way<'_> {
    let text = |name| request.headers.get(name).and_then(|value| value.to_str().ok());
    Way {
        is_order: ![Method::GET, Method::HEAD].contains(&request.method),
        host: text(header::HOST.as_str()),
        origin: text(header::ORIGIN.as_str()),
        fetch_site: text("sec-fetch-site"),
        by_proxy: operators::PROXY_HEADERS.iter().any(|name| request.headers.contains_key(*name)),
    }
}
