//! Decides what `adopt` refuses and changes, without I/O.

use crate::config::accept::{Acceptable, Accepted};
use crate::config::{Config, reject_with_hint};
use crate::core::quote::{Command, literal};
use crate::core::{Diagnostic, Step};
use crate::debezium::plan::AdoptionPlan;
use crate::error::{Error, Result};
use crate::output::visible;

/// What the connector's file and the database say about each other.
#[derive(Default)]
pub(super) struct Facts {
    pub slot_name: String,
    /// Whether the position row exists. No other fact is read then.
    pub is_adopted: bool,
    /// Whether the slot has no confirmed position yet.
    pub is_being_created: bool,
    pub database: String,
    /// The database that the connector reads, if its file shows that.
    pub connector_database: Option<String>,
    pub connector_publication: String,
    /// An outbox table that the connector's publication lacks.
    pub unpublished_table: Option<String>,
    /// The settings and columns that cause a difference which consumers would notice.
    pub differences: Vec<String>,
    /// The settings that might cause one, because the connector's file omits them.
    pub suspected: Vec<String>,
    /// Whether some of Debezium's records were compared, and all are equal to the worker's.
    pub are_records_equal: bool,
}

/// A step that a real run takes, and a dry run prints.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Action {
    /// Checks the updates and the missing topics, and creates those and the schema.
    Prepare,
    GrantToWorker,
    CreatePublication,
    /// Waits for Debezium to catch up and to be stopped, and creates the position row.
    TakeSlot,
    /// Fails if the connector has resumed since an earlier run took its slot.
    CheckSlot,
    ReportAdopted,
}

/// Returns the actions, or the first refusal.
pub(super) fn plan(facts: &Facts, accepted: &Accepted) -> Result<Vec<Action>> {
    if facts.is_adopted {
        return Ok(vec![
            Action::CheckSlot,
            Action::GrantToWorker,
            Action::ReportAdopted,
        ]);
    }
    refuse_connector(facts)?;
    // Records that match settle the differences that the connector's file could not rule out.
    let suspected = facts.suspected.iter().filter(|_| !facts.are_records_equal);
    let open = Vec::from_iter(suspected.chain(&facts.differences).cloned());
    refuse_differences(&open, accepted)?;
    Ok(vec![
        Action::Prepare,
        Action::GrantToWorker,
        Action::CreatePublication,
        Action::TakeSlot,
    ])
}

/// Fails unless the connector streams the configured tables of this database.
pub(super) fn refuse_connector(facts: &Facts) -> Result<()> {
    let Facts {
        slot_name,
        database,
        ..
    } = facts;
    if facts.is_being_created {
        return Err(Error::transient(format!(
            "replication slot {slot_name} is still being created"
        ))
        .with_hint("wait for that, and for any snapshot that Debezium takes afterwards"));
    }
    if let Some(theirs) = facts
        .connector_database
        .as_ref()
        .filter(|it| *it != database)
    {
        return Err(Error::usage(format!(
            "postgres.url names database {database}, but the connector reads database {}",
            visible(theirs)
        )));
    }
    // Debezium has not published a table that its publication lacks, so the file might describe
    // a different connector.
    if let Some(table) = &facts.unpublished_table {
        let publication = visible(&facts.connector_publication);
        return Err(Error::usage(format!(
            "table {table} is not in the connector's publication {publication}"
        ))
        .with_hint("check that this is the connector that publishes the table's events"));
    }
    Ok(())
}

/// Fails if there are `places` that cause differences, and the user has not accepted those.
pub(super) fn refuse_differences(places: &[String], accepted: &Accepted) -> Result<()> {
    reject_with_hint(
        !places.is_empty() && !accepted.includes(Acceptable::Records),
        format!(
            "records might differ from Debezium's because of {}",
            visible(&places.join(", "))
        ),
        "review the lines marked with !, or add --accept records to take over anyway",
    )
}

