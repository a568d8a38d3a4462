//! Enforces roles and rate limits on API requests. The checks run before the body is read, so an unauthorized client
//! learns nothing about how its request would fare.

use std::hash::{BuildHasher as _, RandomState};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use warp::http::{Method, StatusCode, header};

use super::Request;
use super::operators::{self, AuthError, Operator, Operators, PresentedCredentials, RequestOrigin, Role};
use super::response::Problem;
use super::routes::{METRICS, Route, STREAM};
use tidegate_common::security::login_throttle::{self, LoginThrottle};
use tidegate_common::sys::file_watch::FileWatcher;
use tidegate_common::sys::token_bucket::TokenBucket;
use tidegate_config::CloudConfig;

/// Number of invalid tokens from one address before that address is throttled.
const GUESSES: u32 = 10;

/// Maximum delay imposed on an address that keeps sending invalid tokens.
const GUESS_WAIT_MAX: Duration = Duration::from_secs(60);

/// Number of rate limit buckets that client addresses are hashed into. The table is small enough to need no cleanup,
/// and active addresses rarely collide.
const BUCKETS: u64 = 4096;

/// HTTP header in which a client gives its user's name for the operator log. The name is recorded as unverified.
const AUTHOR: &str = "x-tidegate-author";

const REBOUND: &str = "a host name with a port is not accepted from this machine, to prevent DNS rebinding; use localhost, an IP \
     address or an operator token, or have the local proxy forward the name without the port";

/// Authenticates, authorizes and rate-limits API requests. Cheap to clone.
#[derive(Clone)]
pub struct AccessControl(Arc<Inner>);

struct Inner {
    operators: Operators,
    anonymous_view: bool,
    is_encrypted: bool,
    guesses: Mutex<LoginThrottle>,
    requests: Mutex<Box<[TokenBucket]>>,
    hashes: RandomState,
    started: Instant,
}

impl AccessControl {
    /// Reads the access settings from `config`, with blocking file I/O.
    pub fn new(config: &CloudConfig) -> Self {
        let full = TokenBucket::new(config.http.max_requests.into(), Duration::ZERO);
        Self(Arc::new(Inner {
            operators: Operators::of(config),
            anonymous_view: config.http.anonymous_view,
            is_encrypted: config.tls.certificate_file.is_some(),
            guesses: Mutex::new(LoginThrottle::new(GUESSES, GUESS_WAIT_MAX)),
            requests: Mutex::new(vec![full; BUCKETS as usize].into()),
            hashes: RandomState::new(),
            started: Instant::now(),
        }))
    }

    /// Authorizes `request` for `route` and returns the operator's name. The name is empty if no credentials are
    /// needed.
    pub(super) fn authorize(&self, route: &Route, request: &Request) -> Result<String, Problem> {
        if route.role == Role::Guest {
            return Ok(String::new());
        }
        // Stream subscribers have their own limits, and may all reconnect together after a restart.
        if route.path != STREAM {
            self.check_rate_limit(request.peer.from)?;
        }
        let allows_anonymous =
            route.role == Role::Viewer && self.0.anonymous_view || route.method == "GET" && self.is_local_read(request);
        if allows_anonymous && (route.path == METRICS || !self.may_be_rebound(request)) {
            return Ok(String::new());
        }
        let admitted = match allows_anonymous && !request.headers.contains_key(header::AUTHORIZATION) {
            true => Err(Problem::new(StatusCode::FORBIDDEN, REBOUND)),
            false => self.operator(request).and_then(|Operator { name, role }| {
                if role >= route.role {
                    return Ok(name);
                }
                let (is, takes) = (role.text(), route.role.text());
                let text = format!(
                    "operator {name} has the role {is:?} in control.operators_file, but this request requires \
                     {takes:?}"
                );
                Err(Problem::new(StatusCode::FORBIDDEN, text))
            }),
        };
        admitted.inspect_err(|problem| {
            let (from, path, reason) = (request.peer.from, request.path.as_str(), problem.parts().1);
            tracing::warn!(%from, path, reason, "denied an API request");
        })
    }

