//! Serves `/metrics`, `/healthz`, `/readyz`, the status page and its two JSON documents.

use std::collections::VecDeque;
use std::net::{IpAddr, TcpListener};
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::extract::{RawQuery, State};
use axum::http::{StatusCode, header};
use axum::response::{Html, IntoResponse};
use axum::routing::get;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use serde_json::{Value, json};
use socket2::SockRef;
use tokio::{sync::mpsc, task::JoinHandle};

use super::sampler::Sampler;
use super::status::{SharedStatus, WorkerState};
use super::summary::{self, Summarize};
use crate::check::lost_topic;
use crate::config::{Config, manual_location};
use crate::core::hazards::Hazard;
use crate::core::{Lsn, quote};
use crate::error::{COLUMN_RUNBOOK, ErrorKind, OUTAGE_RUNBOOK};
use crate::kafka::workarounds::watchdog::stuck_threads;
use crate::worker_status::{Quantiles, StagePositions, WorkerStatus};

/// With this many deadlocked Kafka consumers, the worker asks for a restart.
const STUCK_THREADS_MAX: usize = 3;
/// The worker's thread never blocks, so it is considered hung after this long without a heartbeat.
const HANGS_AFTER: Duration = Duration::from_secs(60);
/// The maximum number of open connections, so that HTTP clients cannot use up the file descriptors
/// that streaming needs. Another one displaces the oldest, so that idle ones cannot keep a probe out.
const CONNECTIONS_MAX: usize = 32;
/// The pause after displacing a connection, in which the newer ones are answered.
const DISPLACE_PAUSE: Duration = Duration::from_millis(1);
/// The number of connections that can wait to be accepted.
const BACKLOG: i32 = 1024;
/// The timeout for receiving the request headers. `CONNECTION_TIMEOUT` limits the whole exchange.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// The status page's Content-Security-Policy. The page is self-contained and may connect only to
/// this server.
const PAGE_POLICY: &str = "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'; \
     connect-src 'self'; img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";
/// The answer to a peer that may not see the status page.
const LOCAL_ONLY: &str = "The status page shows the ids and keys of events, so it is served only to 127.0.0.1 and ::1.\n\
     Use `kubectl port-forward` or an SSH tunnel. To serve it to anyone who can connect, set observe.status_page = true.\n";

/// Serves HTTP and samples the slot until the process exits. Returns only if it cannot start.
pub(super) fn run(
    listener: TcpListener,
    config: Config,
    status: SharedStatus,
    summarize: Summarize,
) -> std::io::Result<()> {
    listener.set_nonblocking(true)?;
    SockRef::from(&listener).listen(BACKLOG)?;
    let address = format!("http://{}/", listener.local_addr()?);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    tracing::info!(address, "serving the metrics, health and status page");
    let sampler = Arc::new(Sampler::new(config, status));
    let page = (
        [(header::CONTENT_SECURITY_POLICY, PAGE_POLICY)],
        Html(include_str!("page.html")),
    );
    let (requests, requested) = mpsc::channel(CONNECTIONS_MAX);
    let summary_json =
        move || async move { json_response(json!(summary::request(&requests).await)) };
    let probes = |with_reason| {
        Router::new()
            .route("/metrics", get(metrics))
            .route("/healthz", get(healthz))
            .route(
                "/readyz",
                get(move |sampler, query| readyz(sampler, query, with_reason)),
            )
    };
    let full = probes(true)
        .route("/", get(page))
        .route("/status.json", get(status_json))
        .route("/summary.json", get(summary_json));
    let mut restricted = probes(false);
    let observe = &sampler.config.observe;
    if observe.status_page.is_none() {
        for path in ["/", "/status.json", "/summary.json"] {
            restricted = restricted.route(path, get((StatusCode::FORBIDDEN, LOCAL_ONLY)));
        }
    }
    let [full, restricted] = [full, restricted].map(|router| router.with_state(sampler.clone()));
    let router_for = |peer| match observe.shows_events_to(peer) {
        true => full.clone(),
        false => restricted.clone(),
    };
    runtime.block_on(async {
        let listener = tokio::net::TcpListener::from_std(listener)?;
        tokio::join!(
            accept(listener, router_for),
            sampler.run(),
            sampler.refresh_findings(),
            summary::serve(requested, summarize, &sampler.config, || document(&sampler))
        );
        Ok(())
    })
}

