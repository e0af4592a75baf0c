//! Turns a [`StateSnapshot`] into [`StartProblem`]s, without I/O.
//!
//! A starting worker reads the same facts step by step and calls the same functions.

use std::collections::BTreeMap;

use crate::config::{Config, WitnessConfig};
use crate::core::start_check::{
    Checkpoint, Facts, Server, Slot, Start, StartError, check_history, check_start,
};
use crate::error::Refusal;
use crate::kafka::{ClusterMetadata, check_partition_counts};
use crate::postgres::catalog::descriptor::{Descriptor, DescriptorDiff, PublicationMember};
use crate::state::position::PositionRow;
use crate::state::problem::StartProblem;
use crate::state::snapshot::StateSnapshot;
use crate::state::tables;

impl StateSnapshot<'_> {
    /// Returns the problems that would stop a worker once it has the slot, in the order in which it
    /// would detect them.
    pub(crate) fn problems(&self) -> Vec<StartProblem> {
        let sealed = self.row.as_ref().and_then(|row| seal(self.slot_name, row));
        let history = self
            .start()
            .err()
            .filter(|problem| !self.witness_might_explain(problem));
        let mut problems = Vec::from_iter(sealed.or(history));
        let Some(row) = &self.row else {
            return problems;
        };
        // If the slot is active, its worker has already cleared the recorded refusal or is about
        // to.
        let is_free = self
            .slot
            .as_ref()
            .is_none_or(|slot| slot.active_pid.is_none());
        let is_unresolved = self.has_persistent_refusal || self.has_open_refusal;
        let record = row
            .refusal
            .as_ref()
            .filter(|_| is_free && is_unresolved && problems.is_empty());
        if let Some((config, now)) = &self.catalog {
            let has_checked_wal = record.is_some_and(|record| record.is(Refusal::Publication));
            problems.extend(publication(config, row, now).into_iter().map(
                |problem| match problem {
                    StartProblem::PublicationAltered(what) if has_checked_wal => {
                        StartProblem::PublicationChanged(what)
                    }
                    problem => problem,
                },
            ));
        }
        // The publication's current problem is more accurate than the recorded one.
        if let Some(record) =
            record.filter(|record| problems.is_empty() || !record.is(Refusal::Publication))
        {
            problems.insert(0, StartProblem::Recorded(record.clone().into()));
        }
        problems
    }

    /// Compares the slot, the position row, the witness record and the server, even if the slot is
    /// in use.
    pub(crate) fn start(&self) -> Result<Start, StartProblem> {
        self.with_facts(check_history)
            .map_err(|why| match (why, &self.pollers) {
                (StartError::NotSetUp(_), Some(pollers)) => StartProblem::Pollers(pollers.clone()),
                (why, _) => classify(
                    why,
                    self.slot_name,
                    &self.server,
                    self.slot.as_ref(),
                    self.row.as_ref(),
                ),
            })
    }

    /// Returns the problem that the slot is in use or not ready, if that is what would stop a
    /// starting worker.
    pub(crate) fn holder(&self) -> Option<StartProblem> {
        let why = self.with_facts(check_start).err()?;
        matches!(why, StartError::InUse(_) | StartError::NotYet(_)).then(|| why.into())
    }

    fn with_facts<T>(&self, decide: fn(&Facts<'_>) -> T) -> T {
        let checkpoint = Vec::from_iter(self.witness.clone().flatten().map(Checkpoint::from));
        let Server {
            database,
            system,
            history,
        } = &self.server;
        let row = self.row.as_ref().map(PositionRow::persisted);
        let slot = self.slot.as_ref();
        decide(&Facts {
            slot_name: self.slot_name,
            database,
            system,
            history,
            slot,
            row,
            checkpoint: &checkpoint,
        })
    }

    /// Returns whether the unread witness record could justify a slot that is ahead of the position
    /// row, as after a failover or a Kafka transaction.
    fn witness_might_explain(&self, problem: &StartProblem) -> bool {
        let (StartProblem::SlotAhead(_), None, Some((config, _)), Some(row)) =
            (problem, &self.witness, &self.catalog, &self.row)
        else {
            return false;
        };
        config.witness != WitnessConfig::None
            && (row.timeline < self.server.system.timeline || config.kafka.exactly_once)
    }
}

/// Distinguishes the causes that the start check reports as one kind of gap.
pub(crate) fn classify(
    why: StartError,
    name: &str,
    server: &Server,
    slot: Option<&Slot>,
    row: Option<&PositionRow>,
) -> StartProblem {
    let has_row = row.is_some();
    let problem = match (why.into(), slot) {
        (StartProblem::Gap(what), None) => StartProblem::SlotMissing(what),
        (StartProblem::Gap(what), Some(slot)) => unusable(name, slot, &server.database)
            .unwrap_or_else(|| {
                if has_row {
                    StartProblem::Gap(what)
                } else {
                    StartProblem::PositionMissing {
                        what,
                        slot: name.to_owned(),
                    }
                }
            }),
        (problem, _) => problem,
    };
    let Some(row) = row.filter(|row| !row.descriptor.prefixes.is_empty()) else {
        return problem;
    };
    let lost = format!(
        "unpublished logical decoding messages after position {} cannot be recovered",
        row.confirmed
    );
    match problem {
        StartProblem::SlotMissing(_) if row.descriptor.tables.is_empty() => {
            StartProblem::SlotMissing(format!("replication slot {name} does not exist: {lost}"))
        }
        StartProblem::SlotMissing(_) => StartProblem::SlotMissing(format!(
            "replication slot {name} does not exist: {lost}, and rows only from the outbox table"
        )),
        StartProblem::SlotLost(what) => StartProblem::SlotLost(format!("{what}; {lost}")),
        other => other,
    }
}

