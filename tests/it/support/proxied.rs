//! Routes a worker's connections through proxies.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;

use super::kafka_proxy::{API_VERSIONS, Action, DESCRIBE_CONFIGS, KafkaProxy};
use super::oracle::VISIBLE_LATER;
use super::proxy::Proxy;
use super::settings::set;
use super::test_env::{Invariant, TestEnv};
use super::{eventually, servers};

/// Bytes that identify the startup message of an SQL session and of a walsender session,
/// respectively.
pub const SQL: &str = "lock_timeout";

pub const STREAM: &str = "replication\0database";

/// Routes the worker's PostgreSQL connections, but not the test's, through a proxy.
pub fn postgres_through_a_proxy(env: &mut TestEnv) -> Proxy {
    let proxy = Proxy::start(env.postgres.port);
    let from = format!(":{}/", env.postgres.port);
    let to = format!(":{}/", proxy.port);
    env.settings.url = env.settings.url.replace(&from, &to);
    // Turn off the metrics sampler. Its session also names the slot, which some tests use to find
    // the worker's session.
    env.configure(set().observe("listen = 'off'"));
    proxy
}

/// Routes the worker's Kafka connections, but not the test's, through a proxy.
pub fn kafka_through_a_proxy() -> (TestEnv, Proxy) {
    let (kafka, proxy) = servers::shared_kafka_through_a_proxy();
    let mut env = TestEnv::on(servers::shared_postgres(), kafka);
    env.init();
    env.brokers = format!("127.0.0.1:{}", proxy.port);
    env.write_config();
    (env, proxy)
}

pub const WITNESS: &str = "outbox-tailer.witness";

/// A one-time signal that a test and its proxy share.
#[derive(Clone, Default)]
pub struct Flag(Arc<AtomicBool>);

impl Flag {
    /// Returns `true` the first time.
    pub fn raise(&self) -> bool {
        !self.0.swap(true, SeqCst)
    }

    pub fn is_raised(&self) -> bool {
        self.0.load(SeqCst)
    }

    pub fn wait(&self, what: &str) {
        eventually(what, || self.is_raised().then_some(()));
    }
}

pub fn behind_proxy(mut env: TestEnv, exactly_once: bool) -> (TestEnv, KafkaProxy) {
    let proxy = KafkaProxy::start(&env.kafka.brokers());
    env.brokers = proxy.brokers();
    if exactly_once {
        env.settings.kafka = "delivery = 'exactly_once'".to_owned();
        env.exempt(&[Invariant::PositionBehindTopic], VISIBLE_LATER);
    }
    env.write_config();
    env.init();
    (env, proxy)
}

/// Connects through a proxy that applies `action` to the requests with this API key.
pub fn use_kafka_proxy(env: &mut TestEnv, api_key: i16, action: fn() -> Action) {
    let proxy = KafkaProxy::start(&env.kafka.brokers());
    proxy.set_rule(move |request| {
        if request.api_key == api_key {
            action()
        } else {
            Action::Forward
        }
    });
    env.brokers = proxy.brokers();
    env.write_config();
}

/// Replaces an API key in an ApiVersions response of version 3 with one that does not exist.
pub fn hide_api<const KEY: i16>(response: &mut [u8]) {
    // The length, the correlation id, the error code and the number of entries plus one precede the entries.
    // The built-in sender asks with version 0, whose number of entries begins with a zero byte.
    let entries = usize::from(response[10]).saturating_sub(1);
    for entry in response[11..]
        .as_chunks_mut::<7>()
        .0
        .iter_mut()
        .take(entries)
    {
        if entry[..2] == KEY.to_be_bytes() {
            entry[0] = 0x10;
        }
    }
}

pub fn hide_describe_configs(env: &mut TestEnv) {
    use_kafka_proxy(env, API_VERSIONS, || {
        Action::EditResponse(hide_api::<DESCRIBE_CONFIGS>)
    });
}