/// Accepts connections, serves one request on each, and disconnects slow clients.
async fn accept(listener: tokio::net::TcpListener, router_for: impl Fn(IpAddr) -> Router) {
    let mut open = VecDeque::<JoinHandle<_>>::new();
    loop {
        let Ok((stream, peer)) = listener.accept().await else {
            tokio::time::sleep(Duration::from_millis(100)).await; // probably out of file descriptors
            continue;
        };
        let answering = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(REQUEST_TIMEOUT)
            .keep_alive(false)
            .serve_connection(
                TokioIo::new(stream),
                TowerToHyperService::new(router_for(peer.ip())),
            );
        open.retain(|task| !task.is_finished());
        open.push_back(tokio::spawn(tokio::time::timeout(
            CONNECTION_TIMEOUT,
            answering,
        )));
        if open.len() >= CONNECTIONS_MAX
            && let Some(oldest) = open.pop_front()
        {
            oldest.abort();
            tokio::time::sleep(DISPLACE_PAUSE).await;
        }
    }
}

async fn metrics(sampler: State<Arc<Sampler>>) -> impl IntoResponse {
    let text = super::metrics::text(&sampler.snapshot(), &sampler.state.lock());
    (
        [(
            header::CONTENT_TYPE,
            "text/plain; version=0.0.4; charset=utf-8",
        )],
        text,
    )
}

/// Fails only if a restart could help. A worker that is retrying, halted or on standby is alive.
async fn healthz(sampler: State<Arc<Sampler>>) -> impl IntoResponse {
    let silent = sampler.status.lock().heartbeat.elapsed();
    let stuck = stuck_threads();
    let problem = if silent >= HANGS_AFTER {
        format!(
            "the worker thread has been unresponsive for {} s\n",
            silent.as_secs()
        )
    } else if stuck >= STUCK_THREADS_MAX {
        format!(
            "{stuck} abandoned Kafka consumers are deadlocked; only a restart frees their memory\n"
        )
    } else {
        return (StatusCode::OK, "alive\n".to_owned());
    };
    (StatusCode::SERVICE_UNAVAILABLE, problem)
}

async fn readyz(
    sampler: State<Arc<Sampler>>,
    RawQuery(query): RawQuery,
    with_reason: bool,
) -> impl IntoResponse {
    let status = sampler.snapshot();
    let standby_is_ready =
        query.is_some_and(|query| query.split('&').any(|part| part == "standby=ok"));
    let code =
        if status.state.is_ready() || (standby_is_ready && status.state == WorkerState::Standby) {
            StatusCode::OK
        } else {
            StatusCode::SERVICE_UNAVAILABLE
        };
    let state = <&str>::from(status.state);
    // The reason can name an event's id and key.
    let text = if status.reason.message().is_empty() || !with_reason {
        format!("{state}\n")
    } else {
        format!("{state}: {}\n", quote::visible(&status.reason.to_string()))
    };
    (code, text)
}

async fn status_json(sampler: State<Arc<Sampler>>) -> impl IntoResponse {
    json_response(json!(document(&sampler)))
}

fn json_response(document: Value) -> impl IntoResponse {
    let headers = [
        (header::CONTENT_TYPE, "application/json"),
        (header::CACHE_CONTROL, "no-store"),
    ];
    (headers, quote::lines(&document.to_string()).into_owned())
}

