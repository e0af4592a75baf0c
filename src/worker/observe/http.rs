//! Serves `/metrics`, `/healthz`, `/readyz`, the status page and `/status.json`.

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use axum::Router;
use axum::extract::{RawQuery, State as Shared};
use axum::http::{StatusCode, header};
use axum::response::{Html, IntoResponse};
use axum::routing::get;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use serde_json::{Value, json};
use tokio::sync::Semaphore;

use crate::check::worker::document::{Quantiles, StagePositions, WorkerStatus};
use crate::config::Config;
use crate::core::hazards::Hazard;
use crate::core::quote;
use crate::worker::observe::latency::LatencyHistogram;
use crate::worker::observe::sampler::Sampler;
use crate::worker::observe::{SharedStatus, StatusSnapshot, TrackedEvent, WorkerState};

/// The worker's thread never blocks, so it is considered hung after this long without a heartbeat.
const HANGS_AFTER: Duration = Duration::from_secs(60);
/// The maximum number of open connections, so that HTTP clients cannot use up the file descriptors
/// that streaming needs.
const CONNECTIONS_MAX: usize = 32;
/// The timeout for receiving the request headers. `CONNECTION_TIMEOUT` limits the whole exchange.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// The status page's Content-Security-Policy. The page is self-contained and may connect only to
/// this server.
const PAGE_POLICY: &str = "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'; \
     connect-src 'self'; img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

struct Observer {
    board: Arc<SharedStatus>,
    sampler: Arc<Sampler>,
    config: Config,
}

/// Serves HTTP and samples the slot until the process exits. Returns only if it cannot start.
pub(crate) fn run(
    listener: TcpListener,
    config: Config,
    shared_status: Arc<SharedStatus>,
) -> std::io::Result<()> {
    listener.set_nonblocking(true)?;
    let address = format!("http://{}/", listener.local_addr()?);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    tracing::info!(address, "metrics, health and status page");
    runtime.block_on(serve(listener, config, shared_status))
}

async fn serve(
    listener: TcpListener,
    config: Config,
    shared_status: Arc<SharedStatus>,
) -> std::io::Result<()> {
    let sampler = Arc::new(Sampler::default());
    let observer = Arc::new(Observer {
        board: Arc::clone(&shared_status),
        sampler: Arc::clone(&sampler),
        config: config.clone(),
    });
    let router = Router::new()
        .route("/", get(page))
        .route("/metrics", get(metrics))
        .route("/healthz", get(healthz))
        .route("/readyz", get(readyz))
        .route("/status.json", get(status))
        .with_state(observer);
    let listener = tokio::net::TcpListener::from_std(listener)?;
    let sampling = Arc::clone(&sampler).run(config.clone(), shared_status);
    tokio::join!(
        accept(listener, router),
        sampling,
        sampler.refresh_findings(config)
    );
    Ok(())
}

/// Accepts connections, serves one request on each, and disconnects slow clients.
async fn accept(listener: tokio::net::TcpListener, router: Router) {
    let free = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    loop {
        let permit = Arc::clone(&free).acquire_owned().await;
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(Duration::from_millis(100)).await; // probably out of file descriptors
            continue;
        };
        let answering = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(REQUEST_TIMEOUT)
            .keep_alive(false)
            .serve_connection(
                TokioIo::new(stream),
                TowerToHyperService::new(router.clone()),
            );
        tokio::spawn(async move {
            let _ = tokio::time::timeout(CONNECTION_TIMEOUT, answering).await;
            drop(permit);
        });
    }
}

async fn page() -> impl IntoResponse {
    (
        [(header::CONTENT_SECURITY_POLICY, PAGE_POLICY)],
        Html(include_str!("page.html")),
    )
}

async fn metrics(Shared(observer): Shared<Arc<Observer>>) -> impl IntoResponse {
    let snapshot = observer.snapshot();
    let text = crate::worker::observe::metrics::text(
        snapshot,
        &observer.sampler.state(),
        observer.config.observe.wal_budget_bytes,
    );
    (
        [(
            header::CONTENT_TYPE,
            "text/plain; version=0.0.4; charset=utf-8",
        )],
        text,
    )
}

/// Fails only if a restart could help. A worker that is retrying, halted or on standby is alive.
async fn healthz(Shared(observer): Shared<Arc<Observer>>) -> (StatusCode, String) {
    let silent = observer.board.last_heartbeat().elapsed();
    if silent < HANGS_AFTER {
        return (StatusCode::OK, "alive\n".to_owned());
    }
    (
        StatusCode::SERVICE_UNAVAILABLE,
        format!(
            "the worker thread has been unresponsive for {} s\n",
            silent.as_secs()
        ),
    )
}

