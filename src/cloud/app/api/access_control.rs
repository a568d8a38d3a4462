//! Enforces roles and rate limits on API requests. The checks run before the body is read, so an unauthorized client
//! learns nothing about how its request would fare.

use std::hash::{BuildHasher as _, RandomState};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use warp::http::{StatusCode, header};

use super::Request;
use super::operators::{
    self, AuthError, Credential, FILE_CONSEQUENCE, Operator, Operators, PresentedCredentials, Role,
};
use super::response::ApiError;
use super::sessions::http::{cookie_name, presented_session};
use super::sessions::{Issuer, Sessions};
use tidegate_api::routes::Operation;
use tidegate_cloud_config::CloudConfig;
use tidegate_common::observe::limit::Limit;
use tidegate_common::observe::log_throttle::LogThrottle;
use tidegate_common::security::cross_site::{Audience, CrossSiteError, RequestSource};
use tidegate_common::security::login_throttle::{self, LoginThrottle};
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::file_watch::FileWatcher;
use tidegate_common::sys::token_bucket::TokenBucket;
use tidegate_control::joining::operators::FleetOperators;
use tidegate_fleet::artifact::Sha256Digest;

/// Number of invalid tokens from one address before that address is throttled.
const GUESSES: u32 = 10;

/// Maximum delay imposed on an address that keeps sending invalid tokens.
const GUESS_WAIT_MAX: Duration = Duration::from_secs(60);

/// Number of rate limit buckets that client addresses are hashed into. The table is small enough to need no cleanup,
/// and active addresses rarely collide.
const BUCKETS: u64 = 4096;

/// HTTP header in which a client gives its user's name for the operator log. The name is recorded as unverified.
const AUTHOR: &str = "x-tidegate-author";

const NO_OPERATORS: &str = "this request needs a token; send the server's local token, or ask its administrator to \
     list you in control.operators_file or, for reading on a closed network, to set http.anonymous_view = true";

/// Authenticates, authorizes and rate-limits API requests. Cheap to clone.
#[derive(Clone)]
pub struct AccessControl(Arc<Inner>);

struct Inner {
    operators: Operators,
    added: Arc<FleetOperators>,
    sessions: Sessions,
    cookie_name: String,
    anonymous_view: Option<bool>,
    allowed_hosts: Vec<String>,
    is_encrypted: bool,
    guesses: Mutex<LoginThrottle>,
    requests: Mutex<Box<[TokenBucket]>>,
    /// A hash table of recently checked credentials. Each entry is a hash whose lowest bit is 1 if the credential was
    /// valid.
    verdicts: Box<[AtomicU64]>,
    hashes: RandomState,
    file_log: LogThrottle,
    started: Instant,
}

impl AccessControl {
    /// Reads the access settings from `config`, with blocking file I/O.
    pub fn new(config: &CloudConfig, added: Arc<FleetOperators>, clock: Clock) -> Self {
        let full = TokenBucket::new(config.http.max_requests.into(), Duration::ZERO);
        Self(Arc::new(Inner {
            operators: Operators::of(config),
            added,
            sessions: Sessions::open(config, clock),
            cookie_name: cookie_name(config),
            anonymous_view: config.http.anonymous_view,
            allowed_hosts: config.http.allowed_hosts.clone(),
            is_encrypted: config.tls.certificate_file.is_some(),
            guesses: Mutex::new(LoginThrottle::new(GUESSES, GUESS_WAIT_MAX)),
            requests: Mutex::new(vec![full; BUCKETS as usize].into()),
            verdicts: (0..BUCKETS).map(|_| AtomicU64::new(0)).collect(),
            hashes: RandomState::new(),
            file_log: LogThrottle::default(),
            started: Instant::now(),
        }))
    }

