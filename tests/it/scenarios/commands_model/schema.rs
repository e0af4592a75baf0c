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
    /// That number is in a column without an index, and starts again when the key is created again.
    Versions,
    TwoTables,
    TopicPerTable,
    TopicByColumn,
    /// The publication leaves out drafts.
    RowFilter,
    Pollers,
    /// Another slot streams the first table too.
    SecondSlot,
    Partitions,
    ExactlyOnce,
    ParkKey,
    DeadLetters,
    /// The dead-letter topic rejects an oversized event too, so its copy is kept in the database.
    KeptDeadLetters,
    /// `prune.retention` is set.
    WorkerPrunes,
    AutomaticRecovery,
    ContinuousVerification,
    /// The steps include the database work that accompanies a lost slot.
    Maintenance,
    /// The stream misses events without a sign, amid ordinary changes that must not hide that.
    SilentLosses,
    /// The topics are compacted, and the version or a numeric id orders the events of a key.
    Compacted,
    BuiltinSender,
}

/// Groups of traits that exclude each other, each trait with its probability in percent.
pub const TRAITS: &[&[(Trait, u32)]] = &[
    &[(Trait::Sequences, 40), (Trait::Revisions, 40)],
    &[(Trait::TwoTables, 50)],
    &[(Trait::TopicPerTable, 20), (Trait::TopicByColumn, 20)],
    &[
        (Trait::RowFilter, 15),
        (Trait::Pollers, 20),
        (Trait::SecondSlot, 15),
    ],
    &[(Trait::Partitions, 25)],
    &[(Trait::ExactlyOnce, 30)],
    &[
        (Trait::ParkKey, 35),
        (Trait::DeadLetters, 15),
        (Trait::KeptDeadLetters, 15),
    ],
    &[(Trait::WorkerPrunes, 25)],
    &[(Trait::AutomaticRecovery, 20)],
    &[(Trait::ContinuousVerification, 10)],
];

/// The traits that [`Schema::draw`] adds to those.
pub const FURTHER_TRAITS: [Trait; 5] = [
    Trait::Maintenance,
    Trait::SilentLosses,
    Trait::Compacted,
    Trait::Versions,
    Trait::BuiltinSender,
];

pub const TABLES: [usize; 2] = [0, 1];

#[derive(Debug, Clone, Default)]
pub struct Schema(pub BTreeSet<Trait>);

impl Schema {
    pub fn draw(rng: &mut Rng, theme: Option<Trait>) -> Self {
        let draw = |group: &&[(Trait, u32)]| pick(group.iter().copied(), rng.u32(..100));
        let mut traits = BTreeSet::from_iter(TRAITS.iter().filter_map(draw));
        traits.extend(theme);
        // With a generator of their own, these choices do not change the steps of the other histories.
        let mut rng = rng.clone().fork();
        let has_losses = theme == Some(Trait::SilentLosses);
        // The ledger cannot tell whether a missed row was the stream's if it is a draft or the pollers'.
        traits.retain(|it| !(has_losses && matches!(it, Trait::RowFilter | Trait::Pollers)));
        if rng.u32(..100) < if has_losses { 50 } else { 25 } {
            traits.insert(Trait::Compacted);
            if rng.u32(..100) < 35 {
                traits.retain(|it| !matches!(it, Trait::Sequences | Trait::Revisions));
                traits.insert(Trait::Versions);
            }
        }
        traits.extend(rng.bool().then_some(Trait::BuiltinSender));
        Schema(traits)
    }

    pub fn has(&self, wanted: Trait) -> bool {
        self.0.contains(&wanted)
    }

    /// Returns whether the configured tables never change, because `init` does not own the
    /// publication.
    pub fn has_fixed_tables(&self) -> bool {
        self.has(Trait::RowFilter) || self.has(Trait::Pollers)
    }

    pub fn has_dead_letters(&self) -> bool {
        self.has(Trait::DeadLetters) || self.has(Trait::KeptDeadLetters)
    }

    /// Returns whether an oversized event halts the worker.
    pub fn halts(&self) -> bool {
        !self.has(Trait::ParkKey) && !self.has_dead_letters()
    }

    /// Returns the second slot's schema. If one slot verifies a table continuously, each must.
    pub fn of_second_slot(&self) -> Self {
        Schema([Trait::ContinuousVerification].into())
    }

    pub fn first_tables(&self) -> BTreeSet<usize> {
        (0..=usize::from(self.has(Trait::TwoTables))).collect()
    }

