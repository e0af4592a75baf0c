#!/usr/bin/env bash
# record-rows.sh COMMIT [PROGRAM]: records COMMIT/audit.jsonl from what that release's program stores.
# By default the program is built, which takes minutes.
set -euo pipefail
shopt -s inherit_errexit
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

program=${2:-$(scripts/released.sh "$1")}

# Together, these tests write every action.
tests=(
    a_change_must_be_accepted_and_earlier_records_are_still_found
    a_skip_names_one_event_and_can_be_undone
    a_slot_that_debezium_takes_back_is_detected
    an_event_that_bypassed_the_trigger_halts_the_worker_until_another_cutover
    cutover_after_id_starts_streaming_without_a_gap
    every_command_that_ends_a_stream_names_what_is_owed
    events_whose_topics_collide_or_are_missing_can_be_skipped
    handback_refuses_to_delete_the_kept_copy_of_a_dead_letter
    late_events_remove_the_seal_and_the_same_server_can_accept_it
    prefixes_change_in_the_middle_of_a_transaction
    prune_keeps_a_missing_event_until_it_is_repaired_or_released
    recover_publishes_reused_ids_after_a_lagging_standby_is_promoted
    the_state_of_1b62d7af_opens_whole
    removing_a_table_names_what_is_owed_for_it
    repair_rolls_a_compacted_key_back_only_on_request
    rows_of_the_old_worker_are_not_missing_after_a_recorded_change_of_topic
    rows_that_the_worker_has_pruned_are_no_evidence
    the_new_slots_take_over_what_the_old_one_owes
    timestamps_past_retention_are_announced_and_counted
)
OUTBOX_COMPAT_RECORD_ROWS=$PWD/tests/compat/$1 OUTBOX_TAILER_PROGRAM=$(realpath "$program") CI=true \
    cargo test --test it --features "$(scripts/cargo-features.sh),real-servers" -- "$(IFS='|' && echo "${tests[*]}")"