    /// Returns whether the request may read without credentials. This applies to local requests when no operators file
    /// is configured.
    fn is_local_read(&self, request: &Request) -> bool {
        self.0.operators.file().is_none() && request_origin(request).is_local(request.peer.from)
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
            self.check_rate_limit(from)?;
        }
        authenticate_request(&self.0.operators, request).map_err(|denied| {
            if matches!(denied, AuthError::UnknownToken | AuthError::UnknownCertificate) {
                if let Some(wait) = wait {
                    return Problem::too_many("too many invalid tokens from this address", wait);
                }
                guesses().failed(from, 0, now);
            }
            let status = match denied {
                AuthError::NoToken
                | AuthError::UnknownToken
                | AuthError::UnknownCertificate
                | AuthError::NotLocal(_) => StatusCode::UNAUTHORIZED,
                AuthError::OtherSite => StatusCode::FORBIDDEN,
                AuthError::File(_) => StatusCode::SERVICE_UNAVAILABLE,
            };
            Problem::new(status, denied.to_string())
        })
    }

    /// Returns a closure that checks whether the credentials of `request` are still valid. Used for streaming
    /// responses.
    pub(super) fn credential_check(&self, request: &Request) -> impl FnMut() -> bool + Send + Sync + use<> {
        let (access, certificate) = (self.0.clone(), request.peer.certificate);
        let authorization = request.headers.get(header::AUTHORIZATION).and_then(|text| text.to_str().ok());
        let authorization = authorization.map(str::to_owned);
        // Always read the file on the first call, because it may have changed since the request was authorized.
        let (mut watched, mut is_first) = (FileWatcher::new(access.operators.file().map(Path::to_owned)), true);
        move || {
            if !watched.changed() && !std::mem::take(&mut is_first) {
                return true;
            }
            let shown = PresentedCredentials { authorization: authorization.as_deref(), certificate, claimed: None };
            // An unreadable operators file does not revoke anyone.
            !matches!(
                operators::authenticate(&access.operators, RequestOrigin::default(), shown),
                Err(AuthError::UnknownToken | AuthError::UnknownCertificate)
            )
        }
    }

    fn check_rate_limit(&self, from: IpAddr) -> Result<(), Problem> {
        let now = self.0.started.elapsed();
        let at = self.0.hashes.hash_one(login_throttle::source(from)) % BUCKETS;
        let mut all = self.0.requests.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(bucket) = all.get_mut(at as usize) else { return Ok(()) };
        bucket.refill(now);
        let wait = bucket.wait(1);
        if wait.is_zero() {
            bucket.take(1);
            return Ok(());
        }
        let text =
            format!("this address exceeded the limit of {} requests per second (http.max_requests)", bucket.rate());
        Err(Problem::too_many(text, wait))
    }
}

fn authenticate_request(operators: &Operators, request: &Request) -> Result<Operator, AuthError> {
    let text = |name| request.headers.get(name).and_then(|value| value.to_str().ok());
    let authorization = text(header::AUTHORIZATION.as_str());
    let shown = PresentedCredentials { authorization, certificate: request.peer.certificate, claimed: text(AUTHOR) };
    operators::authenticate(operators, request_origin(request), shown)
}

fn request_origin(request: &Request) -> RequestOrigin<'_> {
    let text = |name| request.headers.get(name).and_then(|value| value.to_str().ok());
    RequestOrigin {
        is_change: ![Method::GET, Method::HEAD].contains(&request.method),
        host: text(header::HOST.as_str()),
        origin: text(header::ORIGIN.as_str()),
        fetch_site: text("sec-fetch-site"),
        by_proxy: operators::PROXY_HEADERS.iter().any(|name| request.headers.contains_key(*name)),
    }
}
