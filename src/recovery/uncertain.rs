//! Decides what becomes of the missing events that might have been published before, or blanked since.

use std::collections::HashSet;

use tokio_postgres::{Client, Transaction};

use crate::core::plural::{counted, counted_as};
use crate::core::{Diagnostic, Step, recovery::Decline};
use crate::error::{Error, Result};
use crate::outbox::reading::Scan;
use crate::outbox::records::{Digest, digest_of};
use crate::output::note;
use crate::recovery::assessment::{Assessment, Doubt};
use crate::recovery::omissions::{SafeBound, blank_choices, choices, order_choices};
use crate::recovery::{compaction::Superseded, deliveries::Delivery, topics::Findings};
use crate::recovery::{report::RecoveryReport, restarts, rows::OutboxRows};
use crate::state::rows::ages;

/// What is unknown about some missing events.
#[derive(Clone, Copy, PartialEq)]
enum Question {
    /// Whether they are old enough to have left their topic. Only this one is answered by `--since`.
    Age,
    /// Whether they would roll their key back.
    Order,
    /// Whether their blank payload is the committed one.
    Payload,
}

/// Turns the results of the search into omissions and doubts.
pub(super) struct Decision<'a, 'r> {
    pub rows: &'a mut OutboxRows<'r>,
    pub found: &'a Findings,
    /// The events that cannot be identified in a topic, with the name of their table.
    pub unidentifiable: Vec<(String, Vec<Digest>)>,
    /// For each table, the events whose payload is blank.
    pub blank: Vec<Vec<Digest>>,
    /// The events that can have been published with the id of another column.
    pub renumbered: Vec<Digest>,
    /// Whether a time is known before which none of the events was published.
    pub has_start: bool,
    /// Whether the watermark does not count for some table that might have old rows.
    pub has_lost_proof: bool,
    pub safe_bound: SafeBound,
    pub report: &'a mut RecoveryReport,
    pub assessment: &'a mut Assessment,
    /// The events that stay unpublished, and must be recorded.
    pub listed: Vec<Digest>,
}

impl Decision<'_, '_> {
    /// Returns [`Self::listed`].
    pub(super) async fn make(
        mut self,
        client: &Client,
        transaction: &Transaction<'_>,
    ) -> Result<Vec<Digest>> {
        self.check_avro_keys()?;
        let mut never_streamed = self.rows.find_copied_not_streamed(transaction).await?;
        never_streamed.retain(|event| self.is_missing(*event));
        self.omit_and_list(never_streamed);
        let (topics, is_proven) = (&self.found.topics, self.is_proven());
        let superseded = Superseded::find(self.rows, transaction, topics, is_proven).await?;
        self.report.superseded = self.omit(&superseded.certain);
        self.report.superseded_keys = superseded.certain_keys;
        self.apply_bound(transaction, &superseded.probable).await?;
        self.keep_probably_superseded(superseded.probable);
        self.ask_about_expired();
        for (topic, events) in superseded.possible {
            self.ask(events, Question::Order, |count| {
                format!(
                    "{} not in topic {topic}, and compaction might be the reason: the topic has other events with the same key, but its cleanup policy or the order of the events is unknown; if a key was deleted and created again, the deletion would come last in revision order, and a compacted topic would keep it",
                    counted_as(count, "event is", "events are")
                )
            });
        }
        self.ask(superseded.recreated, Question::Order, |count| {
            format!(
                "{} a key that appears to have been deleted and created again: in revision order, the deletion would come last, and a compacted topic would keep it",
                counted_as(count, "event has", "events have")
            )
        });
        let restarted = restarts::find(self.rows, transaction, topics).await?;
        self.ask(restarted, Question::Order, |count| {
            format!(
                "{} a key that appears to have been deleted and created again, because another event already has its first revision: in revision order, the deletion would come last",
                counted_as(count, "event has", "events have")
            )
        });
        self.ask_about_blanked(client).await?;
        self.report_repeats();
        Ok(self.listed)
    }

    /// Keeps events from being published, and returns the number of their missing rows.
    fn omit(&mut self, events: &[Digest]) -> u64 {
        self.rows.skips.events.extend(events);
        (events.iter().map(|event| self.rows.events.remove(*event))).sum()
    }

    fn omit_and_list(&mut self, events: Vec<Digest>) {
        self.report.not_streamed += self.omit(&events);
        self.listed.extend(events);
    }

