//! A task's connection over time: it backs off, probes an idle connection, and records each failure.

use std::time::Duration;

use kafka_protocol::messages::{ApiVersionsRequest, ProduceRequest};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::connection::{Broken, Connection, within};
use super::messages::Api;
use super::records::Codec;
use super::settings::Address;
use super::shared::{Outage, Peer, Shared, State};
use crate::core::sender::addresses::Rotation;
use crate::core::sender::{Backoff, Next};
use crate::kafka::client::broker_errors::Symptom;
use crate::kafka::client::{REJECTED_LOGIN_PAUSE, REQUEST_TIMEOUT};

/// A firewall can forget an idle connection without closing it, and a broker can freeze.
const IDLE_AFTER: Duration = Duration::from_secs(10);
/// How often a request without an answer is checked for being in vain.
const REVIEW_INTERVAL: Duration = Duration::from_millis(250);
/// The longest text from a broker that a message repeats.
const REASON_CHARACTERS: usize = 500;

pub(super) struct Link<'a> {
    shared: &'a Shared,
    peer: Peer,
    open: Option<(Address, Connection<'a>)>,
    /// The failures since the last answer.
    failures: u32,
    connect_at: Instant,
    rotation: Rotation<Address>,
}

impl<'a> Link<'a> {
    pub(super) fn new(shared: &'a Shared, peer: Peer) -> Self {
        Link {
            shared,
            peer,
            open: None,
            failures: 0,
            connect_at: Instant::now(),
            rotation: Rotation::default(),
        }
    }

    pub(super) fn address(&self) -> Option<&Address> {
        self.open.as_ref().map(|(address, _)| address)
    }

    /// Returns how often every address has failed since it last answered.
    pub(super) fn failed_rounds(&self) -> u32 {
        self.rotation.failed_rounds()
    }

    pub(super) fn close(&mut self) {
        self.open = None;
    }

    /// Closes the connection to a broker whose answer was of no use, so that another one is asked.
    pub(super) fn leave(&mut self) {
        self.close();
        self.rotation.failed();
    }

    /// Returns a timeout that starts short, so that a silent broker is soon noticed, and grows for a slow one.
    pub(super) fn patience(&self) -> Duration {
        let timeouts = Backoff {
            first: REQUEST_TIMEOUT,
            max: self.shared.settings.setup_timeout,
        };
        self.rotation.timeout(timeouts)
    }

    /// Makes one attempt to connect, after the backoff, unless it is connected to that address.
    pub(super) async fn connect(&mut self, address: Address) -> Option<()> {
        if self.address() == Some(&address) {
            return Some(());
        }
        self.close();
        self.connect_to_one_of(&[address], &[]).await
    }

    /// Tries the next of the listed brokers and the bootstrap servers, unless it is connected.
    pub(super) async fn connect_to_any(&mut self) -> Option<()> {
        if self.open.is_some() {
            return Some(());
        }
        let shared = self.shared;
        let listed = {
            let state = shared.state.lock();
            let listed = state.listed.iter().filter_map(|id| state.addresses.get(id));
            Vec::from_iter(listed.cloned())
        };
        self.connect_to_one_of(&listed, &shared.settings.bootstrap)
            .await
    }

    async fn connect_to_one_of(&mut self, listed: &[Address], bootstrap: &[Address]) -> Option<()> {
        sleep_until(self.connect_at).await;
        let (settings, now) = (&self.shared.settings, self.shared.now());
        let address = self
            .rotation
            .choose(listed, bootstrap, &self.shared.state.lock().silences, now)
            .expect("kafka.brokers has an address");
        let limit = self.patience();
        let opening = Box::pin(Connection::open(
            &address,
            settings,
            &mut self.rotation,
            limit,
        ));
        match within(limit, opening).await {
            Ok(connection) => self.open = Some((address, connection)),
            Err(why) => {
                // A rejected reauthentication gets no such pause: a broker accepts another principal only
                // on a new connection.
                if why.0 == Symptom::LoginRejected {
                    self.connect_at = Instant::now() + REJECTED_LOGIN_PAUSE;
                }
                return self.failed(&address, why);
            }
        }
        if let Some(outage) = self.shared.state.lock().outages.get_mut(&self.peer) {
            outage.down_since = None;
        }
        Some(())
    }

    /// Returns whether the open connection can carry the configured codec. Produce has zstd from version 7 (KIP-110).
    pub(super) fn has_codec(&self) -> bool {
        let is_old = |(_, connection): &(_, Connection<'_>)| {
            (connection.version::<ProduceRequest>()).is_ok_and(|version| version < 7)
        };
        self.shared.settings.format.codec != Some(Codec::Zstd)
            || !self.open.as_ref().is_some_and(is_old)
    }

