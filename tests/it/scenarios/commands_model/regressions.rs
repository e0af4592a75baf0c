//! Short histories, each of which has shown a fault.

use super::check_plans;
use super::plan::Plan;
use crate::support::servers::no_row_filters;

fn check(plan: &str) {
    check_plans(&[Plan::parse(plan)], 1);
}

#[apply(test)]
#[before_release]
fn recover_publishes_a_bypassed_row_whose_key_and_id_another_table_has_used() {
    check(
        "Revisions TwoTables Pollers / CutoverDrain WriteAndDelete:1 CatchUp DropSlot Bypass Recover:0:2",
    );
}

#[apply(test)]
#[before_release]
fn repair_publishes_a_missing_event_whose_key_and_id_another_table_has_used_since() {
    check(
        "Revisions TwoTables WorkerPrunes / InitFromNow Stop Write AdvanceUnnoticed Write AwaitPruning \
         WriteAndDelete:1 CatchUp",
    );
}

#[apply(test)]
#[before_release]
fn repair_counts_the_rows_of_the_pollers_that_have_no_record() {
    check("Pollers / CutoverDrain DropSlot Bypass Recover RecreateTopic CatchUp Repair");
}

#[apply(test)]
#[before_release]
fn a_table_that_is_added_again_has_all_of_its_rows_counted() {
    check("TwoTables / Write InitFromNow CatchUp InitRemove InitFromNow");
}

#[apply(test)]
#[before_release]
fn a_skip_in_a_removed_table_keeps_no_row_of_another() {
    check("Sequences TwoTables / InitFromNow WriteOversized Skip CatchUp InitRemove Write:1:1");
}

#[apply(test)]
#[before_release]
fn a_handback_can_finish_after_a_row_has_bypassed_the_trigger() {
    check("Pollers / CutoverDrain Write Bypass Write Handback Write CutoverDrain Handback Poll");
}

#[apply(test)]
#[before_release]
fn a_handback_can_finish_after_a_poller_has_delivered_a_bypassed_row() {
    check(
        "Pollers ParkKey ExactlyOnce / CutoverDrain Stop WriteOversized Handback Bypass Write CatchUp Cutover",
    );
}

#[apply(test)]
#[before_release]
fn recover_does_not_park_an_event_again_after_its_row_was_updated() {
    check(
        "Sequences ExactlyOnce ParkKey / InitFromNow WriteOversized CatchUp DropSlot Update Recover",
    );
}

#[apply(test)]
#[unless(no_row_filters)]
fn a_crash_does_not_hide_from_prune_that_a_row_was_updated_into_the_filter() {
    check("RowFilter / InitFromNow WriteDraft Write Promote CatchUp Write CatchUp Expire Crash");
}

#[apply(test)]
#[before_release]
fn a_bypassed_row_overtakes_parked_events_only_through_a_poller() {
    let start = "Pollers Partitions ParkKey Compacted / Cutover AddPartitions WriteOversized Bypass CatchUp";
    let plans =
        ["Cutover", "CutoverDrain Recover"].map(|end| Plan::parse(&format!("{start} {end}")));
    check_plans(&plans, 2);
}

#[apply(test)]
fn a_backfilled_row_is_pruned_although_a_deleted_row_of_another_key_had_its_id() {
    check("Revisions / Write:0:3 InitFromNow CatchUp Delete:0:2 Prune");
}
