//! Sets up the SDK's bounded queue and export thread, and counts the spans that enter and leave them.

use std::time::Duration;

use opentelemetry::trace::TracerProvider as _;
use opentelemetry::{Context, KeyValue};
use opentelemetry_otlp::{WithExportConfig as _, WithHttpConfig as _};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::resource::{EnvResourceDetector, TelemetryResourceDetector};
use opentelemetry_sdk::trace::{
    BatchConfigBuilder, BatchSpanProcessor, SdkTracer, SdkTracerProvider, Span, SpanData,
    SpanExporter, SpanProcessor,
};

use super::client::CollectorClient;
use super::settings::TraceSettings;
use super::stats::SharedSpanStats;
use crate::config::Config;
use crate::core::Diagnostic;
use crate::core::plural::counted;
use crate::error::{Error, Result};

/// How long a worker that exits waits for the collector.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The export of one process. End it with [`Traces::finish`].
pub(crate) struct Traces {
    provider: SdkTracerProvider,
    stats: SharedSpanStats,
}

impl Traces {
    /// Starts the export if it is turned on. An unusable setting causes only a warning.
    pub(crate) fn start(config: &Config, stats: SharedSpanStats) -> Option<Self> {
        if !config.observe.traces {
            return None;
        }
        let Some(settings) = TraceSettings::from_environment().transpose() else {
            tracing::info!("OTEL_SDK_DISABLED or OTEL_TRACES_EXPORTER turns trace spans off");
            return None;
        };
        match settings.and_then(|settings| build_provider(config, settings, &stats)) {
            Ok(provider) => Some(Traces { provider, stats }),
            Err(error) => {
                let warning = Diagnostic::new("trace spans are not exported")
                    .with_detail(error.cause())
                    .with_steps(error.diagnostic().steps());
                tracing::warn!("{warning}");
                stats.lock().start_failure = Some(warning);
                None
            }
        }
    }

    pub(crate) fn tracer(&self) -> SdkTracer {
        self.provider.tracer("outbox-tailer")
    }

    /// Exports the queued spans, and logs how many were dropped instead.
    pub(crate) async fn finish(self) {
        let Traces { provider, stats } = self;
        let before = stats.lock().counts;
        let flush = move || provider.shutdown_with_timeout(FLUSH_TIMEOUT);
        let _ = tokio::task::spawn_blocking(flush).await; // the counts show any failure
        let exported = stats.lock().counts.exported - before.exported;
        if exported < before.queued {
            let spans = counted(before.queued - exported, "trace span");
            tracing::warn!("dropped {spans} at shutdown: the collector is slow or unavailable");
        }
    }
}

fn build_provider(
    config: &Config,
    settings: TraceSettings,
    stats: &SharedSpanStats,
) -> Result<SdkTracerProvider> {
    tracing::info!(
        collector = settings.url.authority.as_str(),
        "exporting trace spans"
    );
    let client = CollectorClient {
        url: settings.url,
        tls: settings.tls,
        timeout: settings.timeout,
        stats: stats.clone(),
    };
    let otlp = opentelemetry_otlp::SpanExporter::builder()
        .with_http()
        .with_http_client(client)
        .with_endpoint(settings.endpoint)
        .with_headers(settings.headers)
        .with_timeout(settings.timeout)
        .build()
        .map_err(|e| Error::usage("could not create the OTLP exporter").with_source(e))?;
    let exporter = CountingExporter {
        inner: otlp,
        stats: stats.clone(),
    };
    let batches = BatchConfigBuilder::default()
        .with_max_queue_size(settings.queue_spans)
        .with_max_export_batch_size(settings.batch_spans)
        .with_scheduled_delay(settings.batch_delay)
        .build();
    let queue = CountingQueue {
        inner: BatchSpanProcessor::new(exporter, batches),
        capacity: settings.queue_spans as u64,
        stats: stats.clone(),
    };
    Ok(SdkTracerProvider::builder()
        .with_span_processor(queue)
        .with_resource(resource(config, settings.service_name))
        .build())
}

/// Describes this process. Later attributes override earlier ones.
fn resource(config: &Config, service_name: Option<String>) -> Resource {
    Resource::builder_empty()
        .with_attributes([
            KeyValue::new("service.name", "outbox-tailer"),
            KeyValue::new("service.version", env!("CARGO_PKG_VERSION")),
            KeyValue::new("service.instance.id", config.worker.instance.clone()),
        ])
        .with_detector(Box::new(TelemetryResourceDetector))
        .with_detector(Box::new(EnvResourceDetector::new()))
        .with_attributes(service_name.map(|name| KeyValue::new("service.name", name)))
        .build()
}

/// Drops spans before the SDK's queue would, because the SDK does not report how many it drops.
#[derive(Debug)]
struct CountingQueue {
    inner: BatchSpanProcessor,
    capacity: u64,
    stats: SharedSpanStats,
}

impl SpanProcessor for CountingQueue {
    fn on_start(&self, span: &mut Span, context: &Context) {
        self.inner.on_start(span, context);
    }

    fn on_end(&self, span: SpanData) {
        if self.stats.lock().admit(self.capacity) {
            self.inner.on_end(span);
        }
    }

    fn force_flush(&self) -> OTelSdkResult {
        self.inner.force_flush()
    }

    fn shutdown_with_timeout(&self, timeout: Duration) -> OTelSdkResult {
        self.inner.shutdown_with_timeout(timeout)
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.inner.set_resource(resource);
    }
}

#[derive(Debug)]
struct CountingExporter {
    inner: opentelemetry_otlp::SpanExporter,
    stats: SharedSpanStats,
}

impl SpanExporter for CountingExporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let spans = batch.len() as u64;
        let result = self.inner.export(batch).await;
        self.stats.lock().finish_batch(spans, result.is_ok());
        result
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.inner.set_resource(resource);
    }
}
