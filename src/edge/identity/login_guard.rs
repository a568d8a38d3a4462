//! Checks passwords, and bounds what wrong ones cost: guesses per name, processor time, and the wait of other clients.
//!
//! An address is never locked out as a whole, because a fleet behind a proxy or NAT shares it. A guesser who varies
//! names therefore gets an answer to every attempt. Names without a password cost almost no hashing, and each of the
//! others has its own lockout.

use std::collections::VecDeque;
use std::hash::{BuildHasher as _, RandomState};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use prometheus_client::metrics::counter::Counter;
use tokio::sync::Semaphore;

use super::Denied;
use super::secrets::{self, NoRandomness, PasswordCache};
use tidegate_common::security::connection_limit::ConnectionLimit;
use tidegate_common::security::login_throttle::{self, LoginThrottle};
use tidegate_common::sys::blocking::spawn_blocking;
use tidegate_config::edge;

/// The longest lockout. It allows a few hundred guesses a day, and a corrected device is back within minutes.
const LOCKOUT_MAX: Duration = Duration::from_secs(300);

/// Maximum number of passwords hashed concurrently. Each hash needs 7 MiB and one core.
const HASHING_MAX: usize = 2;

/// Maximum number of logins queued for password hashing. At 30 ms per hash the last one waits 8 s, close to typical
/// client timeouts. One remote address gets at most three quarters of them.
const WAITING_MAX: usize = 512;

/// Number of queues that addresses are hashed into. Active addresses rarely share one.
const ADDRESS_QUEUES: usize = 256;

/// Retry delay for a login that found the hashing queue full.
const BUSY_WAIT: Duration = Duration::from_secs(5);

/// Number of recent hash durations to keep. A login with an unknown name sleeps for one of them.
const SAMPLES: usize = 8;

/// Maximum age of the newest duration. After that, an unknown name is really hashed, so that durations track the load.
const SAMPLE_AGE_MAX: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) struct LoginGuard {
    started: Instant,
    throttle: Mutex<LoginThrottle>,
    /// Randomly keyed, so that attackers cannot construct collisions of names or addresses.
    hasher: RandomState,
    cache: PasswordCache,
    waiting: Arc<ConnectionLimit>,
    /// A login passes the queue of its address before it waits for `hashing`. Addresses therefore take turns, however
    /// many logins one of them sends.
    address_queues: Vec<Arc<Semaphore>>,
    hashing: Arc<Semaphore>,
    /// When the last hashes ended and how long they took, oldest first.
    samples: Mutex<VecDeque<(Instant, Duration)>>,
    hashed: Counter,
}

impl LoginGuard {
    /// Creates a guard that counts its Argon2 runs in `hashed`.
    pub(super) fn new(config: &edge::Identity, hashed: Counter) -> Result<Arc<Self>, NoRandomness> {
        let queue = || Arc::new(Semaphore::new(HASHING_MAX));
        Ok(Arc::new(Self {
            started: Instant::now(),
            throttle: Mutex::new(LoginThrottle::new(config.lockout_after, LOCKOUT_MAX)),
            hasher: RandomState::new(),
            cache: PasswordCache::new()?,
            waiting: ConnectionLimit::new(WAITING_MAX),
            address_queues: std::iter::repeat_with(queue).take(ADDRESS_QUEUES).collect(),
            hashing: queue(),
            samples: Mutex::default(),
            hashed,
        }))
    }

    /// Applies new lockout settings, and ends all lockouts.
    pub(super) fn set(&self, config: &edge::Identity) {
        *self.throttle() = LoginThrottle::new(config.lockout_after, LOCKOUT_MAX);
    }

    /// Counts a token or JWT that has been found wrong. Returns `denied`, or a lockout if the address keeps sending
    /// such credentials. That lockout only asks the sender to slow down: it affects no valid credential and no name.
    pub(super) fn deny_token(&self, peer: IpAddr, denied: Denied) -> Denied {
        let nameless = self.hasher.hash_one(None::<&str>);
        if let Err(locked_out) = self.not_locked_out(peer, nameless) {
            return locked_out;
        }
        self.throttle().failed(peer, nameless, self.started.elapsed());
        denied
    }

