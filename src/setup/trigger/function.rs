//! The body of the cutover trigger's function.
//!
//! It runs with the `search_path` of the application or of an administrator, in which any role might
//! have planted an operator. So it qualifies every operator, type and function. `IN`, `NULLIF` and
//! `IS DISTINCT FROM` cannot be qualified, and are spelled out.

use postgres_protocol::escape::escape_literal;

use crate::core::outbox_event::{HELD_FOR_POLLERS, STREAM_OWNED};
use crate::error::Result;
use crate::postgres::{Query, catalog::delayed::DELAYED_STATUS};
use crate::state::rows::ownership::midnight;

const EQUALS: &str = "OPERATOR(pg_catalog.=)";
const IS_INSERT: &str = "TG_OP OPERATOR(pg_catalog.=) 'INSERT'";

/// Lets the application's statement succeed after a migration has renamed a column, a label of the
/// flag's enum, or the schema of its type, or has given the name to a column of another type. The
/// row stays unmarked, so the worker halts at it. The subtransaction writes nothing, and so gets no
/// transaction id.
pub(super) const HANDLER: &str = "EXCEPTION WHEN undefined_column OR datatype_mismatch OR invalid_text_representation OR invalid_schema_name OR undefined_object OR undefined_function";

/// Begins the step that ignores the timestamp of a failed attempt, which earlier releases lack.
pub(super) const ATTEMPT_COMMENT: &str = "-- only the flag says that a poller has delivered a row";

/// The value that the cutover trigger writes into the ownership column of new rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TriggerMode {
    StreamOwned,
    Held,
    /// New rows keep the value that the application supplies.
    PassThrough,
    /// New rows keep the application's value, and an UPDATE cannot make a streamed row pending
    /// again.
    KeepDelivered,
}

/// What follows a value of the flag's type to compare it for equality.
#[derive(Debug, Clone)]
pub(super) struct Equality(String);

impl Default for Equality {
    fn default() -> Self {
        Equality(format!(" {EQUALS}"))
    }
}

impl Equality {
    /// Finds the operator of an extension's type, such as `citext`, in its default B-tree operator
    /// class, which only a superuser can create. A domain is cast to that type, because an operator
    /// for the domain itself would be preferred.
    pub(super) async fn of(client: &impl Query, table: u32, column: &str) -> Result<Self> {
        let sql = "WITH RECURSIVE base (oid) AS (
                     SELECT atttypid FROM pg_attribute WHERE attrelid = $1 AND attname = $2::text::name
                     UNION SELECT typbasetype FROM base JOIN pg_type USING (oid))
                   SELECT format('::%s OPERATOR(%s.%s)', base.oid::regtype, o.oprnamespace::regnamespace, o.oprname)
                   FROM base JOIN pg_opclass c ON c.opcintype = base.oid AND c.opcdefault
                   JOIN pg_am am ON am.oid = c.opcmethod AND am.amname = 'btree'
                   JOIN pg_amop m ON (m.amopfamily, m.amoplefttype, m.amoprighttype, m.amopstrategy) = (c.opcfamily, base.oid, base.oid, 3)
                   JOIN pg_operator o ON o.oid = m.amopopr
                   WHERE o.oprnamespace <> 'pg_catalog'::regnamespace AND has_schema_privilege('public', o.oprnamespace, 'USAGE')";
        let found = client
            .optional("read the type of the flag column", sql, &[&table, &column])
            .await?;
        Ok(found.map(Equality).unwrap_or_default())
    }
}

/// The columns and values that the function uses, quoted for SQL.
pub(super) struct Parts<'a> {
    /// The ownership column.
    pub column: String,
    /// The flag column, its pending value and its delivered value.
    pub flag: Option<[String; 3]>,
    pub flag_equality: &'a Equality,
    /// The condition that `NEW` has a flag with which it is left to the pollers.
    pub is_delayed: Option<String>,
}

/// Returns the body of the function.
pub(super) fn body(parts: Parts<'_>, mode: TriggerMode) -> String {
    let mut steps = parts.mark(mode);
    if let Some(flag) = &parts.flag {
        steps = parts.keep_status(flag, mode)
            + &parts.read_flag(flag, mode)
            + &steps
            + &parts.write_flag(flag);
    }
    format!("\nBEGIN{steps}\n  RETURN NEW;\n{HANDLER} THEN\n  RETURN NEW;\nEND")
}

fn marker(day: &str) -> String {
    escape_literal(&midnight(day))
}