    /// Omits the events that would roll their key back if they are old. They might instead have
    /// committed after the delivered ones, so their rows are kept.
    fn keep_probably_superseded(&mut self, mut events: Vec<Digest>) {
        events.retain(|event| self.is_missing(*event));
        if events.is_empty() {
            return;
        }
        let mut finding = Diagnostic::new(format!(
            "{} not in a compacted topic that has a later event with the same key, but might have committed after that one",
            counted_as(events.len(), "event is", "events are")
        ));
        if self.rows.plan.automatic.is_none() {
            finding = finding
                .with_detail("such rows stay unpublished and listed, because publishing an old event would make it the latest of its key")
                .with_hint("have the application emit the current state of their keys again")
                .with_step(Step::new("to count old rows as delivered instead of listing them, add --since with a value from before any transaction of the gap began").lossy());
        }
        self.assessment
            .add(Doubt::new(Decline::UnknownDelivery, finding));
        self.omit_and_list(events);
    }

    /// Returns whether a watermark separates the old rows of every table from the new ones.
    fn is_proven(&self) -> bool {
        self.rows.passed.is_some() && !self.has_lost_proof
    }

    fn is_missing(&self, event: Digest) -> bool {
        (self.rows.events.of(event)).is_some_and(|found| found != Delivery::Delivered)
    }

    fn has_no_record(&self, event: Digest) -> bool {
        self.rows.events.of(event) == Some(Delivery::NoRecord)
    }

    /// Omits the missing events that precede `--since`. They count as delivered only if they might
    /// be older than their topic's records, as those in `compacted` might. The others are listed.
    async fn apply_bound(
        &mut self,
        transaction: &Transaction<'_>,
        compacted: &[Digest],
    ) -> Result<()> {
        let (config, options) = (self.rows.config, &self.rows.plan.args.unproven);
        if options.since.is_none() {
            return Ok(());
        }
        let is_proven = self.is_proven();
        let topics = self.found.topics.values();
        let old = topics.flat_map(|topic| topic.expired.iter().chain(&topic.rewritten));
        let old = HashSet::<&Digest>::from_iter(old.chain(compacted));
        let renumbered = HashSet::<Digest>::from_iter(self.renumbered.iter().copied());
        let (mut assumed, mut listed) = (Vec::new(), Vec::new());
        for (at, table) in self.rows.tables.iter().enumerate() {
            let bound = options.precedes_bound(transaction, &config.tables[at], table);
            let Some(precedes) = bound.await? else {
                return Ok(());
            };
            if !options.omit_unproven {
                (options.warn_if_late(transaction, &config.tables[at], table, &self.safe_bound))
                    .await?;
            }
            let sql = format!(
                "SELECT {}, {} FROM {} WHERE {precedes} AND {}",
                table.standings.event.digest(),
                self.rows.labels[at].select_list(),
                table.from,
                self.rows.condition(table)
            );
            let mut scan = Scan::start(transaction, &sql).await?;
            while let Some(row) = scan.next().await? {
                let event = digest_of(&row, 0);
                if !self.is_missing(event) {
                    continue;
                }
                let labels = &mut self.rows.labels[at];
                let topic =
                    (labels.read(&row, 1)).and_then(|label| self.found.topics.get(&label.topic));
                let might_be_old = !is_proven || old.contains(&event);
                let might_be_delivered = topic
                    .is_some_and(|topic| topic.is_incomplete && might_be_old || !labels.has_ids())
                    || renumbered.contains(&event);
                if might_be_delivered && !options.omit_unproven {
                    assumed.push(event);
                } else {
                    listed.push(event);
                }
            }
        }
        self.report.assumed_delivered = self.omit(&assumed);
        self.omit_and_list(listed);
        Ok(())
    }

    /// Adds a doubt about those of `events` that are missing, and omits them if the operator has
    /// chosen that. `describe` takes their number.
    fn ask(
        &mut self,
        mut events: Vec<Digest>,
        question: Question,
        describe: impl Fn(usize) -> String,
    ) {
        events.retain(|event| self.is_missing(*event));
        events.sort_unstable();
        events.dedup();
        if events.is_empty() {
            return;
        }
        let (plan, mut finding) = (self.rows.plan, Diagnostic::new(describe(events.len())));
        let options = &plan.args.unproven;
        let is_bounded = question == Question::Age && options.since.is_some();
        let is_chosen = is_bounded || options.repeat_unproven || options.omit_unproven;
        if !is_chosen && plan.automatic.is_none() {
            finding = match question {
                Question::Age => finding
                    .with_step(self.safe_bound.step())
                    .with_steps(choices(self.may_be_compacted(&events))),
                Question::Order => finding.with_steps(order_choices()),
                Question::Payload => finding.with_steps(blank_choices()),
            };
        }
        let doubt = Doubt::new(Decline::UnknownDelivery, finding);
        self.assessment.add(doubt.needs_choice(is_chosen));
        if options.omit_unproven && !is_bounded {
            self.omit_and_list(events);
        }
    }

    /// Returns whether one of the sorted `events` belongs to a topic that might be compacted.
    fn may_be_compacted(&self, events: &[Digest]) -> bool {
        (self.found.topics.values())
            .filter(|topic| topic.is_compacted != Some(false))
            .flat_map(|topic| &topic.unproven)
            .any(|event| events.binary_search(event).is_ok())
    }

