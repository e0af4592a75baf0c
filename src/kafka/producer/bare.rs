//! The built-in sender without a worker around it, to which the benchmark compares the worker.
//!
//! It writes no witness record and no position, and checks nothing, so it is unsafe for real events.

use tokio::sync::mpsc::UnboundedReceiver;

use super::Producer;
use super::engine::Engine;
use crate::config::{Config, SenderKind};
use crate::core::record::{Record, partition};
use crate::core::sender::transaction::Intake;
use crate::core::session_state::Report;
use crate::error::{Error, Result};

/// An event whose record is already decided, except for its partition.
pub struct BareEvent {
    pub key: Vec<u8>,
    pub value: Vec<u8>,
    pub headers: Vec<(&'static str, Vec<u8>)>,
}

/// Publishes events to the only configured topic until the channel closes. With `exactly_once`, each
/// Kafka transaction collects events for as long as that delays none of them, like a worker's.
pub async fn publish_bare(config: &Config, mut events: UnboundedReceiver<BareEvent>) -> Result<()> {
    let is_transactional = config.kafka.exactly_once;
    let topic = config.topics().concat();
    let id = is_transactional.then(|| format!("bare/{topic}"));
    let (mut producer, cluster) = Producer::connect_with(SenderKind::Builtin, config, id).await?;
    let leaders = cluster.topics[&topic].leaders.clone();
    let partitions = leaders.len() as i32;
    producer.spread(&[(topic.clone(), leaders)].into());
    let Engine::Builtin(sender) = &producer.engine else {
        return Err(Error::bug("the bare producer needs the built-in sender"));
    };
    if is_transactional {
        producer.fence().await?;
    }
    let (mut waiting, mut reports, mut seqs) = (Vec::<BareEvent>::new(), Vec::new(), 0..);
    loop {
        if is_transactional && producer.intake() == Intake::Over {
            // A lost answer closes the sender, and the next commit reports that.
            let _ = sender.commit_without_witness().done().await?;
        }
        if !is_transactional || producer.intake() == Intake::Free {
            for (event, seq) in waiting.drain(..).zip(&mut seqs) {
                producer.send(seq, &event.record(&topic, partitions));
            }
            producer.dispatch(false);
        }
        tokio::select! {
            () = producer.reported() => producer.take_reports(&mut reports),
            count = events.recv_many(&mut waiting, usize::MAX) => if count == 0 {
                return Ok(());
            },
        }
        for report in reports.drain(..) {
            if let Report::Failed { why, .. } = report {
                return Err(Error::transient("could not publish an event").because(why));
            }
        }
    }
}

impl BareEvent {
    fn record<'a>(&'a self, topic: &'a str, partitions: i32) -> Record<'a> {
        let headers = self.headers.iter();
        let mut record = Record {
            topic,
            partition: partition(&self.key, partitions),
            key: &self.key,
            has_key: true,
            value: Some(&self.value),
            headers: Vec::from_iter(headers.map(|(name, value)| (*name, Some(&value[..])))),
            timestamp_ms: None,
            batch_bytes: 0,
        };
        record.batch_bytes = record.count_batch_bytes();
        record
    }
}