impl Parts<'_> {
    /// Returns the step that writes the ownership column.
    ///
    /// An UPDATE can change it only from NULL to a poller's delivery time, because ORMs write back
    /// whole rows as they read them.
    fn mark(&self, mode: TriggerMode) -> String {
        let column = &self.column;
        let (ours, held) = (marker(STREAM_OWNED), marker(HELD_FOR_POLLERS));
        let has_marker = format!("(NEW.{column} {EQUALS} {ours} OR NEW.{column} {EQUALS} {held})");
        match mode {
            TriggerMode::PassThrough => format!(
                "
  IF NOT {IS_INSERT} AND {has_marker} THEN
    NEW.{column} := OLD.{column};
  END IF;"
            ),
            TriggerMode::KeepDelivered => format!(
                "
  IF NOT {IS_INSERT} AND (NEW.{column} IS NULL OR {has_marker}) THEN
    NEW.{column} := CASE WHEN OLD.{column} {EQUALS} {held} THEN NULL ELSE OLD.{column} END;
  END IF;"
            ),
            TriggerMode::StreamOwned | TriggerMode::Held => format!(
                "
  IF {IS_INSERT} THEN
    NEW.{column} := {owner};
  ELSIF OLD.{column} IS NOT NULL OR {has_marker} THEN
    NEW.{column} := OLD.{column};
  END IF;",
                owner = if mode == TriggerMode::Held {
                    &held
                } else {
                    &ours
                }
            ),
        }
    }

    /// Returns the step for a row that `--leave-unpublished` selects although its flag has a third value,
    /// such as FAILED. The row gets the worker's marker, so that nothing waits for it, and keeps that value.
    fn keep_status(&self, [flag, pending, delivered]: &[String; 3], mode: TriggerMode) -> String {
        if !matches!(mode, TriggerMode::StreamOwned | TriggerMode::Held) {
            return String::new();
        }
        let (column, Equality(equals)) = (&self.column, self.flag_equality);
        let ours = marker(STREAM_OWNED);
        format!(
            "
  IF NOT {IS_INSERT} AND COALESCE(OLD.{column}, NEW.{column}) {EQUALS} {ours}
     AND (OLD.{flag}{equals} {pending} OR OLD.{flag}{equals} {delivered}) IS NOT TRUE THEN
    NEW.{column} := {ours};
    RETURN NEW;
  END IF;"
        )
    }

    /// Returns the step that lets the flag decide whether a poller has delivered a row.
    ///
    /// It leaves a new or pending row to the pollers if it has one of the `delayed` values. The row
    /// keeps its flag, and has the marker `held` until a poller delivers it. That distinguishes it
    /// from a row that a handback holds, whose flag is the delivered value.
    ///
    /// Any other row of the pollers has a timestamp exactly if its flag is the delivered value, even
    /// one set before the trigger existed. Some pollers also write the timestamp when an attempt fails.
    fn read_flag(&self, [flag, pending, delivered]: &[String; 3], mode: TriggerMode) -> String {
        let (column, Equality(equals)) = (&self.column, self.flag_equality);
        let (ours, held) = (marker(STREAM_OWNED), marker(HELD_FOR_POLLERS));
        let is_delivered = format!("NEW.{flag}{equals} {delivered}");
        let was_undelivered = format!("(OLD.{flag}{equals} {delivered}) IS NOT TRUE");
        let marks = matches!(mode, TriggerMode::StreamOwned | TriggerMode::Held);
        let waiting = if marks { &held } else { "NULL" };
        let inserted = match &self.is_delayed {
            Some(is_delayed) if marks => format!("{is_delayed} AND OLD.{column} IS NULL\n     OR "),
            _ => String::new(),
        };
        let is_unmarked = match marks {
            true => format!("NOT {IS_INSERT} AND "),
            false => String::new(),
        };
        // The trigger overwrites the flag, so the worker cannot notice such a value.
        let warning = if mode == TriggerMode::StreamOwned {
            format!(
                "
  IF {IS_INSERT} AND NOT (NEW.{flag}{equals} {pending} OR {is_delivered})
     AND NEW.{flag}::pg_catalog.text COLLATE pg_catalog.\"C\" OPERATOR(pg_catalog.~*) '{DELAYED_STATUS}' THEN
    RAISE WARNING 'outbox-tailer publishes this row of % immediately, although its status is %', TG_TABLE_NAME, NEW.{flag}
      USING HINT = 'Set delayed in [[outbox]], and repeat the cutover.';
  END IF;"
            )
        } else {
            String::new()
        };
        format!(
            "
  IF {inserted}OLD.{column} {EQUALS} {held} AND {was_undelivered} THEN
    NEW.{column} := {waiting};
    IF {is_delivered} THEN
      NEW.{column} := pg_catalog.now();
    END IF;
    RETURN NEW;
  END IF;{warning}
  {ATTEMPT_COMMENT}
  IF {is_unmarked}({is_delivered}) IS NOT TRUE
     AND (OLD.{column} IS NULL OR {was_undelivered} AND NOT OLD.{column} {EQUALS} {ours}) THEN
    NEW.{column} := NULL;
    RETURN NEW;
  END IF;
  IF {is_delivered} AND NEW.{column} IS NULL AND (OLD.{column} IS NULL OR {was_undelivered}) THEN
    NEW.{column} := pg_catalog.now();
  END IF;"
        )
    }

    /// Returns the last step, which makes the flag match the ownership column.
    fn write_flag(&self, [flag, pending, delivered]: &[String; 3]) -> String {
        let (column, Equality(equals)) = (&self.column, self.flag_equality);
        format!(
            "
  IF NEW.{column} IS NOT NULL THEN
    NEW.{flag} := {delivered};
  ELSIF NEW.{flag}{equals} {delivered} THEN
    NEW.{flag} := {pending};
  END IF;"
        )
    }
}