/// Returns why no worker can stream from this slot.
pub(crate) fn unusable(name: &str, slot: &Slot, database: &str) -> Option<StartProblem> {
    match slot.kind_mismatch(name, database) {
        Some(what) => Some(StartProblem::SlotKind {
            what,
            hint: slot.kind_mismatch_hint(database),
        }),
        None => slot.lost(name).map(|lost| match lost.into() {
            StartProblem::Gap(what) => StartProblem::SlotLost(what),
            other => other,
        }),
    }
}

/// Returns the problem that a setup finds with an existing slot or position row.
pub(crate) fn existing(
    name: &str,
    slot: Option<&Slot>,
    has_row: bool,
    database: &str,
) -> Option<StartProblem> {
    let Some(slot) = slot else {
        return has_row.then(|| {
            StartProblem::SlotMissing(format!(
                "replication slot {name} does not exist, but its position row does"
            ))
        });
    };
    unusable(name, slot, database).or_else(|| {
        (!has_row).then(|| StartProblem::PositionMissing {
            what: format!(
                "replication slot {name} already exists and was not created by outbox-tailer"
            ),
            slot: name.to_owned(),
        })
    })
}

/// Returns the problem of an existing slot whose publication does not exist.
pub(crate) fn missing_publication(
    config: &Config,
    has_row: bool,
    now: &Descriptor,
) -> Option<StartProblem> {
    now.publication
        .is_none()
        .then(|| StartProblem::PublicationMissing {
            slot: config.postgres.slot.clone(),
            publication: config.postgres.publication.clone(),
            has_row,
        })
}

/// Compares the current Kafka cluster and partition counts with those that the position row
/// records.
pub(crate) fn kafka(row: &PositionRow, now: &ClusterMetadata) -> Vec<StartProblem> {
    // Without recorded counts, only the cluster id is compared.
    let other_cluster = check_partition_counts(row.kafka_cluster.as_deref(), &BTreeMap::new(), now)
        .err()
        .map(|error| StartProblem::OtherCluster(error.diagnostic().into()));
    let fewer_partitions = now.topics.iter().filter_map(|(topic, description)| {
        let recorded = *row.partitions.get(topic)?;
        (description.partitions < recorded).then(|| StartProblem::FewerPartitions {
            topic: topic.clone(),
            found: description.partitions,
            recorded,
        })
    });
    other_cluster.into_iter().chain(fewer_partitions).collect()
}

pub(crate) fn seal(slot: &str, row: &PositionRow) -> Option<StartProblem> {
    row.seal.as_ref().map(|seal| StartProblem::Sealed {
        slot: slot.to_owned(),
        is_complete: seal.held.is_some(),
    })
}

/// Compares the current publication and tables (`now`) with those that the position row records.
pub(crate) fn publication(
    config: &Config,
    row: &PositionRow,
    now: &Descriptor,
) -> Vec<StartProblem> {
    let configured = &config.postgres.publication;
    let (accepted, now) = &tables::comparable(config, &row.descriptor, now);
    if row.publication != *configured {
        let slot = config.postgres.slot.clone();
        return vec![StartProblem::PublicationName {
            slot,
            configured: configured.clone(),
            recorded: row.publication.clone(),
        }];
    }
    let added = || {
        now.tables
            .iter()
            .filter(|(name, _)| !accepted.tables.contains_key(*name))
    };
    let missing = added().find(|(_, table)| table.is_none());
    let mut problems =
        Vec::from_iter(missing.map(|(name, _)| StartProblem::TableMissing(name.clone())));
    if let Some(what) = accepted.renamed(now) {
        problems.push(StartProblem::publication_changed(what));
    } else if let Some(name) = accepted
        .tables
        .keys()
        .find(|name| !now.tables.contains_key(*name))
    {
        problems.push(StartProblem::TableMismatch {
            table: name.clone(),
            is_configured: false,
        });
    } else if let Some((name, _)) = added().next() {
        problems.push(StartProblem::TableMismatch {
            table: name.clone(),
            is_configured: true,
        });
    }
    problems.extend(
        accepted
            .prefix_change(now)
            .map(StartProblem::PrefixMismatch),
    );
    let common = |descriptor: &Descriptor| {
        let mut common = descriptor.clone();
        common.prefixes.clear();
        common
            .tables
            .retain(|name, _| accepted.tables.contains_key(name) && now.tables.contains_key(name));
        common
    };
    if let DescriptorDiff::Changed(what) = common(accepted).difference(&common(now), configured) {
        // With a row filter, the WAL also has the rows of other slots, so counting inserts would
        // prove nothing.
        let can_verify = !config.postgres.row_filter && is_alike(accepted, now, configured);
        problems.push(if can_verify {
            StartProblem::PublicationAltered(what.into())
        } else {
            StartProblem::PublicationChanged(what.into())
        });
    }
    problems
}

/// Returns whether two publication definitions differ only in catalog row versions, and in
/// operations other than INSERT.
fn is_alike(accepted: &Descriptor, now: &Descriptor, publication: &str) -> bool {
    let unmarked = |descriptor: &Descriptor| {
        let mut descriptor = descriptor.clone();
        descriptor.prefixes.clear();
        if let Some(publication) = &mut descriptor.publication {
            publication.xmin.clear();
            (publication.update, publication.delete, publication.truncate) = (false, false, false);
        }
        for table in descriptor.tables.values_mut().flatten() {
            table.member = table.member.take().map(|member| PublicationMember {
                oid: 0,
                xmin: String::new(),
                ..member
            });
        }
        descriptor
    };
    !matches!(
        unmarked(accepted).difference(&unmarked(now), publication),
        DescriptorDiff::Changed(_)
    )
}