    /// Authorizes `request` for `operation` and returns the operator's name. The name is empty if no credentials are
    /// needed.
    pub(super) fn authorize(&self, operation: Operation, request: &Request) -> Result<String, ApiError> {
        if matches!(operation, Operation::SignIn | Operation::SignOut) {
            // No limit by address applies, because strangers behind the same proxy could use it up.
            return self.check_own_page(request).map(|()| String::new());
        }
        let role = operation.route().role;
        let is_public = role == Role::Guest;
        // Prometheus may scrape the metrics under any host name.
        let audience =
            if is_public || operation == Operation::GetMetrics { Audience::Monitors } else { Audience::Operators };
        let as_anonymous = self.source(request).check_anonymous(audience, &self.0.allowed_hosts);
        if is_public && as_anonymous.is_ok() {
            return Ok(String::new());
        }
        // Stream subscribers have their own limits, and may all reconnect together after a restart.
        if operation != Operation::StreamEvents {
            self.check_rate_limit(request)?;
        }
        let allows_anonymous = role == Role::Viewer && self.allows_anonymous_view(request);
        let has_token = request.headers.contains_key(header::AUTHORIZATION) || self.session(request).is_some();
        let admitted = match as_anonymous {
            Ok(()) if allows_anonymous => return Ok(String::new()),
            Err(error) if (allows_anonymous || is_public) && !has_token => Err(cross_site(&error)),
            _ => self.operator(request).and_then(|operator| require_role(operator, role)),
        };
        admitted.inspect_err(|problem| {
            let from = request.peer.from;
            let path = request.path.as_str();
            let reason = problem.detail();
            tracing::warn!(%from, path, reason, "denied an API request");
        })
    }

    pub(super) fn sessions(&self) -> &Sessions {
        &self.0.sessions
    }

    /// Returns the credential that the request shows or stands for, without looking for its owner.
    ///
    /// A token takes precedence over a session, and a session over the connection's certificate.
    pub(super) fn issuer(&self, request: &Request) -> Option<Issuer> {
        let shown = presented(request);
        if shown.token().is_none()
            && let Some(id) = presented_session(&request.headers, &self.0.cookie_name)
            && let Some(credential) = self.0.sessions.credential_of_session(id)
        {
            return Some(Issuer { credential, session: Some(id) });
        }
        shown.credential().map(|credential| Issuer { credential, session: None })
    }

    /// Returns the ID of the session in the request's cookie, unless that has expired or was signed out.
    pub(super) fn session(&self, request: &Request) -> Option<Sha256Digest> {
        let id = presented_session(&request.headers, &self.0.cookie_name)?;
        self.0.sessions.credential_of_session(id).map(|_| id)
    }

    /// Returns the operator who has `credential`, or `None` if it has ended.
    pub(super) fn owner(&self, credential: Credential, request: &Request) -> Result<Option<Operator>, ApiError> {
        match self.0.authenticate(Some(Issuer { credential, session: None }), None) {
            Err(denied @ AuthError::File { .. }) => Err(ApiError::unavailable(self.denial_text(&denied, request))),
            found => Ok(found.ok()),
        }
    }

    /// Refuses all cross-origin requests, including followed links, because only the console uses sessions.
    fn check_own_page(&self, request: &Request) -> Result<(), ApiError> {
        let site = request.headers.get("sec-fetch-site");
        if site.is_some_and(|site| site != "same-origin" && site != "none") {
            return Err(cross_site(&CrossSiteError::OtherSite));
        }
        // Any host name passes, as with TLS: a page under a foreign name has neither a link nor the cookie.
        let source = RequestSource { is_encrypted: true, ..self.source(request) };
        source.check_anonymous(Audience::Operators, &[]).map_err(|error| cross_site(&error))
    }

    /// Returns the path of `control.operators_file`.
    pub(super) fn operators_file(&self) -> Option<&Path> {
        self.0.operators.file()
    }

    /// Fails unless the operator has `role`. This is for a request whose body asks for more than its route allows.
    pub(super) fn require(&self, role: Role, request: &Request) -> Result<(), ApiError> {
        require_role(self.operator(request)?, role).map(drop)
    }

    /// Returns whether the client may read the cloud's state. Public routes use this to decide how much they tell.
    pub(super) fn may_view(&self, request: &Request) -> bool {
        let has_credential = self.issuer(request).is_some();
        self.allows_anonymous_view(request) && !self.is_foreign_page(request)
            || has_credential && self.operator(request).is_ok()
    }

    /// Returns whether `http.anonymous_view` lets this client read without a credential.
    fn allows_anonymous_view(&self, request: &Request) -> bool {
        self.0.anonymous_view.unwrap_or_else(|| self.source(request).is_local())
    }

