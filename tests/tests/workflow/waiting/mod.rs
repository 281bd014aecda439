//! Workflows that wait for a payment, are woken by a webhook, or are started by a job.

mod checks;
mod schedule;
mod wake;
mod retries;
mod payments;
mod responses;
mod skipping;
mod steering;
mod start;
mod customers;
mod backlog;
mod round_trips;

use idempotent_tests::stores;

stores! {
    // Waiting, waking and starting also run on Sentinel and Cluster.
    [memory, leased, redis, sentinel, cluster, postgres, sqlite] encrypted [leased] => {
        checks::a_paid_order_ships_without_a_webhook_or_a_client,
        wake::a_wake_up_makes_a_wait_check_now,
        wake::a_wake_up_during_a_check_causes_another_check,
        start::start_stores_a_due_journal_and_runs_nothing,
        start::concurrent_starts_all_succeed_and_run_once,
    }

    [memory, leased, redis, postgres, sqlite] encrypted [leased] => {
        checks::a_wait_is_stored_before_its_first_check,
        checks::the_result_of_a_wait_is_final,
        checks::a_waiting_journal_holds_no_slot_connection_or_lease,
        checks::a_waiting_journal_counts_towards_the_limit_of_its_caller,
        wake::a_wake_up_during_the_last_check_does_not_disturb_the_attempt,
        wake::concurrent_wake_ups_ship_once,
        wake::an_unknown_malformed_or_closed_id_is_no_error,
        responses::a_retry_gets_a_202_until_the_wait_has_ended,
        retries::retries_cause_no_check,
        retries::a_retry_does_not_swallow_a_wake_up,
        payments::a_paid_or_closed_payment_ends_the_step_without_a_cancel,
        payments::an_open_payment_is_cancelled_at_its_expiry,
        payments::a_declined_payment_is_cancelled_before_its_expiry,
        payments::a_customer_who_pays_during_the_cancel_gets_the_order,
        payments::each_cancel_has_a_new_key,
        payments::a_processing_payment_is_left_alone_after_the_expiry_and_a_cancel,
        payments::the_cancel_of_an_operator_closes_an_open_payment,
        payments::the_cancel_of_an_operator_during_a_check_is_not_lost,
        payments::a_cancelled_order_that_is_paid_is_refunded_instead_of_shipped,
        start::a_start_before_its_commit_continues_when_the_row_is_there,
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
    [leased, redis, postgres, sqlite] encrypted [leased] => {
        wake::a_wake_up_needs_no_poll_if_the_reply_to_the_release_is_lost,
        wake::a_wake_up_reaches_an_owner_whose_lease_has_ended,
        customers::only_the_stored_result_of_a_wait_has_effects,
        start::a_start_whose_reply_was_lost_can_be_repeated,
    }

    // These need a paused clock.
    [memory, leased] encrypted [leased] => {
        skipping::time_spent_waiting_does_not_count_for_skip_after,
        wake::a_wake_up_that_comes_before_its_change_can_be_read_is_not_used_up,
        wake::a_wake_up_costs_four_checks_within_a_minute_and_the_schedule_continues,
        start::an_id_is_remembered_for_a_week_after_the_end,
    }
}
