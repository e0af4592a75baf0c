//! Decides which address a connection tries next, and how long it waits there.
//!
//! - The addresses take turns, and one that is both listed and configured has one turn.
//! - A broker that was silent lately is asked only after all others have failed.
//! - After a failure, listed brokers and bootstrap addresses alternate, because all brokers might have moved.
//! - A timeout doubles only after every address has failed, because one silent broker is no sign of a slow network.
//! - Of a name's IP addresses, the one that has failed last is tried last.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use super::limits::Backoff;

/// How long a silent broker is avoided. By default, the controller fences it within 9 s.
pub const AVOIDED_FOR: Duration = Duration::from_secs(15);
/// How many failed IP addresses a connection remembers.
const SUSPECTS_MAX: usize = 64;

/// When each address last let a request time out, unless it has answered since. All connections share this.
pub type Silences<A> = BTreeMap<A, Duration>;

#[derive(Default, Clone, Copy)]
struct Attempts {
    last_turn: u64,
    /// The failures since the last answer, and how many of them were timeouts.
    failures: u32,
    timeouts: u32,
}

/// The attempts of one connection. Call [`Rotation::choose`], then [`Rotation::dial`] for each IP
/// address that is tried, and then report every result.
#[derive(Default)]
pub struct Rotation<A> {
    attempts: BTreeMap<A, Attempts>,
    turn: u64,
    current: A,
    dialled: Option<SocketAddr>,
    /// The IP addresses that have not answered since they were dialled or failed, oldest first.
    suspects: Vec<SocketAddr>,
}

impl<A: Ord + Clone> Rotation<A> {
    /// Returns the next address, unless both lists are empty.
    pub fn choose(
        &mut self,
        listed: &[A],
        bootstrap: &[A],
        silences: &Silences<A>,
        now: Duration,
    ) -> Option<A> {
        let all = || listed.iter().chain(bootstrap);
        let known = all().map(|address| (address.clone(), self.attempts_at(address)));
        self.attempts = known.collect();
        let has_failed = |address: &A| self.attempts_at(address).failures > 0;
        let is_silent = |address: &A| {
            silences
                .get(address)
                .is_some_and(|at| now < *at + AVOIDED_FOR)
        };
        let has_alternative = all().any(|address| !is_silent(address) && !has_failed(address));
        let failed_list = has_failed(&self.current).then(|| bootstrap.contains(&self.current));
        let next = all().min_by_key(|address| {
            let is_avoided = has_alternative && is_silent(address);
            let is_of_failed_list = failed_list == Some(bootstrap.contains(address));
            (
                is_avoided,
                is_of_failed_list,
                self.attempts_at(address).last_turn,
            )
        })?;
        self.turn += 1;
        self.attempts.get_mut(next)?.last_turn = self.turn;
        (self.current, self.dialled) = (next.clone(), None);
        Some(next.clone())
    }

    fn attempts_at(&self, address: &A) -> Attempts {
        self.attempts.get(address).copied().unwrap_or_default()
    }

    /// Returns how often every address has failed since it last answered.
    pub fn failed_rounds(&self) -> u32 {
        let failures = self.attempts.values().map(|attempts| attempts.failures);
        failures.min().unwrap_or(0)
    }

    /// Returns how long to wait at the chosen address.
    pub fn timeout(&self, timeouts: Backoff) -> Duration {
        let earlier = self.attempts_at(&self.current).timeouts;
        let doublings = earlier.min(self.failed_rounds());
        timeouts.after(doublings.saturating_add(1))
    }

    /// Sorts the IP addresses of the chosen name into the order in which to dial them.
    pub fn sort(&self, resolved: &mut [SocketAddr]) {
        resolved.sort_by_key(|ip| self.suspects.iter().position(|suspect| suspect == ip));
    }

    pub fn dial(&mut self, ip: SocketAddr) {
        self.dialled = Some(ip);
        self.suspect_dialled();
    }

    fn suspect_dialled(&mut self) {
        self.suspects.retain(|ip| Some(*ip) != self.dialled);
        self.suspects.extend(self.dialled);
        if self.suspects.len() > SUSPECTS_MAX {
            self.suspects.remove(0);
        }
    }

    pub fn answered(&mut self, silences: &mut Silences<A>) {
        silences.remove(&self.current);
        self.suspects.retain(|ip| Some(*ip) != self.dialled);
        if let Some(attempts) = self.attempts.get_mut(&self.current) {
            (attempts.failures, attempts.timeouts) = (0, 0);
        }
    }

    /// Takes note that the connection has failed, or that its answer was of no use.
    pub fn failed(&mut self) {
        self.suspect_dialled();
        if let Some(attempts) = self.attempts.get_mut(&self.current) {
            attempts.failures = attempts.failures.saturating_add(1);
        }
    }

    pub fn timed_out(&mut self, silences: &mut Silences<A>, now: Duration) {
        self.failed();
        silences.retain(|_, at| now < *at + AVOIDED_FOR);
        silences.insert(self.current.clone(), now);
        if let Some(attempts) = self.attempts.get_mut(&self.current) {
            attempts.timeouts = attempts.timeouts.saturating_add(1);
        }
    }
}