    fn is_foreign_page(&self, request: &Request) -> bool {
        self.source(request).check_anonymous(Audience::Operators, &self.0.allowed_hosts).is_err()
    }

    fn source<'r>(&self, request: &'r Request) -> RequestSource<'r> {
        let Request { method, headers, peer, .. } = request;
        RequestSource { method, headers, peer: peer.from, is_encrypted: self.0.is_encrypted || peer.is_on_broker_port }
    }

    /// Authenticates the request. Only invalid credentials are throttled, so that one stale token cannot lock out
    /// others at the same address.
    pub(super) fn operator(&self, request: &Request) -> Result<Operator, ApiError> {
        let from = request.peer.from;
        let now = self.0.started.elapsed();
        let guesses = || self.0.guesses.lock();
        let wait = guesses().wait(from, 0, now);
        if wait.is_some() && self.was_valid(request) != Some(true) {
            // The caller may not have rate-limited this request, and each attempt reads the operators file.
            self.check_rate_limit(request)?;
        }
        let issuer = self.issuer(request);
        let operator = self.0.authenticate(issuer, presented(request).claimed).map_err(|denied| {
            if matches!(denied, AuthError::SessionEnded) {
                self.remember(request, false);
            }
            if matches!(denied, AuthError::UnknownToken | AuthError::UnknownCertificate) {
                self.remember(request, false);
                if let Some(wait) = wait {
                    return ApiError::too_many(
                        Limit::ApiWrongTokens,
                        "too many invalid tokens from this address",
                        wait,
                    );
                }
                guesses().failed(from, 0, now);
            }
            let status = match denied {
                AuthError::NoToken
                | AuthError::UnknownToken
                | AuthError::UnknownCertificate
                | AuthError::SessionEnded
                | AuthError::NotLocal { .. } => StatusCode::UNAUTHORIZED,
                AuthError::File { .. } => StatusCode::SERVICE_UNAVAILABLE,
            };
            ApiError::new(status, self.denial_text(&denied, request))
        })?;
        self.remember(request, true);
        if issuer.is_some_and(|issuer| issuer.session.is_some()) {
            self.check_own_page(request)?;
        }
        self.source(request).check_authenticated().map_err(|error| cross_site(&error))?;
        Ok(operator)
    }

    /// Returns what the client is told about `denied`. Only a client on this machine learns of paths and file contents.
    fn denial_text(&self, denied: &AuthError, request: &Request) -> String {
        if let AuthError::File { path, error } = denied {
            let reason = format!("{}: {error}", path.display());
            if self.0.file_log.should_log(&reason) {
                tracing::error!(reason, "cannot use control.operators_file, so its operators cannot log in");
            }
        }
        let is_stranger = !self.source(request).is_local() || self.is_foreign_page(request);
        match denied {
            AuthError::NotLocal { .. } if is_stranger => NO_OPERATORS.to_owned(),
            AuthError::File { .. } if is_stranger => {
                format!("cannot use control.operators_file: the server's log has the reason; {FILE_CONSEQUENCE}")
            }
            _ => denied.to_string(),
        }
    }

    /// Returns a closure that checks whether the credentials of `request` are still valid. Used for streaming
    /// responses.
    pub(super) fn credential_check(&self, request: &Request) -> impl FnMut() -> bool + Send + Sync + use<> {
        let access = self.0.clone();
        let issuer = self.issuer(request);
        // Always read the file on the first call, because it may have changed since the request was authorized.
        let mut watched = FileWatcher::new(access.operators.file().map(Path::to_owned));
        let mut is_first = true;
        let mut roster = access.added.subscribe();
        let was_admitted = access.authenticate(issuer, None).is_ok();
        // Without an issuer, the session of a request that needed one has ended just now.
        let has_ended = issuer.is_none() && !self.allows_anonymous_view(request);
        move || {
            let session = issuer.and_then(|issuer| issuer.session);
            if has_ended || session.is_some_and(|id| access.sessions.credential_of_session(id).is_none()) {
                return false;
            }
            let has_new_roster = roster.has_changed().unwrap_or(false);
            roster.mark_unchanged();
            if !watched.changed() && !has_new_roster && !std::mem::take(&mut is_first) {
                return true;
            }
            // An unreadable operators file does not revoke anyone.
            match access.authenticate(issuer, None) {
                Err(AuthError::UnknownToken | AuthError::UnknownCertificate | AuthError::SessionEnded) => false,
                Err(AuthError::NotLocal { .. }) => !was_admitted,
                _ => true,
            }
        }
    }

    /// Returns the entry in `verdicts` for the request's credential, and its hash with the validity bit cleared.
    fn verdict_slot(&self, request: &Request) -> (&AtomicU64, u64) {
        let shown = (request.headers.get(header::AUTHORIZATION), request.peer.certificate, self.session(request));
        let hash = self.0.hashes.hash_one(shown);
        (&self.0.verdicts[(hash % BUCKETS) as usize], hash & !1)
    }

    fn remember(&self, request: &Request, is_valid: bool) {
        let (slot, hash) = self.verdict_slot(request);
        slot.store(hash | u64::from(is_valid), Ordering::Relaxed);
    }

    /// Returns whether the request's credential was valid when it was last checked, if that is known.
    ///
    /// This only selects a rate limit. The credential is checked again in any case.
    fn was_valid(&self, request: &Request) -> Option<bool> {
        let (slot, hash) = self.verdict_slot(request);
        let verdict = slot.load(Ordering::Relaxed);
        if verdict & !1 == hash {
            return Some(verdict & 1 == 1);
        }
        // Strangers can displace a verdict, but they have no session.
        self.issuer(request)?.session.map(|_| true)
    }

    /// Charges the request to its address. Valid, invalid and other credentials have separate allowances, so that a
    /// client with a stale token cannot use up the requests of the operators behind the same proxy.
    fn check_rate_limit(&self, request: &Request) -> Result<(), ApiError> {
        let now = self.0.started.elapsed();
        // The three buckets of an address are neighbors. Hashed separately, two of them could be the same.
        let first = self.0.hashes.hash_one(login_throttle::source(request.peer.from)) % BUCKETS;
        let neighbor = match self.was_valid(request) {
            Some(false) => 0,
            Some(true) => 1,
            None => 2,
        };
        let at = (first + neighbor) % BUCKETS;
        let mut all = self.0.requests.lock();
        let Some(bucket) = all.get_mut(at as usize) else { return Ok(()) };
        bucket.refill(now);
        let wait = bucket.wait(1);
        if wait.is_zero() {
            bucket.take(1);
            return Ok(());
        }
        let text =
            format!("this address exceeded the limit of {} requests per second (http.max_requests)", bucket.rate());
        Err(ApiError::too_many(Limit::ApiRequests, text, wait))
    }
}

