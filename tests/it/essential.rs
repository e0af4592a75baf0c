//! The server tests of `make test`. `make test-rest` runs the other default tests.

/// One of its tables names the test of each promise.
const TESTING_PAGE: &str = include_str!("../../docs/testing.md");

/// The main paths of the commands. A run fails if it has left out a command.
const COMMANDS: [&str; 18] = [
    "init_prints_what_it_created_and_changes_nothing_the_second_time",
    "a_correct_setup_has_no_findings",
    "status_is_fine_with_a_running_worker_and_does_not_disturb_it",
    "peek_shows_the_records_that_are_then_published",
    "the_story_of_a_key_has_its_duplicates_holes_and_consumer_group",
    "each_planted_discrepancy_is_named_and_repair_leaves_nothing_missing",
    "prune_keeps_a_missing_event_until_it_is_repaired_or_released",
    "backfilled_records_are_identical_to_streamed_ones",
    "an_oversized_payload_halts_the_worker_until_it_is_skipped",
    "a_parked_key_waits_and_is_delivered_in_order_once_it_can_be",
    "a_dropped_slot_is_recovered_without_loss_or_duplicates",
    "an_advanced_slot_records_exactly_the_skipped_events",
    "compare_leads_from_a_poller_that_sets_a_status_to_the_worker",
    "pollers_that_use_a_status_column_need_no_changes",
    "a_slot_is_adopted_only_once_debezium_has_confirmed",
    "late_events_remove_the_seal_and_the_same_server_can_accept_it",
    "drop_removes_everything_and_init_can_begin_again",
    "the_demo_without_kafka_uses_the_mock_broker_and_says_so",
];

/// Returns the names of the tests, without their modules.
pub fn names() -> Vec<&'static str> {
    let table = TESTING_PAGE
        .lines()
        .skip_while(|line| !line.starts_with("| [promise]"))
        .take_while(|line| line.starts_with('|'));
    let promises = table.filter_map(|row| row.strip_suffix("` |")?.rsplit('`').next());
    let names = Vec::from_iter(promises.chain(COMMANDS));
    assert!(names.len() > COMMANDS.len(), "no promise names a test");
    names
}
