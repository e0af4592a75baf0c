//! `demo`: runs the whole pipeline on a temporary sample database. A producer updates orders, the
//! worker streams their events, and a consumer checks them. At the end, `verify` compares the table with
//! the topic, and the database, slot and topic are removed.

mod orders;
mod topic;
mod verifier;

use std::io::ErrorKind::AddrInUse;
use std::net::{Ipv4Addr, TcpListener};
use std::time::Duration;

use rdkafka::mocking::MockCluster;
use tokio::sync::{mpsc, watch};
use tokio_postgres::Client;

use self::topic::{NAME, PARTITIONS, TOPIC};
use self::verifier::Verifier;
use super::init::init;
use crate::cli::args::{DemoArgs, GlobalArgs};
use crate::config::{self, Config};
use crate::core::topics::TopicPattern;
use crate::error::{Error, Result};
use crate::outbox::selection::Selection;
use crate::output::{Waiter, outln, print};
use crate::postgres::{self, Query};
use crate::setup::options::InitOptions;
use crate::status;
use crate::verification::{summary::Conclusion, verify};
use crate::worker::run::run_unannounced;

/// How many events of each kind of discrepancy are listed.
const EVENTS_LISTED: usize = 3;

/// What a demo leaves behind if it cannot clean up.
pub(crate) const LEFTOVERS: &str = "the database and the replication slot outbox_tailer_demo might remain, \
    and the slot retains WAL; to remove them, run the demo again and let it finish";

/// Runs the demo. Fails if an event is lost or out of order, or a server is unreachable.
pub(crate) async fn demo(
    common: &GlobalArgs,
    args: &DemoArgs,
    stop: watch::Receiver<bool>,
) -> Result<()> {
    let load =
        |overrides: &_| config::load(common.config.as_deref(), config::environment(), overrides);
    let mut overrides = common.overrides();
    let (mut config, mock) = match load(&overrides) {
        Err(_) if overrides.brokers.is_none() => {
            let failed = |e| Error::bug("could not start the mock broker").with_source(e);
            let mock = MockCluster::new(1).map_err(failed)?;
            overrides.brokers = Some(mock.bootstrap_servers());
            let config = load(&overrides)?;
            // The mock broker does not implement the admin API.
            mock.create_topic(TOPIC, PARTITIONS, 1).map_err(failed)?;
            outln!(
                "broker: librdkafka's mock broker, inside this process (no Kafka brokers are configured)"
            );
            (config, Some(mock))
        }
        loaded => {
            let config = loaded?;
            outln!("broker: Kafka at {}", config.kafka.brokers);
            (config, None)
        }
    };
    config.kafka.brokers_report_limits = mock.is_none();
    config.witness = config::WitnessConfig::None; // its topic would be left behind
    config.kafka.exactly_once = false; // requires a witness topic
    let server_settings = config.postgres.clone();
    let server = postgres::connect(&server_settings).await?;
    require_createdb(&server.client).await?;
    outln!(
        "database: {NAME}, created for the demo, on PostgreSQL {} at {}",
        server.version / 10_000,
        server.endpoint
    );
    config.observe.listen = config.observe.listen.map(free_address);
    if let Some(address) = &config.observe.listen
        && config.observe.status_page != Some(false)
    {
        outln!("status page: http://{address}/");
    }
    config.postgres.url.dbname(NAME);
    config.postgres.slot = NAME.into();
    config.postgres.publication = NAME.into();
    // A configuration file supplied for its credentials describes the tables of another database.
    let sample = config::sample_table()?;
    let configured = config
        .tables
        .into_iter()
        .find(|table| table.name() == sample.name());
    let mut table = configured.unwrap_or(sample);
    table.outbox.topic = TopicPattern::constant(TOPIC);
    config.tables = vec![table];
    config.patterns.clear();
    config.prefixes.clear();
    if mock.is_none() {
        topic::create(&config.kafka).await?; // first, so that a failure leaves nothing to clean up
    }
    let result = run_pipeline(&server.client, &config, args, stop).await;
    // Clean up even if the demo has failed.
    let mut removed = drop_database(&server.client).await;
    if removed.is_err() {
        // The connection might have been closed in the meantime, so retry on a new one.
        removed = match postgres::connect(&server_settings).await {
            Ok(server) => drop_database(&server.client).await,
            Err(e) => Err(Error::new(
                e.kind,
                format!("could not drop the demo's database {NAME}: {}", e.line()),
            )),
        };
    }
    if mock.is_none() {
        topic::delete(&config.kafka).await;
    }
    result.and(removed)
}

