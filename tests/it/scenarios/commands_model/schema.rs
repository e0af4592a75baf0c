//! The tables and the configuration of a history.

use std::collections::BTreeSet;
use std::path::Path;

use fastrand::Rng;

/// A trait of a schema. Without any, there is one table with random UUIDs as ids, a second one that
/// `init` can add, and one topic for both; delivery is at least once, and poison halts the worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Trait {
    /// Each table takes its ids from a sequence of its own.
    Sequences,
    /// An event's id is its number among the events of its key.
    Revisions,
    TwoTables,
    TopicPerTable,
    TopicByColumn,
    /// The publication leaves out drafts.
    RowFilter,
    Pollers,
    ExactlyOnce,
    ParkKey,
    AutomaticRecovery,
    ContinuousVerification,
}

/// Groups of traits that exclude each other, each trait with its probability in percent.
pub const TRAITS: &[&[(Trait, u32)]] = &[
    &[(Trait::Sequences, 40), (Trait::Revisions, 40)],
    &[(Trait::TwoTables, 50)],
    &[(Trait::TopicPerTable, 20), (Trait::TopicByColumn, 20)],
    &[(Trait::RowFilter, 15), (Trait::Pollers, 20)],
    &[(Trait::ExactlyOnce, 30)],
    &[(Trait::ParkKey, 50)],
    &[(Trait::AutomaticRecovery, 20)],
    &[(Trait::ContinuousVerification, 10)],
];

pub const TABLES: [usize; 2] = [0, 1];

#[derive(Debug, Clone, Default)]
pub struct Schema(pub BTreeSet<Trait>);

impl Schema {
    pub fn draw(rng: &mut Rng) -> Self {
        let draw = |group: &&[(Trait, u32)]| pick(group.iter().copied(), rng.u32(..100));
        Schema(TRAITS.iter().filter_map(draw).collect())
    }

    pub fn has(&self, wanted: Trait) -> bool {
        self.0.contains(&wanted)
    }

    /// Returns whether the configured tables never change, because `init` does not own the
    /// publication.
    pub fn has_fixed_tables(&self) -> bool {
        self.has(Trait::RowFilter) || self.has(Trait::Pollers)
    }

    pub fn first_tables(&self) -> BTreeSet<usize> {
        (0..=usize::from(self.has(Trait::TwoTables))).collect()
    }

    pub fn topic_count(&self) -> usize {
        1 + usize::from(self.has(Trait::TopicPerTable) || self.has(Trait::TopicByColumn))
    }

    pub fn create_table(&self, table: usize) -> String {
        let id = if self.has(Trait::Sequences) {
            "id bigserial PRIMARY KEY"
        } else if self.has(Trait::Revisions) {
            "id bigint NOT NULL, PRIMARY KEY (kind, key, id)"
        } else {
            "id uuid PRIMARY KEY DEFAULT gen_random_uuid()"
        };
        format!(
            "CREATE TABLE t{table} ({id}, kind int NOT NULL, key text NOT NULL, payload text NOT NULL,
               draft boolean NOT NULL, note int NOT NULL DEFAULT 0, published_at timestamptz,
               created_at timestamptz NOT NULL DEFAULT clock_timestamp())"
        )
    }

    /// Returns the configuration file. `name` names the slot and the publication, and is the prefix
    /// of the topics.
    pub fn config(
        &self,
        name: &str,
        [url, brokers]: [&str; 2],
        folder: &Path,
        tables: &BTreeSet<usize>,
    ) -> String {
        let text_if = |wanted, text| if self.has(wanted) { text } else { "" };
        let row_filter = self.has(Trait::RowFilter);
        let automatic = self.has(Trait::AutomaticRecovery);
        let verify = text_if(Trait::ContinuousVerification, "verify.interval = '1s'");
        let on_poison = text_if(Trait::ParkKey, "on_poison = 'park_key'");
        let delivery = if self.has(Trait::ExactlyOnce) {
            format!(
                "kafka.delivery = 'exactly_once'
                 kafka.properties.'transaction.timeout.ms' = '5000'
                 witness.topic = '{name}-witness'"
            )
        } else {
            format!(
                "witness = {{ kind = 'file', file = {:?} }}",
                folder.join("witness.json")
            )
        };
        let mut text = format!(
            "postgres = {{ url = '{url}', slot = '{name}', publication = '{name}', row_filter = {row_filter} }}
             kafka.brokers = '{brokers}'
             kafka.properties.'compression.type' = 'none'
             {delivery}
             {verify}
             recover.automatic = {automatic}
             observe.listen = 'off'
             [worker]
             watermark_interval_ms = 0
             position_interval_ms = 20
             idle_interval_ms = 20
             reconnect_max_ms = 500
             shutdown_timeout_ms = 2000\n"
        );
        for table in tables {
            let topic = if self.has(Trait::TopicByColumn) {
                "{kind}".to_owned()
            } else {
                (table % self.topic_count()).to_string()
            };
            text += &format!(
                "[[outbox]]
                 table = 'public.t{table}'
                 topic = '{name}-{topic}'
                 id = 'id'
                 key = 'key'
                 headers = []
                 order = 'created_at'
                 other_rows = {row_filter}
                 {on_poison}\n"
            );
        }
        text
    }
}

/// Lays the weights end to end, and returns the choice at `point`.
pub fn pick<T>(choices: impl IntoIterator<Item = (T, u32)>, point: u32) -> Option<T> {
    let mut end = 0;
    choices.into_iter().find_map(|(choice, weight)| {
        end += weight;
        (point < end).then_some(choice)
    })
}