fn document(sampler: &Sampler) -> WorkerStatus {
    let status = sampler.snapshot();
    let sampled = sampler.state.lock();
    let (postgres, progress, counts) = (&sampler.config.postgres, status.progress, status.counts);
    let (latency, period) = sampled.recent_latency(&status);
    let [received, published, acknowledged, confirmed] = [
        progress.received,
        progress.published,
        progress.acknowledged,
        progress.confirmed,
    ]
    .map(|lsn| Lsn::from(lsn).to_string());
    let hazard = |hazard: Hazard| Some((hazard.name().into(), status.hazards.summary(hazard)?));
    let runbook = match status.state {
        WorkerState::Disconnected if status.lacks_column => Some(COLUMN_RUNBOOK),
        WorkerState::Blocked | WorkerState::Disconnected => Some(OUTAGE_RUNBOOK),
        _ => (status.refusal).and_then(|refusal| ErrorKind::Refusal(refusal).runbook()),
    };
    let lost_topics = status.lost_topics.iter().take(100);
    let lost_topics = Vec::from_iter(lost_topics.map(|topic| lost_topic(&sampler.config, topic)));
    WorkerStatus {
        version: env!("CARGO_PKG_VERSION").into(),
        instance: sampler.config.worker.instance.clone(),
        database: (postgres.url.get_dbname().or(postgres.url.get_user()))
            .unwrap_or_default()
            .into(),
        slot: postgres.slot.clone(),
        publication: postgres.publication.clone(),
        sender: (status.sender).map_or_else(String::new, |it| it.kind.to_string()),
        sender_reason: status.sender.map(|it| it.reason),
        state: status.state,
        diagnostic: status.reason.clone(),
        ready: status.state.is_ready(),
        refusal: status.refusal.map(|refusal| refusal.name().into()),
        runbook: runbook.map(str::to_owned),
        runbook_url: sampler.config.observe.runbook_link(runbook),
        manual_location: manual_location().to_owned(),
        since_seconds: status.since.elapsed().as_secs_f64(),
        uptime_seconds: status.started.elapsed().as_secs_f64(),
        positions: StagePositions {
            received,
            published,
            acknowledged,
            confirmed,
        },
        in_flight_events: progress.window.events,
        in_flight_bytes: progress.window.bytes,
        oldest_unacknowledged_seconds: status.oldest_age().as_secs_f64(),
        parked_events: progress.parked_events,
        dead_letters: counts.quarantined.dead_letters,
        lost_topics: status.lost_topics.len(),
        not_streamed_events: sampled.not_streamed_events,
        left_to_pollers: counts.left_to_pollers,
        unexpanded_payloads: counts.unexpanded.total(),
        ambiguous_objects: counts.ambiguous_objects,
        non_transactional_messages: counts.non_transactional,
        hazards: Hazard::ALL.into_iter().filter_map(hazard).collect(),
        lost_commits: status.lost_commits.describe(Instant::now()),
        pool_failure: status.pool_failure.clone(),
        trace_failure: status.spans.lock().problem(),
        verification: sampled.verification.clone(),
        verification_interval_seconds: status.pass_interval.map(|pause| pause.as_secs()),
        recoveries: status.recovers_automatically.then_some(status.recoveries),
        published: counts.published,
        acknowledged: counts.acknowledged,
        repeated: counts.duplicates,
        reconnects: status.sessions.saturating_sub(1),
        recent_latency_ms: Quantiles {
            p50: latency.quantile_ms(0.5),
            p99: latency.quantile_ms(0.99),
            seconds: period.as_secs_f64(),
        },
        slot_sample: sampled.slot_metrics(&status),
        slot_sample_failure: sampled.failure.clone(),
        history: sampled.history.clone(),
        last_events: status
            .last_events
            .iter()
            .map(|event| json!(event))
            .collect(),
        findings: (lost_topics.iter().chain(sampled.findings(&status)))
            .chain(status.schema_findings.values().flatten().take(100))
            .map(|finding| json!(finding))
            .collect(),
    }
}
