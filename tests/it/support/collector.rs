//! An OTLP receiver in the test's process.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use axum::extract::{DefaultBodyLimit, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse as _, Response};
use axum::routing::post;
use bytes::Bytes;
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::trace::v1::Span;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::net::TcpListener;
use tokio::runtime::{Builder, Runtime};

use super::test_env::TestEnv;
use super::worker::Worker;

/// A valid and sampled trace context.
pub const TRACEPARENT: &str = "00-11111111111111111111111111111111-2222222222222222-01";

/// The reason for every rejection. It quotes a credential.
const REASON: &str = "token S3cr3t is over its quota";

/// Starts a worker that exports spans to `endpoint`, with `more` environment variables.
pub fn start_traced(env: &TestEnv, endpoint: &str, more: &[(&str, &str)]) -> Worker {
    let mut variables = vec![
        ("OUTBOX_TAILER_OBSERVE_TRACES", "true"),
        ("OTEL_EXPORTER_OTLP_ENDPOINT", endpoint),
        ("OTEL_BSP_SCHEDULE_DELAY", "200"),
    ];
    variables.extend_from_slice(more);
    env.start_sampling();
    Worker::start_in(&variables, &env.config, &[])
}

/// How the collector answers new requests.
#[derive(Clone, Copy, Default)]
pub enum Answer {
    #[default]
    Accept,
    /// Responds with this HTTP status.
    Reject(u16),
    /// Asks for a pause of this many seconds.
    SlowDown(u32),
    /// Accepts the request, but reports one of its spans as rejected.
    RejectOneSpan,
    Hang,
}

/// The receiver, which stops listening when it is dropped.
pub struct Collector {
    address: SocketAddr,
    state: Arc<Mutex<CollectorState>>,
    _runtime: Runtime,
}

#[derive(Default)]
struct CollectorState {
    keeps_spans: bool,
    answer: Answer,
    request_count: u64,
    last_headers: HeaderMap,
    span_count: u64,
    spans: Vec<Span>,
}

impl Collector {
    pub fn start() -> Collector {
        let collector = Collector::counting();
        collector.state.lock().keeps_spans = true;
        collector
    }

    /// Starts a collector that counts spans without decoding or keeping them.
    pub fn counting() -> Collector {
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let address = listener.local_addr().unwrap();
        let state = Arc::new(Mutex::new(CollectorState::default()));
        let routes: Router = Router::new()
            .route("/v1/traces", post(receive))
            .layer(DefaultBodyLimit::disable())
            .with_state(Arc::clone(&state));
        runtime.spawn(axum::serve(listener, routes).into_future());
        Collector {
            address,
            state,
            _runtime: runtime,
        }
    }

    /// Returns the value for `OTEL_EXPORTER_OTLP_ENDPOINT`.
    pub fn endpoint(&self) -> String {
        format!("http://{}", self.address)
    }

    pub fn set_answer(&self, answer: Answer) {
        self.state.lock().answer = answer;
    }

    pub fn request_count(&self) -> u64 {
        self.state.lock().request_count
    }

    pub fn last_headers(&self) -> HeaderMap {
        self.state.lock().last_headers.clone()
    }

    /// Returns the number of accepted spans.
    pub fn span_count(&self) -> u64 {
        self.state.lock().span_count
    }

    pub fn spans(&self) -> Vec<Span> {
        self.state.lock().spans.clone()
    }
}

async fn receive(
    State(state): State<Arc<Mutex<CollectorState>>>,
    headers: HeaderMap,
    body: Bytes,
) -> Response {
    let answer = {
        let mut state = state.lock();
        state.request_count += 1;
        state.last_headers = headers;
        state.answer
    };
    let error = RpcStatus {
        message: REASON.to_owned(),
    }
    .encode_to_vec();
    match answer {
        Answer::Accept => {
            state.lock().accept(&body);
            StatusCode::OK.into_response()
        }
        Answer::Reject(status) => (StatusCode::from_u16(status).unwrap(), error).into_response(),
        Answer::SlowDown(seconds) => {
            let pause = [("retry-after", seconds.to_string())];
            (StatusCode::TOO_MANY_REQUESTS, pause, error).into_response()
        }
        Answer::RejectOneSpan => {
            let mut response = ExportTraceServiceResponse::default();
            let partial = response.partial_success.get_or_insert_default();
            (partial.rejected_spans, partial.error_message) = (1, REASON.to_owned());
            response.encode_to_vec().into_response()
        }
        Answer::Hang => std::future::pending().await,
    }
}

impl CollectorState {
    fn accept(&mut self, body: &Bytes) {
        for resource in RequestOutline::decode(body.clone()).unwrap().resources {
            for scope in resource.scopes {
                self.span_count += scope.spans.len() as u64;
            }
        }
        if self.keeps_spans {
            let request = ExportTraceServiceRequest::decode(body.clone()).unwrap();
            let scopes = request
                .resource_spans
                .into_iter()
                .flat_map(|resource| resource.scope_spans);
            self.spans.extend(scopes.flat_map(|scope| scope.spans));
        }
    }
}

#[derive(prost::Message)]
struct RpcStatus {
    #[prost(string, tag = "2")]
    message: String,
}

/// An export request whose spans stay encoded.
#[derive(prost::Message)]
struct RequestOutline {
    #[prost(message, repeated, tag = "1")]
    resources: Vec<ResourceOutline>,
}

#[derive(prost::Message)]
struct ResourceOutline {
    #[prost(message, repeated, tag = "2")]
    scopes: Vec<ScopeOutline>,
}

#[derive(prost::Message)]
struct ScopeOutline {
    #[prost(bytes = "bytes", repeated, tag = "2")]
    spans: Vec<Bytes>,
}
