//! Starts and stops the thread that exports spans.

use std::sync::Arc;
use std::time::Duration;

use opentelemetry::KeyValue;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::resource::TelemetryResourceDetector;
use tokio::sync::oneshot;

use super::otlp::RequestEncoder;
use super::queue::SpanQueue;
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
    queue: Arc<SpanQueue>,
    thread_ended: oneshot::Receiver<()>,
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
        match settings.and_then(|settings| Self::spawn(config, settings, stats.clone())) {
            Ok(traces) => Some(traces),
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

    fn spawn(config: &Config, settings: TraceSettings, stats: SharedSpanStats) -> Result<Self> {
        settings.check_tls()?;
        for ignored in &settings.ignored {
            tracing::warn!("{ignored}");
        }
        let mut client = settings.client;
        tracing::info!(
            collector = client.url.authority.as_str(),
            "exporting trace spans"
        );
        let mut encoder = RequestEncoder::new(&resource(config, settings.attributes));
        let queue = Arc::new(SpanQueue::new(settings.queue, stats.clone()));
        let (running, thread_ended) = oneshot::channel();
        let traces = Traces {
            queue: queue.clone(),
            thread_ended,
            stats: stats.clone(),
        };
        let export = move || {
            while let Some(batch) = queue.next_batch() {
                let result = client.export(&encoder.encode(&batch));
                stats.lock().finish_batch(batch.len() as u64, result);
            }
            drop(running);
        };
        std::thread::Builder::new()
            .name("traces".to_owned())
            .spawn(export)
            .map_err(|e| Error::transient("could not start the export thread").with_source(e))?;
        Ok(traces)
    }

    pub(crate) fn queue(&self) -> Arc<SpanQueue> {
        self.queue.clone()
    }

    /// Exports the queued spans, and logs how many were dropped instead.
    pub(crate) async fn finish(self) {
        let before = self.stats.lock().counts;
        self.queue.close();
        let _ = tokio::time::timeout(FLUSH_TIMEOUT, self.thread_ended).await; // the counts show any failure
        let exported = self.stats.lock().counts.exported - before.exported;
        if exported < before.queued {
            let spans = counted(before.queued - exported, "trace span");
            tracing::warn!("dropped {spans} at shutdown: the collector is slow or unavailable");
        }
    }
}

/// Describes this process. Later attributes override earlier ones.
fn resource(config: &Config, attributes: Vec<KeyValue>) -> Resource {
    Resource::builder_empty()
        .with_attributes([
            KeyValue::new("service.name", "outbox-tailer"),
            KeyValue::new("service.version", env!("CARGO_PKG_VERSION")),
            KeyValue::new("service.instance.id", config.worker.instance.clone()),
        ])
        .with_detector(Box::new(TelemetryResourceDetector))
        .with_attributes(attributes)
        .build()
}
