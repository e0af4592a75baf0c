//! Determines what orders the stored events of a key, and infers it if no `order` column is
//! configured.
//!
//! The goal is commit order. `xmin`, `now()` and defaults based on it give the order in which
//! transactions began, and a random id gives none. A value assigned at insert time works, because
//! the writers of one key are serialized by the lock on the row that the event describes. A
//! sequence with a cache does not work: each session takes its own block of numbers.

use std::fmt;

use super::order_sequence::OrderSequence;
use crate::config::TableConfig;
use crate::core::member::MemberType;
use crate::error::{Error, Result};
use crate::postgres::xid::long_age;
use crate::postgres::{Query, apply, from_row};

/// What determines the order of a key's stored events.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum EventOrder {
    /// The column named by `order` in the table's configuration.
    Configured { column: String, is_revision: bool },
    /// The configured `order` column, whose default does not follow commit order, and the reason
    /// why not.
    Unreliable(String, &'static str),
    /// A numeric column that a sequence fills, unless the application does.
    Sequence(OrderSequence),
    /// Such a column, after a command has found a value above the sequence. It orders nothing.
    ExceededSequence(OrderSequence),
    /// Another column that is filled at insert time, as by the clock.
    Column(String),
    /// The integer columns of a primary key that also contains the event's key column.
    PrimaryKey(Vec<String>),
    /// Commit timestamps. They require `pageinspect` to show that a row was never updated;
    /// otherwise the timestamp would be that of the update.
    CommitTimes,
    /// The order of the rows' transactions, which an operator has chosen for one recovery.
    Chosen(TransactionOrder),
    /// Nothing orders the events, so at most one event per key can be republished.
    Unknown,
}

impl EventOrder {
    /// Returns whether the events of each key are numbered separately. A writer must then know the
    /// previous number, so the order is commit order. A sequence or a clock gives the order of the
    /// inserts instead, which differs if writers of one key overlap.
    pub(crate) fn is_revision(&self) -> bool {
        matches!(
            self,
            EventOrder::Configured {
                is_revision: true,
                ..
            } | EventOrder::PrimaryKey(_)
        )
    }

    /// Returns the names of the columns that order the events.
    pub(crate) fn columns(&self) -> &[String] {
        match self {
            EventOrder::Configured { column, .. }
            | EventOrder::Unreliable(column, _)
            | EventOrder::Sequence(OrderSequence { column, .. })
            | EventOrder::Column(column) => std::slice::from_ref(column),
            EventOrder::PrimaryKey(columns) => columns,
            EventOrder::CommitTimes
            | EventOrder::Chosen(_)
            | EventOrder::ExceededSequence(_)
            | EventOrder::Unknown => &[],
        }
    }

    /// Returns the sequence from which the order was inferred.
    pub(crate) fn sequence(&self) -> Option<OrderSequence> {
        match self {
            EventOrder::Sequence(sequence) => Some(sequence.clone()),
            _ => None,
        }
    }
}

impl fmt::Display for EventOrder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            EventOrder::Configured { column, .. } => {
                write!(f, "column {column} orders the events of each key")
            }
            EventOrder::Unreliable(column, why) => write!(
                f,
                "column {column} is configured to order the events of each key, but {why}"
            ),
            EventOrder::ExceededSequence(sequence) => f.write_str(&sequence.exceeded()),
            EventOrder::Sequence(OrderSequence { column, .. }) | EventOrder::Column(column) => {
                write!(
                    f,
                    "column {column}, which is assigned on insert, orders the events of each key"
                )
            }
            EventOrder::PrimaryKey(columns) => write!(
                f,
                "the primary key ({}) orders the events of each key",
                columns.join(", ")
            ),
            EventOrder::CommitTimes => write!(
                f,
                "commit timestamps order the events of each key, but only if no row is updated and no two events of a key are written in one transaction"
            ),
            EventOrder::Chosen(order) => write!(
                f,
                "where no column orders the events of a key, they are ordered by {order}"
            ),
            EventOrder::Unknown => write!(
                f,
                "no column orders the events of each key, so several missing events of a key need `outbox-tailer recover --order-by`, whose order is not certain"
            ),
        }
    }
}

/// An order that follows from the transactions that wrote the rows. It is commit order only under
/// conditions that the rows do not show, so it is never inferred.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum TransactionOrder {
    /// Right if no row was updated or rewritten; needs track_commit_timestamp
    CommitTime,
    /// Right if no row was updated or rewritten, no savepoint was used, and each transaction locked
    /// its key before any other write
    TransactionId,
}