/// Fails unless the configuration can take the connector's slot over.
pub(super) fn refuse_configuration(config: &Config, plan: &AdoptionPlan) -> Result<()> {
    if let Some(advice) = second_slot_advice(plan) {
        return Err(Error::usage(advice));
    }
    let (slot, publication) = (&config.postgres.slot, &config.postgres.publication);
    reject_with_hint(
        *slot != plan.slot,
        format!(
            "postgres.slot is {slot}, but the connector uses replication slot {}",
            plan.slot
        ),
        "set postgres.slot to the connector's slot",
    )?;
    if *publication == plan.publication {
        return Err(Error::usage(format!(
            "postgres.publication is {publication}, which is Debezium's publication"
        ))
        .because("it must stay unchanged so that you can switch back to Debezium")
        .with_hint("choose another name"));
    }
    Ok(())
}

/// Returns instructions for creating a second slot if Debezium's slot uses an output plugin other
/// than pgoutput.
pub(super) fn second_slot_advice(plan: &AdoptionPlan) -> Option<Diagnostic> {
    let plugin = plan.other_plugin.as_ref()?;
    let problem = format!(
        "replication slot {} uses output plugin {}, which only Debezium can read, so it cannot be taken over",
        visible(&plan.slot),
        visible(plugin)
    );
    let drop_slot = format!("SELECT pg_drop_replication_slot({});", literal(&plan.slot));
    let drop_slot = Step::with(
        "once the worker delivers and you will not return to Debezium, run",
        Command::sql(&drop_slot),
    );
    Some(Diagnostic::new(problem)
        .with_step(Step::run(Command::tailer("init --from-now")).followed_by(" to create a second slot"))
        .with_hint("wait until the confirmed_flush_lsn of Debezium's slot has passed the position that it prints")
        .with_hint("then stop the connector permanently and start the worker")
        .with_step(drop_slot.followed_by(", because the unused slot retains WAL and can fill the disk")))
}

#[cfg(test)]
mod tests {
    use super::Action::*;
    use super::*;

    fn planned(
        change: impl FnOnce(&mut Facts),
        accepted: &Accepted,
    ) -> Result<Vec<Action>, String> {
        let mut facts = Facts {
            slot_name: "debezium".into(),
            database: "shop".into(),
            connector_publication: "dbz".into(),
            ..Facts::default()
        };
        change(&mut facts);
        plan(&facts, accepted).map_err(|e| e.line())
    }

    #[test]
    fn the_publication_is_created_before_the_slot_is_taken() {
        let expected = vec![Prepare, GrantToWorker, CreatePublication, TakeSlot];
        assert_eq!(planned(|_| (), &Accepted::default()), Ok(expected));
    }

    #[test]
    fn an_adopted_slot_is_only_checked_whatever_differs() {
        let adopted = |it: &mut Facts| (it.is_adopted, it.differences) = (true, vec!["a".into()]);
        let expected = vec![CheckSlot, GrantToWorker, ReportAdopted];
        assert_eq!(planned(adopted, &Accepted::default()), Ok(expected));
    }

    #[test]
    fn no_option_accepts_another_connector_or_an_unfinished_slot() {
        let refusal = |change: fn(&mut Facts)| planned(change, &Accepted::ALL).unwrap_err();
        assert_eq!(
            refusal(|it| it.connector_database = Some("crm".into())),
            "postgres.url names database shop, but the connector reads database crm"
        );
        assert_eq!(
            refusal(|it| it.unpublished_table = Some("outbox".into())),
            "table outbox is not in the connector's publication dbz; check that this is the connector that publishes the table's events"
        );
        assert_eq!(
            refusal(|it| it.is_being_created = true),
            "replication slot debezium is still being created; wait for that, and for any snapshot that Debezium takes afterwards"
        );
    }

    #[test]
    fn equal_records_settle_only_a_suspected_difference() {
        let refusal = |are_records_equal, accepted: &Accepted| {
            let differ = |it: &mut Facts| {
                it.suspected = vec!["value.converter".into()];
                it.differences = vec!["transforms".into()];
                it.are_records_equal = are_records_equal;
            };
            planned(differ, accepted).err()
        };
        let expected = |places| {
            Some(format!(
                "records might differ from Debezium's because of {places}; review the lines marked with !, or add --accept records to take over anyway"
            ))
        };
        assert_eq!(
            refusal(false, &Accepted::default()),
            expected("value.converter, transforms")
        );
        assert_eq!(refusal(true, &Accepted::default()), expected("transforms"));
        assert_eq!(refusal(false, &Accepted::ALL), None);
    }
}