    pub fn topic_count(&self) -> usize {
        1 + usize::from(self.has(Trait::TopicPerTable) || self.has(Trait::TopicByColumn))
    }

    fn order_column(&self) -> &'static str {
        let has_numbers = self.has(Trait::Sequences) || self.has(Trait::Revisions);
        if self.has(Trait::Versions) {
            "version"
        } else if self.has(Trait::Compacted) && has_numbers {
            "id"
        } else {
            "created_at"
        }
    }

    pub fn create_table(&self, table: usize) -> String {
        let (id, key) = if self.has(Trait::Sequences) {
            ("bigserial", "id")
        } else if self.has(Trait::Revisions) {
            ("bigint", "kind, key, id")
        } else {
            ("uuid DEFAULT gen_random_uuid()", "id")
        };
        let columns = format!(
            "id {id}, kind int NOT NULL, key text NOT NULL, payload text NOT NULL, draft boolean NOT NULL,
             note int NOT NULL DEFAULT 0, period int NOT NULL, version bigint NOT NULL, published_at timestamptz,
             created_at timestamptz NOT NULL DEFAULT clock_timestamp()"
        );
        if self.has(Trait::Partitions) {
            format!(
                "CREATE TABLE t{table} ({columns}, PRIMARY KEY ({key}, period)) PARTITION BY LIST (period); {}",
                create_partition(table, 0)
            )
        } else {
            format!("CREATE TABLE t{table} ({columns}, PRIMARY KEY ({key}))")
        }
    }

    /// Returns the configuration file. `name` names the slot and the publication, and is the prefix
    /// of the topics.
    pub fn config(
        &self,
        name: &str,
        [url, brokers]: [&str; 2],
        folder: &Path,
        tables: &BTreeSet<usize>,
        headers: &str,
    ) -> String {
        let text_if = |wanted, text| if self.has(wanted) { text } else { "" };
        let row_filter = self.has(Trait::RowFilter);
        let updates = text_if(Trait::RowFilter, ", updates = false");
        let automatic = self.has(Trait::AutomaticRecovery);
        let verify = text_if(Trait::ContinuousVerification, "verify.interval = '1s'");
        let prune = text_if(Trait::WorkerPrunes, "prune.retention = '1s'");
        let sender = text_if(Trait::BuiltinSender, "kafka.sender = 'builtin'");
        let on_poison = if self.has_dead_letters() {
            format!("on_poison = 'dead_letter'\ndead_letter_topic = '{name}.dead'")
        } else {
            text_if(Trait::ParkKey, "on_poison = 'park_key'").to_owned()
        };
        let delivery = if self.has(Trait::ExactlyOnce) {
            format!(
                "kafka.delivery = 'exactly_once'
                 kafka.properties.'transaction.timeout.ms' = '5000'
                 witness.topic = '{name}-witness'"
            )
        } else {
            format!(
                "witness = {{ kind = 'file', file = {:?} }}",
                folder.join(format!("{name}.json"))
            )
        };
        let mut text = format!(
            "postgres = {{ url = '{url}', slot = '{name}', publication = '{name}', row_filter = {row_filter}{updates} }}
             kafka.brokers = '{brokers}'
             kafka.properties.'compression.type' = 'none'
             {sender}
             {delivery}
             {verify}
             {prune}
             recover.automatic = {automatic}
             observe.listen = 'off'
             [worker]
             watermark_interval_ms = 0
             position_interval_ms = 20
             idle_interval_ms = 20
             reconnect_max_ms = 500
             shutdown_timeout_ms = 2000\n"
        );
        let order = self.order_column();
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
                 headers = [{headers}]
                 order = '{order}'
                 other_rows = {row_filter}
                 {on_poison}\n"
            );
        }
        text
    }
}

/// Periods are stored negated: a row that has an id in another column may be kept as `repeated_id`.
pub fn create_partition(table: usize, period: usize) -> String {
    format!("CREATE TABLE t{table}_{period} PARTITION OF t{table} FOR VALUES IN (-{period})")
}

/// Lays the weights end to end, and returns the choice at `point`.
pub fn pick<T>(choices: impl IntoIterator<Item = (T, u32)>, point: u32) -> Option<T> {
    let mut end = 0;
    choices.into_iter().find_map(|(choice, weight)| {
        end += weight;
        (point < end).then_some(choice)
    })
}
