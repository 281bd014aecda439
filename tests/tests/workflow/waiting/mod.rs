//! Workflows that wait for a payment, are woken by a webhook, or are started by a job.

mod checks;
mod schedule;
mod wake;
mod responses;
mod skipping;
mod steering;
mod start;
mod customers;
mod round_trips;

use idempotent_tests::stores;

stores! {
    // Waiting, waking and starting also run on Sentinel and Cluster.
    [memory, leased, redis, sentinel, cluster, postgres, sqlite] => {
        checks::a_paid_order_ships_without_a_webhook_or_a_client,
        wake::a_wake_up_makes_a_wait_check_now,
        wake::a_wake_up_during_a_check_causes_another_check,
        start::start_stores_a_due_journal_and_runs_nothing,
        start::of_concurrent_starts_one_is_new,
    }

    [memory, leased, redis, postgres, sqlite] => {
        checks::a_wait_is_stored_before_its_first_check,
        checks::the_result_of_a_wait_is_final,
        checks::a_waiting_journal_holds_no_slot_connection_or_lease,
        checks::a_waiting_journal_counts_towards_the_limit_of_its_caller,
        wake::a_wake_up_during_the_last_check_does_not_disturb_the_attempt,
        wake::concurrent_wake_ups_ship_once,
        wake::an_unknown_malformed_or_closed_id_is_no_error,
        responses::a_retry_checks_and_gets_a_202_until_the_wait_has_ended,
        steering::a_paused_wait_ignores_wake_ups_until_the_resume,
        steering::an_operator_enters_the_result_of_a_paused_wait,
        steering::a_cancel_and_a_wake_up_during_one_check_both_count,
        start::the_local_worker_runs_a_started_workflow_at_once,
        start::a_taken_id_changes_nothing,
        start::a_forgotten_id_starts_again_with_new_provider_keys,
        start::the_limit_of_a_caller_does_not_apply_to_start,
        customers::an_abandoned_payment_is_cancelled_before_its_stock_is_released,
    }

    // The memory store is left out where a replica must lose its connection.
    [leased, redis, postgres, sqlite] => {
        wake::a_wake_up_reaches_an_owner_whose_lease_has_ended,
        customers::only_the_stored_result_of_a_wait_has_effects,
        start::a_start_whose_reply_was_lost_can_be_repeated,
    }

    // These need a paused clock.
    [memory, leased] => {
        skipping::time_spent_waiting_does_not_count_for_skip_after,
        start::an_id_is_remembered_for_a_week_after_the_end,
    }
}