    /// Asks about the events whose records cannot be found, or might have left their topic.
    fn ask_about_expired(&mut self) {
        for (table, events) in std::mem::take(&mut self.unidentifiable) {
            self.ask(events, Question::Age, |count| {
                format!(
                    "{} of table {table} cannot be looked up in Kafka, because the records contain only the length of the event id",
                    counted(count, "event")
                )
            });
        }
        let renumbered = std::mem::take(&mut self.renumbered);
        self.ask(renumbered, Question::Age, |count| {
            format!(
                "{} not in the topic but might have been published with another id, because the id column was replaced",
                counted_as(count, "event is", "events are")
            )
        });
        let found = self.found;
        if !(self.is_proven() || self.has_start || found.has_all_records()) {
            return self.ask(self.rows.events.missing_events(), Question::Age, |count| {
                format!(
                    "{} not in the topic but might have been published earlier: the topic no longer has all of its records, and no watermark shows which rows Kafka has acknowledged",
                    counted_as(count, "event is", "events are")
                )
            });
        }
        for (name, topic) in found.topics.iter().filter(|(_, topic)| topic.is_incomplete) {
            let old = topic.expired.iter().chain(&topic.rewritten).copied();
            let old = Vec::from_iter(old.filter(|event| self.has_no_record(*event)));
            self.ask(old, Question::Age, |count| {
                format!(
                    "{} not in topic {name} but might have been published earlier: retention or compaction has removed records",
                    counted_as(count, "event is", "events are")
                )
            });
        }
    }

    /// Asks about the missing events whose payload is blank, in the tables that are known to be updated.
    async fn ask_about_blanked(&mut self, client: &Client) -> Result<()> {
        for (at, events) in std::mem::take(&mut self.blank).into_iter().enumerate() {
            if events.iter().any(|event| self.is_missing(*event))
                && self.rows.may_be_blanked(client, at).await?
            {
                if !self.rows.plan.args.dry_run {
                    ages::note_unstreamed_updates(client, &self.rows.config.postgres.slot).await?;
                }
                let table = self.rows.tables[at].name.clone();
                self.ask(events, Question::Payload, |count| {
                    format!(
                        "{} a blank payload, which might not be the committed one, because rows of table {table} get updated",
                        counted_as(count, "missing event has", "missing events have")
                    )
                });
            }
        }
        Ok(())
    }

    /// Fails if records with unreadable keys might be those of missing events, unless the operator
    /// allows duplicates.
    fn check_avro_keys(&self) -> Result<()> {
        let Some((count, id)) = self.found.avro_keys.uncertain(&self.found.sightings) else {
            return Ok(());
        };
        let problem = Diagnostic::new(format!("{} might already be in Kafka", counted(count, "event")))
            .with_detail(format!("a record has the same event id, but its key has schema id {id} and cannot be read with the registry's schemas"));
        let args = &self.rows.plan.args;
        if !args.dry_run && !args.unproven.repeat_unproven {
            let repeat =
                "or, to publish the events at the risk of duplicates, add --repeat-unproven";
            return Err(Error::transient(problem)
                .with_hint("restore that schema")
                .with_step(Step::new(repeat).lossy()));
        }
        note(&problem.to_string());
        Ok(())
    }

    /// Reports the events that are published without asking, although they might be duplicates.
    fn report_repeats(&mut self) {
        let events = &self.rows.events;
        if let ambiguous @ 1.. = events.count(Delivery::Ambiguous) {
            note(&format!(
                "republishing {} that might already be in Kafka: another outbox table or row has the same key and id in the same topic",
                counted(ambiguous, "event")
            ));
        }
        let exactly_once = self.rows.config.kafka.exactly_once;
        for (name, topic) in self
            .found
            .topics
            .iter()
            .filter(|(_, topic)| exactly_once && topic.is_cut)
        {
            let passed = match self.rows.is_witness_ahead {
                true => topic.unproven.iter(),
                false => topic.passed.iter(),
            };
            if let count @ 1.. = passed.filter(|event| self.has_no_record(**event)).count() {
                tracing::warn!(
                    "{} might be repeated: retention has removed records from topic {name} that can be as recent as the last watermark",
                    counted(count, "event")
                );
            }
        }
        let different = events.count(Delivery::Different);
        if different > 0 && exactly_once {
            let events = counted_as(different, "event has", "events have");
            let found =
                format!("{events} the same key and id as a record in Kafka, but a different value");
            self.assessment
                .add(Doubt::new(Decline::UnknownDelivery, found));
        }
        self.report.unproven = events.count(Delivery::LostHistory) + different;
        if self.rows.plan.args.dry_run {
            self.report.published = events.missing();
        }
    }
}