    /// Applies a test to the open connection, and records its failure.
    pub(super) fn inspect<T>(
        &mut self,
        test: impl FnOnce(&Connection<'a>) -> Result<T, Broken>,
    ) -> Option<T> {
        let (address, connection) = self.open.as_ref()?;
        let (address, result) = (address.clone(), test(connection));
        result.map_or_else(|why| self.failed(&address, why), Some)
    }

    /// Sends a request. Closes the connection if it gets no answer within `limit`, or `is_in_vain` by then.
    pub(super) async fn call<R: Api>(
        &mut self,
        request: &R,
        limit: Duration,
        is_in_vain: impl Fn(&State) -> bool,
    ) -> Option<R::Response> {
        let (shared, (address, mut connection)) = (self.shared, self.open.take()?);
        let given_up = async move {
            loop {
                sleep(REVIEW_INTERVAL).await;
                if is_in_vain(&shared.state.lock()) {
                    return Broken(Symptom::Silent, "another broker has taken over".to_owned());
                }
            }
        };
        let sent = shared.now();
        let result = tokio::select! {
            biased;
            result = within(limit, connection.call(request)) => result,
            why = given_up => Err(why),
        };
        match result {
            Ok(response) => {
                let micros = (shared.now() - sent).as_micros() as u64;
                tracing::trace!(request = R::NAME, %address, micros, "a broker has answered");
                self.open = Some((address, connection));
                self.failures = 0;
                let mut state = shared.state.lock();
                self.rotation.answered(&mut state.silences);
                state.answers += 1;
                state.outages.remove(&self.peer);
                Some(response)
            }
            Err(why) => {
                shared.state.lock().request_errors += 1;
                self.failed(&address, why)
            }
        }
    }

    /// Waits for work on an open connection. Returns `None` if the broker has closed it, and after a probe.
    pub(super) async fn idle<T>(
        &mut self,
        next: impl FnMut(&mut State, Duration) -> Next<T>,
    ) -> Option<T> {
        let (shared, (_, connection)) = (self.shared, self.open.as_mut()?);
        // A quota keeps the broker from reading the probe.
        let throttled_until = match self.peer {
            Peer::Leader(broker) => shared.state.lock().decisions.throttled_until(broker),
            _ => Duration::ZERO,
        };
        let probe_due = async {
            let pause = throttled_until.saturating_sub(shared.now());
            if !pause.is_zero() {
                sleep(pause).await;
            }
            let _ = timeout(IDLE_AFTER, shared.probe_wanted.notified()).await;
        };
        let is_closed = tokio::select! {
            biased;
            work = shared.wait(next) => return Some(work),
            () = connection.closed() => true,
            () = probe_due => false,
        };
        if is_closed {
            self.close();
            self.back_off();
        } else {
            let probe = ApiVersionsRequest::default();
            self.call(&probe, self.patience(), |_| false).await;
        }
        None
    }

    fn back_off(&mut self) {
        self.failures = self.failures.saturating_add(1);
        let pause = self.shared.settings.reconnect.after(self.failures);
        let end = Instant::now() + pause.mul_f64(0.8 + fastrand::f64() * 0.4);
        self.connect_at = self.connect_at.max(end);
    }

    /// Records a failure, and returns `None`.
    fn failed<T>(&mut self, address: &Address, Broken(symptom, reason): Broken) -> Option<T> {
        self.back_off();
        let reason = String::from_iter(reason.chars().take(REASON_CHARACTERS));
        let name = address.to_string();
        tracing::debug!(peer = ?self.peer, address = name, reason, "a Kafka connection failed");
        let is_advertised = !self.shared.settings.bootstrap.contains(address);
        let cause = (self.shared.errors).describe(symptom, &name, is_advertised, &reason);
        self.shared.update(|state, now| {
            match symptom {
                Symptom::Silent => self.rotation.timed_out(&mut state.silences, now),
                _ => self.rotation.failed(),
            }
            let earlier = state.outages.get(&self.peer).and_then(|it| it.down_since);
            let down_since = earlier.or(Some(now));
            state.outages.insert(
                self.peer,
                Outage {
                    cause,
                    address: address.clone(),
                    down_since,
                },
            );
            if let Peer::Leader(broker) = self.peer {
                state.decisions.unreachable(broker);
            }
        });
        None
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;
    use crate::kafka::sender::settings::tests::read;

    /// Acts as a broker that accepts only the first login, for one millisecond.
    async fn accept_one_login(listener: TcpListener) {
        const HANDSHAKE: i16 = 17;
        const AUTHENTICATE: i16 = 36;
        const REJECTED: i16 = 58;
        let mut code = 0;
        while let Ok((mut client, _)) = listener.accept().await {
            while let Ok(length) = client.read_u32().await {
                let mut request = vec![0; length as usize];
                client.read_exact(&mut request).await.unwrap();
                let words: &[i16] = match i16::from(request[1]) {
                    // No error, and no list of mechanisms.
                    HANDSHAKE => &[0, 0, 0],
                    // The error code, no message, no bytes, and the lifetime.
                    AUTHENTICATE => &[std::mem::replace(&mut code, REJECTED), -1, 0, 0, 0, 0, 0, 1],
                    // No error, and version 1 of two requests.
                    _ => &[0, 0, 2, HANDSHAKE, 1, 1, AUTHENTICATE, 1, 1],
                };
                let mut answer = request[4..8].to_vec(); // the correlation id
                answer.extend(words.iter().flat_map(|word| word.to_be_bytes()));
                client.write_u32(answer.len() as u32).await.unwrap();
                client.write_all(&answer).await.unwrap();
            }
        }
    }

    #[tokio::test]
    async fn only_the_rejected_login_of_a_new_connection_causes_a_pause() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let address = Address::new("127.0.0.1", port.into()).unwrap();
        tokio::spawn(accept_one_login(listener));
        let settings = read(&[
            ("security.protocol", "SASL_PLAINTEXT"),
            ("sasl.mechanism", "PLAIN"),
            ("reconnect.backoff.ms", "1"),
        ]);
        let shared = Shared::new(settings, Arc::default());
        let mut link = Link::new(&shared, Peer::Metadata);
        link.connect(address.clone()).await.unwrap();
        let probe = ApiVersionsRequest::default();
        sleep(Duration::from_millis(1)).await; // the login expires
        assert!(
            link.call(&probe, REQUEST_TIMEOUT, |_| false)
                .await
                .is_none()
        );
        let rejected = Instant::now();
        assert!(link.connect_at < rejected + REJECTED_LOGIN_PAUSE / 2);
        assert!(link.connect(address).await.is_none());
        assert!(link.connect_at >= rejected + REJECTED_LOGIN_PAUSE);
    }
}