impl TransactionOrder {
    /// Returns the SQL expressions that sort rows `r`. Within a transaction, the command id orders
    /// the statements, and the rows of one statement are usually stored in order.
    pub(crate) fn sort_keys(self) -> [String; 3] {
        let transaction = match self {
            TransactionOrder::CommitTime => "pg_xact_commit_timestamp(r.xmin)",
            TransactionOrder::TransactionId => &format!("-{}", long_age("r.xmin")),
        };
        [transaction, "r.cmin::text::bigint", "r.ctid"].map(String::from)
    }

    /// Returns the orders that the server offers, the best first.
    pub(crate) async fn available(client: &impl Query) -> Result<&'static [Self]> {
        let sql = "SELECT current_setting('track_commit_timestamp')::boolean";
        Ok(
            match client.one("read the server settings", sql, &[]).await? {
                true => &[Self::CommitTime, Self::TransactionId],
                false => &[Self::TransactionId],
            },
        )
    }

    pub(crate) fn option(self) -> &'static str {
        match self {
            TransactionOrder::CommitTime => "--order-by commit-time",
            TransactionOrder::TransactionId => "--order-by transaction-id",
        }
    }
}

/// Names the order, and says when it is right.
impl fmt::Display for TransactionOrder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            TransactionOrder::CommitTime => {
                "commit timestamp, which is right if no row was updated or rewritten"
            }
            TransactionOrder::TransactionId => {
                "transaction id, which is right if no row was updated or rewritten, no savepoint was used, and each transaction locked its key before any other write"
            }
        })
    }
}

pub(crate) const ORDER_HINT: &str = "set order in the table's [[outbox]] section to an increasing column, such as a revision number or a clock_timestamp() default";

const DEFAULT_IS_START_TIME: &str = "its default is the transaction's start time, so events of overlapping transactions might be republished out of order";

const DEFAULT_IS_RANDOM: &str = "its default is random";

#[apply(from_row)]
struct OrderColumn {
    name: String,
    is_primary: bool,
    is_integer: bool,
    is_time: bool,
    grows_on_insert: bool,
    sequence: Option<u32>,
    sequence_name: String,
    is_number: bool,
    /// Whether its default is the transaction's start time.
    is_start_time: bool,
    is_random: bool,
    /// Whether no function generates it, and it is unique only together with the key.
    is_per_key: bool,
}

/// Returns the sequence from which a table's order is inferred, if there is one.
pub(crate) async fn order_sequence_of(
    client: &impl Query,
    table: &TableConfig,
    oid: u32,
) -> Result<Option<OrderSequence>> {
    if table.order.is_some() || !table.has_key() {
        return Ok(None);
    }
    Ok(order_of(client, table, oid).await?.sequence())
}