async fn readyz(
    Shared(observer): Shared<Arc<Observer>>,
    RawQuery(query): RawQuery,
) -> (StatusCode, String) {
    let snapshot = observer.snapshot();
    let standby_is_ready =
        query.is_some_and(|query| query.split('&').any(|part| part == "standby=ok"));
    let ready =
        snapshot.state.is_ready() || (standby_is_ready && snapshot.state == WorkerState::Standby);
    let status = if ready {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    let state = snapshot.state.name();
    let text = if snapshot.reason.message().is_empty() {
        format!("{state}\n")
    } else {
        format!(
            "{state}: {}\n",
            quote::visible(&snapshot.reason.to_string())
        )
    };
    (status, text)
}

async fn status(Shared(observer): Shared<Arc<Observer>>) -> impl IntoResponse {
    let document = quote::lines(&json!(observer.document()).to_string()).into_owned();
    (
        [
            (header::CONTENT_TYPE, "application/json"),
            (header::CACHE_CONTROL, "no-store"),
        ],
        document,
    )
}

impl Observer {
    /// Returns the worker's status, changed to `Disconnected` if neither the stream nor the sampler
    /// gets a response from PostgreSQL.
    fn snapshot(&self) -> StatusSnapshot {
        let mut snapshot = self.board.snapshot();
        if let Some(silence) = self.sampler.state().unresponsive_reason(&snapshot) {
            snapshot.state = WorkerState::Disconnected;
            snapshot.reason = silence.into();
        }
        snapshot
    }

    fn document(&self) -> WorkerStatus {
        let snapshot = self.snapshot();
        let config = &self.config;
        let flow = &snapshot.progress;
        let counts = snapshot.counts();
        let seen = self.sampler.state();
        let quantiles = |(latency, period): (LatencyHistogram, Duration)| Quantiles {
            p50: latency.quantile_ms(0.5),
            p99: latency.quantile_ms(0.99),
            seconds: Some(period.as_secs_f64()),
        };
        let url = &config.postgres.url;
        WorkerStatus {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            instance: config.worker.instance.clone(),
            database: url
                .get_dbname()
                .or(url.get_user())
                .unwrap_or_default()
                .to_owned(),
            slot: config.postgres.slot.clone(),
            publication: config.postgres.publication.clone(),
            state: snapshot.state,
            diagnostic: snapshot.reason.clone(),
            ready: snapshot.state.is_ready(),
            refusal: snapshot.refusal.map(|refusal| refusal.name().to_owned()),
            since_seconds: snapshot.since.elapsed().as_secs_f64(),
            uptime_seconds: self.board.started.elapsed().as_secs_f64(),
            positions: StagePositions {
                received: flow.received.to_string(),
                published: flow.published.to_string(),
                acknowledged: flow.acknowledged.to_string(),
                confirmed: flow.confirmed.to_string(),
            },
            in_flight_events: flow.in_flight_events,
            in_flight_bytes: flow.in_flight_bytes,
            oldest_unacknowledged_seconds: snapshot.oldest_seconds(),
            parked_events: Some(flow.parked_events),
            dead_letters: Some(counts.quarantined.dead_letters),
            lost_topics: Some(snapshot.lost_topics),
            not_streamed_events: seen.not_streamed.map(|count| count.events),
            left_to_pollers: Some(counts.left_to_pollers),
            unexpanded_payloads: Some(counts.unexpanded.total()),
            ambiguous_objects: Some(counts.ambiguous_objects),
            non_transactional_messages: Some(counts.non_transactional),
            hazards: BTreeMap::from_iter(Hazard::ALL.into_iter().filter_map(|hazard| {
                Some((hazard.name().to_owned(), snapshot.hazards.summary(hazard)?))
            })),
            verification: seen.verification.as_ref().map(|(status, _)| status.clone()),
            recoveries: snapshot.recoveries,
            published: counts.published,
            acknowledged: counts.acknowledged,
            repeated: counts.duplicates,
            reconnects: snapshot.sessions.saturating_sub(1),
            latency_ms: quantiles((counts.latency, self.board.started.elapsed())),
            recent_latency_ms: quantiles(seen.recent_latency(&snapshot)),
            slot_sample: seen.slot_metrics(&snapshot, config.observe.wal_budget_bytes),
            slot_sample_failure: seen.failure.clone(),
            history: seen.history.clone(),
            last_events: snapshot.last_events.iter().map(last_event).collect(),
            findings: (seen.findings.iter())
                .chain(snapshot.schema_findings.values().flatten().take(100))
                .map(|finding| json!(finding))
                .collect(),
        }
    }
}

fn last_event(shown: &TrackedEvent) -> Value {
    let event = &shown.event;
    let at = event
        .at
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs_f64();
    json!({
        "at": at,
        "table": event.table,
        "id": event.id,
        "key": event.key,
        "acknowledged": shown.acknowledged,
    })
}
