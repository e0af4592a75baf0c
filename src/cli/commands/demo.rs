//! `demo`: runs the whole pipeline on a temporary sample database. A producer updates orders, the
//! worker streams their events, and a consumer checks them. At the end, `verify` compares the table with
//! the topic, and the database, slot and topic are removed.

mod database;
mod orders;
mod topic;
mod verifier;

use std::time::Duration;

use rdkafka::mocking::MockCluster;
use rdkafka::producer::DefaultProducerContext;
use tokio::sync::{mpsc, watch};
use tokio_postgres::Client;

use crate::cli::args::{DemoArgs, GlobalArgs};
use crate::cli::commands::demo::database::{NAME, remove};
use crate::cli::commands::demo::orders::produce;
use crate::cli::commands::demo::topic::{PARTITIONS, TOPIC, consume, create_topic, delete_topic};
use crate::cli::commands::demo::verifier::Verifier;
use crate::cli::commands::init;
use crate::config::{self, Config};
use crate::core::topics::TopicPattern;
use crate::error::{Error, Result};
use crate::outbox::selection::Selection;
use crate::outbox::verification::{self, summary::Conclusion};
use crate::output::{outln, print};
use crate::postgres::{self, sql_error};
use crate::setup::init::InitOptions;
use crate::worker::run;

/// Runs the demo. Fails if an event is lost or out of order, or a server is unreachable.
pub(crate) async fn demo(
    common: &GlobalArgs,
    args: &DemoArgs,
    mut stop: watch::Receiver<bool>,
) -> Result<()> {
    let mut overrides = common.overrides();
    let mut file = config::load(common.config.as_deref(), config::environment(), &overrides);
    let mut mock: Option<MockCluster<'static, DefaultProducerContext>> = None;
    if file.is_err() && overrides.brokers.is_none() {
        let cluster = MockCluster::new(1)
            .map_err(|e| Error::bug("could not start the mock broker").with_source(e))?;
        overrides.brokers = Some(cluster.bootstrap_servers());
        file = config::load(common.config.as_deref(), config::environment(), &overrides);
        mock = Some(cluster);
    }
    let mut config = file?;
    match &mock {
        Some(cluster) => {
            // The mock broker does not implement the admin API.
            let created = cluster.create_topic(TOPIC, PARTITIONS, 1);
            created.map_err(|e| {
                Error::bug("could not create the topic on the mock broker").with_source(e)
            })?;
            outln!(
                "broker: librdkafka's mock broker, inside this process (no Kafka brokers are configured)"
            );
        }
        None => outln!("broker: Kafka at {}", config.kafka.brokers),
    }
    config.kafka.brokers_report_limits = mock.is_none();
    config.witness = config::WitnessConfig::None; // its topic would be left behind
    config.kafka.exactly_once = false; // requires a witness topic
    let server = postgres::connect(&config.postgres).await?;
    outln!(
        "database: {NAME}, created for the demo, on PostgreSQL {} at {}",
        server.version / 10_000,
        server.endpoint
    );
    let original_settings = config.postgres.clone();
    config.postgres.url.dbname(NAME);
    NAME.clone_into(&mut config.postgres.slot);
    NAME.clone_into(&mut config.postgres.publication);
    // A configuration file supplied for its credentials describes the tables of another database.
    let sample = config::sample_table()?;
    config.patterns.clear();
    config.prefixes.clear();
    config.tables.retain(|table| table.name() == sample.name());
    if config.tables.is_empty() {
        config.tables.push(sample);
    }
    for table in &mut config.tables {
        table.outbox.topic = TopicPattern::constant(TOPIC);
    }
    if mock.is_none() {
        create_topic(&config).await?; // first, so that a failure leaves nothing to clean up
    }
    let result = in_database(&server.client, &config, args, &mut stop).await;
    // Clean up even if the demo has failed.
    let removed = match remove(&server.client).await {
        Ok(()) => Ok(()),
        // The connection might have been closed in the meantime, so retry on a new one.
        Err(_) => match postgres::connect(&original_settings).await {
            Ok(server) => remove(&server.client).await,
            Err(e) => Err(Error::new(
                e.kind,
                format!("could not drop the demo's database {NAME}: {}", e.line()),
            )),
        },
    };
    if mock.is_none() {
        delete_topic(&config).await;
    }
    result.and(removed)
}

async fn in_database(
    server: &Client,
    config: &Config,
    args: &DemoArgs,
    stop: &mut watch::Receiver<bool>,
) -> Result<()> {
    remove(server).await?; // left over from an interrupted demo
    let make = format!("CREATE DATABASE {NAME}");
    server
        .batch_execute(&make)
        .await
        .map_err(|e| sql_error("could not create the demo's database", e))?;
    run_pipeline(config, args, stop).await
}

async fn run_pipeline(
    config: &Config,
    args: &DemoArgs,
    stop: &mut watch::Receiver<bool>,
) -> Result<()> {
    init::init(
        config,
        &InitOptions {
            sample: true,
            from_now: true,
            wait: 30,
            ..InitOptions::default()
        },
    )
    .await?;
    let sql = postgres::connect(&config.postgres).await?;
    let sampler = postgres::connect(&config.postgres).await?;
    let consumer = consume(config)?;

    let (stop_worker, worker_stopped) = watch::channel(false);
    let worker_config = config.clone();
    // As in `run`, the worker stays on one thread, so its future need not be `Send`.
    let runtime = tokio::runtime::Handle::current();
    let worker = tokio::task::spawn_blocking(move || {
        runtime.block_on(run::run(&worker_config, worker_stopped))
    });
    let (committed, events) = mpsc::unbounded_channel();
    let (stop_producer, producer_stopped) = watch::channel(false);
    let limit = args.events;
    let rate = args.rate;
    let producer = tokio::spawn(async move {
        produce(&sql.client, limit, rate, &committed, &producer_stopped).await
    });

    let mut verifier = Verifier::new(args.events, events, consumer);
    let watched = verifier
        .watch(&sampler.client, stop, &stop_producer, || {
            worker.is_finished() || producer.is_finished() && limit.is_none()
        })
        .await;
    let _ = stop_producer.send(true);
    let _ = stop_worker.send(true);
    // Both tasks must end before the database is dropped.
    let produced = producer.await;
    let worked = worker.await;
    let produced =
        produced.map_err(|e| Error::bug("the demo's producer task failed").with_source(e))?;
    let worked = worked.map_err(|e| Error::bug("the demo's worker task failed").with_source(e))?;
    watched.and(produced).and(worked)?;
    verifier.summary()?;
    verify(config).await
}

/// Does what `outbox-tailer verify` does. The worker has stopped, so there is nothing to wait for.
async fn verify(config: &Config) -> Result<()> {
    const EVENTS_LISTED: usize = 3;
    outln!("comparing the outbox table with the topic, as `outbox-tailer verify` does");
    let summary =
        verification::verify(config, &Selection::default(), Duration::ZERO, EVENTS_LISTED).await?;
    print(&summary.text())?;
    if summary.conclusion() == Conclusion::Discrepancies {
        return Err(Error::bug(
            "the demo's topic does not match its outbox table",
        ));
    }
    Ok(())
}