/// Determines from the system catalogs what orders a table's events. Fails if the configured
/// `order` column does not exist.
pub(crate) async fn order_of(
    client: &impl Query,
    table: &TableConfig,
    oid: u32,
) -> Result<EventOrder> {
    let sql = "SELECT a.attname::text AS name, k.place IS NOT NULL AS is_primary, a.atttypid IN ('int2'::regtype, 'int4'::regtype, 'int8'::regtype) AS is_integer,
                      a.atttypid IN ('date'::regtype, 'timestamp'::regtype, 'timestamptz'::regtype) AS is_time,
                      coalesce(CASE WHEN s.seqrelid IS NOT NULL THEN s.seqcache = 1 AND s.seqincrement = 1 AND NOT s.seqcycle
                                    ELSE (a.atttypid, d.expression) IN (('timestamptz'::regtype, 'clock_timestamp()'), ('uuid'::regtype, 'uuidv7()')) END, false) AS grows_on_insert,
                      s.seqrelid AS sequence, concat(s.seqrelid::regclass) AS sequence_name,
                      (SELECT typoutput IN ('int2out'::regproc, 'int4out'::regproc, 'int8out'::regproc, 'numeric_out'::regproc)
                       FROM pg_type WHERE oid = a.atttypid) AS is_number,
                      coalesce(d.expression ~* '\\m(now|transaction_timestamp)\\(\\)|\\m(current_timestamp|localtimestamp|current_date)\\M', false) AS is_start_time,
                      coalesce(d.expression ~* '\\m(gen_random_uuid|uuidv4|uuid_generate_v4|random)\\(\\)', false) AS is_random,
                      a.attidentity = '' AND coalesce(strpos(d.expression, '('), 0) = 0 AND NOT EXISTS (
                        SELECT FROM pg_index u WHERE u.indrelid = $1 AND u.indisunique AND a.attnum = ANY (u.indkey) AND u.indexprs IS NULL
                          AND EXISTS (SELECT FROM jsonb_array_elements($2) key_part (names) WHERE NOT u.indkey::int2[] &&
                                        ARRAY(SELECT attnum FROM pg_attribute WHERE attrelid = $1 AND names ? attname::text))) AS is_per_key
               FROM pg_attribute a
               LEFT JOIN LATERAL (SELECT oid, pg_get_expr(adbin, adrelid) AS expression FROM pg_attrdef
                                  WHERE adrelid = a.attrelid AND adnum = a.attnum AND a.attgenerated = '') d ON true
               LEFT JOIN pg_sequence s ON s.seqrelid = CASE
                 WHEN a.attidentity <> '' THEN (SELECT objid FROM pg_depend WHERE classid = 'pg_class'::regclass AND deptype = 'i'
                   AND refclassid = 'pg_class'::regclass AND refobjid = a.attrelid AND refobjsubid = a.attnum LIMIT 1)
                 WHEN d.expression ~ '^nextval\\(''[^'']+''::regclass\\)$' THEN (SELECT refobjid FROM pg_depend
                   WHERE classid = 'pg_attrdef'::regclass AND objid = d.oid AND refclassid = 'pg_class'::regclass AND refobjid <> a.attrelid LIMIT 1) END
               LEFT JOIN pg_index i ON i.indrelid = a.attrelid AND i.indisprimary
               LEFT JOIN LATERAL (SELECT array_position(i.indkey::int2[], a.attnum) AS place) k ON true
               WHERE a.attrelid = $1 AND a.attnum > 0 AND NOT a.attisdropped
               ORDER BY k.place, a.attnum";
    let key_parts = Vec::from_iter(table.key_parts().into_iter().map(|part| part.0));
    let found: Vec<OrderColumn> = client
        .rows(
            "read the columns of the outbox table",
            sql,
            &[&oid, &serde_json::json!(key_parts)],
        )
        .await?;
    if let Some(order) = &table.order {
        if let Some(member) = table.member(order) {
            return Ok(EventOrder::Configured {
                column: member.name.clone(),
                is_revision: member.kind == MemberType::Bigint,
            });
        }
        let Some(found) = order
            .0
            .iter()
            .find_map(|name| found.iter().find(|column| column.name == *name))
        else {
            return Err(Error::usage(table.with_preset_hint(
                order,
                format!("table {} has no column {order}", table.name()),
            )));
        };
        let column = found.name.clone();
        return Ok(if found.is_start_time {
            EventOrder::Unreliable(column, DEFAULT_IS_START_TIME)
        } else if found.is_random {
            EventOrder::Unreliable(column, DEFAULT_IS_RANDOM)
        } else {
            EventOrder::Configured {
                column,
                is_revision: found.is_integer && found.is_per_key,
            }
        });
    }
    // Prefer a sequence, because a clock can be set back.
    let growing = found.iter().filter(|column| column.grows_on_insert);
    if let Some(column) = growing.max_by_key(|column| column.sequence.is_some()) {
        return Ok(match column.sequence.filter(|_| column.is_number) {
            Some(oid) => EventOrder::Sequence(OrderSequence {
                column: column.name.clone(),
                oid,
                name: column.sequence_name.clone(),
            }),
            None => EventOrder::Column(column.name.clone()),
        });
    }
    // Accept a primary key of the event's key, per-key integers, and any timestamps that
    // partitioning requires. Table-wide ids do not qualify: each application process may take its
    // own block of them (Hibernate's pooled optimizer).
    let primary = found.into_iter().filter(|column| column.is_primary);
    let (key, others): (Vec<_>, _) =
        primary.partition(|column| key_parts.concat().contains(&column.name));
    let is_primary = |names: &Vec<String>| key.iter().any(|column| names.contains(&column.name));
    let is_accepted = key_parts.iter().all(is_primary)
        && others
            .iter()
            .all(|column| (column.is_integer || column.is_time) && column.sequence.is_none());
    let numbers = Vec::from_iter(
        others
            .into_iter()
            .filter_map(|column| column.is_integer.then_some(column.name)),
    );
    if is_accepted && !numbers.is_empty() {
        return Ok(EventOrder::PrimaryKey(numbers));
    }
    let times = "SELECT current_setting('track_commit_timestamp')::boolean AND current_setting('is_superuser')::boolean
                   AND EXISTS (SELECT FROM pg_available_extensions WHERE name = 'pageinspect')";
    let has_times = client.one("read the server settings", times, &[]).await?;
    Ok(if has_times {
        EventOrder::CommitTimes
    } else {
        EventOrder::Unknown
    })
}