impl Inner {
    fn authenticate(&self, issuer: Option<Issuer>, claimed: Option<&str>) -> Result<Operator, AuthError> {
        let credential = issuer.map(|issuer| issuer.credential);
        let is_session = issuer.is_some_and(|issuer| issuer.session.is_some());
        let roster = self.added.roster();
        let found =
            operators::authenticate(&self.operators, &roster, |it| self.added.is_valid(it), credential, claimed);
        match found {
            Err(denied) if is_session && !matches!(denied, AuthError::File { .. }) => Err(AuthError::SessionEnded),
            found => found,
        }
    }
}

fn presented(request: &Request) -> PresentedCredentials<'_> {
    let text = |name| request.headers.get(name).and_then(|value| value.to_str().ok());
    let authorization = text(header::AUTHORIZATION.as_str());
    PresentedCredentials { authorization, certificate: request.peer.certificate, claimed: text(AUTHOR) }
}

/// Returns the operator's name if they have at least the role `required`.
fn require_role(Operator { name, role }: Operator, required: Role) -> Result<String, ApiError> {
    if role >= required {
        return Ok(name);
    }
    let text =
        format!("operator {name} has the role {:?}, but this request requires {:?}", role.text(), required.text());
    Err(ApiError::new(StatusCode::FORBIDDEN, text))
}

fn cross_site(error: &CrossSiteError) -> ApiError {
    ApiError::new(StatusCode::FORBIDDEN, error.to_string())
}