    /// Returns whether `password` matches the hash `stored`. Without a hash, takes as long and returns `false`.
    ///
    /// Fails if `user` is locked out at `peer`, or if too many logins wait. A failure is counted on the thread that
    /// hashes, so disconnecting early does not evade the lockout.
    pub(super) async fn verify(
        self: &Arc<Self>,
        peer: IpAddr,
        user: &str,
        stored: Option<&str>,
        password: &[u8],
    ) -> Result<bool, Denied> {
        let name = self.hasher.hash_one(Some(user));
        self.not_locked_out(peer, name)?;
        if stored.is_some_and(|stored| self.cache.has(stored, password)) {
            self.throttle().succeeded(peer, name);
            return Ok(true);
        }
        let permits = {
            let busy = || Denied::Busy { wait: BUSY_WAIT };
            let _waiting =
                self.waiting.try_acquire().and_then(|free| self.waiting.assign(free, peer)).ok_or_else(busy)?;
            let queue = self.hasher.hash_one(login_throttle::source(peer)) as usize % ADDRESS_QUEUES;
            let turn = self.address_queues[queue].clone().acquire_owned().await.map_err(|_| busy())?;
            (turn, self.hashing.clone().acquire_owned().await.map_err(|_| busy())?)
        };
        // Other logins with this name may have failed while this one was queued.
        self.not_locked_out(peer, name)?;
        let guard = self.clone();
        let stored = stored.map(str::to_owned);
        let password = password.to_vec();
        let done = spawn_blocking(move || {
            let _permits = permits;
            let is_right = guard.hash(stored.as_deref(), &password);
            if is_right {
                guard.throttle().succeeded(peer, name);
            } else {
                guard.throttle().failed(peer, name, guard.started.elapsed());
            }
            is_right
        });
        Ok(done.await.unwrap_or(false))
    }

    /// Blocks for the time of one Argon2 run. Without a stored hash it usually sleeps instead, which the client cannot
    /// tell from hashing and therefore does not reveal which names exist.
    fn hash(&self, stored: Option<&str>, password: &[u8]) -> bool {
        if let (None, Some(duration)) = (stored, self.recent_duration()) {
            std::thread::sleep(duration);
            return false;
        }
        self.hashed.inc();
        let started = Instant::now();
        // An overlong password is rejected, but still hashed so that it takes the same time.
        let start = &password[..password.len().min(secrets::PASSWORD_BYTES_MAX)];
        let is_right = secrets::verify_password(start, stored) && start.len() == password.len();
        if let Some(stored) = stored.filter(|_| is_right) {
            self.cache.add(stored, password);
        }
        let mut samples = self.samples.lock();
        if samples.len() == SAMPLES {
            samples.pop_front();
        }
        samples.push_back((Instant::now(), started.elapsed()));
        is_right
    }

    /// Returns the duration of one of the last hashes, or `None` if there are too few or they are old.
    fn recent_duration(&self) -> Option<Duration> {
        let samples = self.samples.lock();
        let (newest, _) = samples.get(SAMPLES - 1)?;
        let (_, duration) = samples.get(self.hasher.hash_one(Instant::now()) as usize % SAMPLES)?;
        (newest.elapsed() < SAMPLE_AGE_MAX).then_some(*duration)
    }

    fn not_locked_out(&self, peer: IpAddr, name: u64) -> Result<(), Denied> {
        self.throttle().wait(peer, name, self.started.elapsed()).map_or(Ok(()), |wait| Err(Denied::LockedOut { wait }))
    }

    fn throttle(&self) -> MutexGuard<'_, LoginThrottle> {
        self.throttle.lock()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    const GUESSER: [u8; 4] = [10, 0, 0, 1];

    fn guard() -> Arc<LoginGuard> {
        LoginGuard::new(&edge::Identity::default(), Counter::default()).unwrap()
    }

    #[test]
    fn login_with_unknown_name_is_delayed_without_hashing() {
        let (guard, duration) = (guard(), Duration::from_millis(50));
        // A time in the future keeps the samples fresh on a slow machine.
        let ended = Instant::now() + Duration::from_secs(3600);
        guard.samples.lock().extend([(ended, duration); SAMPLES]);
        let started = Instant::now();
        assert!(!guard.hash(None, b"guess"));
        assert!(started.elapsed() >= duration);
        assert_eq!(guard.hashed.get(), 0);
    }

    #[tokio::test]
    async fn login_flood_from_one_address_does_not_starve_others() {
        let (guard, stored) = (guard(), secrets::password_hash(b"right").unwrap());
        let queue_of = |peer: [u8; 4]| guard.hasher.hash_one(IpAddr::from(peer)) as usize % ADDRESS_QUEUES;
        let other = (2..=255).map(|n| [10, 0, 0, n]).find(|peer| queue_of(*peer) != queue_of(GUESSER)).unwrap();
        let blocked = guard.hashing.clone().acquire_many_owned(HASHING_MAX as u32).await.unwrap();
        let login = |peer: [u8; 4], stored| Box::pin(guard.verify(peer.into(), "name", stored, b"right"));
        let mut flood: Vec<_> = (0..WAITING_MAX).map(|_| login(GUESSER, None)).collect();
        let busy = flood.iter_mut().filter_map(|login| tokio::task::coop::unconstrained(login).now_or_never()).count();
        assert_eq!(busy, WAITING_MAX / 4);
        let mut device = login(other, Some(stored.as_str()));
        assert_eq!(tokio::task::coop::unconstrained(&mut device).now_or_never(), None);
        // Only the guesser's first logins are ahead. The rest of the flood is never polled again.
        flood.drain(..HASHING_MAX);
        drop(blocked);
        assert_eq!(tokio::time::timeout(Duration::from_secs(60), device).await, Ok(Ok(true)));
    }
}