async fn require_createdb(client: &Client) -> Result<()> {
    let sql = "SELECT rolsuper OR rolcreatedb FROM pg_roles WHERE rolname = current_user";
    let may_create: bool = client.one("read the role's attributes", sql, &[]).await?;
    if may_create {
        return Ok(());
    }
    Err(Error::usage("this role may not create the demo's database")
        .with_hint("connect as a superuser"))
}

/// Returns the address for the status page: the configured one, or a free local one if that is in
/// use. The worker reports any other error.
fn free_address(configured: String) -> String {
    let listener = match TcpListener::bind(&configured) {
        Err(e) if e.kind() == AddrInUse => TcpListener::bind((Ipv4Addr::LOCALHOST, 0)),
        bound => bound,
    };
    let address = listener.and_then(|listener| listener.local_addr());
    address.map_or(configured, |address| address.to_string())
}

async fn run_pipeline(
    server: &Client,
    config: &Config,
    &DemoArgs { events, rate, .. }: &DemoArgs,
    stop: watch::Receiver<bool>,
) -> Result<()> {
    drop_database(server).await?; // left over from an interrupted demo
    server
        .script(
            "create the demo's database",
            &format!("CREATE DATABASE {NAME}"),
        )
        .await?;
    let options = InitOptions {
        sample: true,
        from_now: true,
        wait: 30,
        ..InitOptions::default()
    };
    init(config, &options).await?;
    let application = postgres::connect(&config.postgres).await?;
    let sampler = postgres::connect(&config.postgres).await?;
    let consumed = topic::consume(&config.kafka)?;

    let (stop_worker, worker_stopped) = watch::channel(false);
    // As in `run`, the worker stays on one thread, so its future need not be `Send`.
    let (runtime, worker_config) = (tokio::runtime::Handle::current(), config.clone());
    let worker = tokio::task::spawn_blocking(move || {
        runtime.block_on(run_unannounced(
            &worker_config,
            status::page::summarize,
            worker_stopped,
        ))
    });
    let (sender, committed) = mpsc::unbounded_channel();
    let (stop_producer, producer_stopped) = watch::channel(false);
    let producer = tokio::spawn(orders::produce(
        application,
        events,
        rate,
        sender,
        producer_stopped,
    ));

    let mut verifier = Verifier::new(events, committed, consumed);
    let has_failed = || worker.is_finished() || producer.is_finished() && events.is_none();
    let watched = verifier
        .watch(&sampler.client, stop, &stop_producer, has_failed)
        .await;
    let _ = (stop_producer.send(true), stop_worker.send(true));
    // Both tasks must end before the database is dropped.
    let (produced, worked) = (producer.await, worker.await);
    let failed = |e| Error::bug("a task of the demo failed").with_source(e);
    watched
        .and(produced.map_err(failed)?)
        .and(worked.map_err(failed)?)?;
    verifier.summary()?;

    outln!("comparing the outbox table with the topic, as `outbox-tailer verify` does");
    // The worker has stopped, so there is nothing to wait for.
    let summary = verify(config, &Selection::default(), Duration::ZERO, EVENTS_LISTED).await?;
    print(&summary.to_string())?;
    if summary.conclusion() == Conclusion::Discrepancies {
        return Err(Error::bug(
            "the demo's topic does not match its outbox table",
        ));
    }
    Ok(())
}

/// Drops the database and replication slot of this demo or of an interrupted earlier one.
async fn drop_database(client: &Client) -> Result<()> {
    let what = "drop the demo's database";
    let terminate = "SELECT pg_terminate_backend(active_pid) FROM pg_replication_slots WHERE slot_name = $1 AND active";
    client.run(what, terminate, &[&NAME]).await?;
    let waiting = Waiter::new(Duration::from_secs(10));
    while let Err(e) = postgres::catalog::slot::drop_slot(client, what, NAME).await {
        waiting
            .pause(Duration::from_millis(100), String::new)
            .await
            .map_err(|_| e)?;
    }
    client
        .script(
            what,
            &format!("DROP DATABASE IF EXISTS {NAME} WITH (FORCE)"),
        )
        .await
}
