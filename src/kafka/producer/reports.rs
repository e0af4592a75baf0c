//! The queue of delivery reports, which both engines fill.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::delivery_errors::RejectionContext;
use crate::core::progress::Seq;
use crate::core::session_state::Report;
use crate::kafka::reading::offsets::AcknowledgedOffsets;

const CAUSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Carries delivery reports from the engine to the streaming session.
#[derive(Default)]
pub(crate) struct ReportQueue {
    reports: Mutex<Vec<Report>>,
    pub ready: Notify,
    /// The first failure that is only a consequence of another one, and when it was reported.
    consequence: Mutex<Option<(Instant, Report)>>,
    /// The first delivery that librdkafka reported as successful without an offset. No later report is trusted.
    pub without_offset: OnceLock<String>,
    pub(in crate::kafka) rejections: OnceLock<RejectionContext>,
    /// The failed events whose request had batches of other partitions. A [`Report`] cannot say that.
    pub accompanied: Mutex<Vec<Seq>>,
    pub offsets: Arc<AcknowledgedOffsets>,
}

impl ReportQueue {
    pub(in crate::kafka) fn push(&self, report: Report) {
        self.extend([report]);
    }

    pub(in crate::kafka) fn extend(&self, new: impl IntoIterator<Item = Report>) {
        let mut reports = self.reports.lock();
        let was_empty = reports.is_empty();
        reports.extend(new);
        if was_empty {
            self.ready.notify_one();
        }
    }

    /// Appends the delivery reports that have arrived to `into`.
    pub(in crate::kafka) fn take(&self, into: &mut Vec<Report>) {
        into.append(&mut self.reports.lock());
    }

    /// Holds back a failure, so that the failure which caused it is reported first. When a batch
    /// fails a transaction, librdkafka purges its queue and rejects new records before it reports
    /// that batch (`rd_kafka_txn_set_abortable_error`).
    pub(in crate::kafka) fn push_consequence(&self, report: Report) {
        self.consequence
            .lock()
            .get_or_insert((Instant::now(), report));
    }

    /// Reports the held failure once its cause is overdue. Not every cause has a delivery report.
    pub(super) fn release_consequence(&self) {
        let is_overdue = |(since, _): &mut (Instant, Report)| since.elapsed() >= CAUSE_TIMEOUT;
        if let Some((_, report)) = self.consequence.lock().take_if(is_overdue) {
            self.push(report);
        }
    }

    pub(in crate::kafka) fn rejections(&self) -> &RejectionContext {
        self.rejections.get_or_init(Default::default)
    }
}
