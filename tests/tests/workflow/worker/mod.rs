//! Workflows that continue without their client, and the operators who steer them.

mod finishing;
mod lifecycle;
mod attempts;
mod schedule;
mod backlog;
mod rate;
mod outages;
mod slow_index;
mod versions;
mod parking;
mod incidents;
mod pause;
#[cfg(feature = "servers")]
mod restore;
mod refunds;
mod transactions;
mod upgrade;
mod visibility;
mod alerts;
mod metrics;
mod log;
mod interference;

use idempotent_tests::stores;

stores! {
    // The core also runs on Sentinel and Cluster.
    [memory, leased, redis, sentinel, cluster, postgres, sqlite] encrypted [leased] => {
        finishing::a_failed_payment_finishes_without_its_client,
        finishing::only_the_winner_of_a_takeover_runs,
        pause::a_pause_stops_the_worker_and_retries_until_the_resume,
        visibility::waiting_journals_are_shown_found_and_counted,
    }

    [memory, leased, redis, postgres, sqlite] encrypted [leased] => {
        finishing::a_payment_continues_after_its_only_step_had_no_effect,
        finishing::a_call_that_lasts_three_leases_is_not_taken_over,
        finishing::a_retry_waits_for_the_attempt_of_the_worker,
        schedule::only_the_worker_waits_for_the_due_time,
        backlog::two_replicas_finish_a_backlog_and_run_each_workflow_once,
        rate::a_call_in_doubt_overtakes_the_backlog,
        versions::a_replica_that_does_not_know_the_workflow_writes_nothing,
        parking::a_call_without_an_effect_runs_again_after_the_decision,
        parking::a_panic_is_an_ordinary_error,
        pause::a_pause_takes_the_journal_from_a_running_attempt,
        refunds::a_cancel_skips_a_charge_and_refunds_a_paid_order,
        refunds::a_cancel_during_the_charge_ends_in_a_refund,
        visibility::a_journal_shows_its_workflow_last_error_and_next_attempt,
        visibility::journals_are_found_by_subject_reference_workflow_and_parking,
        visibility::a_finished_payment_keeps_its_label_and_its_steps,
        visibility::a_journal_that_an_operator_has_closed_still_shows_its_charge,
        visibility::a_wait_accepts_a_result_only_during_a_pause,
        visibility::a_started_workflow_is_found_closed_and_forgotten_by_its_id,
    }

    // The memory store is left out where a replica must die.
    [leased, redis, postgres, sqlite] encrypted [leased] => {
        finishing::a_paid_order_ships_wherever_its_replica_dies,
        parking::a_crashed_call_without_keys_waits_for_a_decision,
    }

    // These need a paused clock, or send no commands that the tests above do not send.
    [memory, leased] encrypted [leased] => {
        finishing::a_decline_that_the_worker_gets_is_final,
        finishing::nothing_continues_after_an_error_before_the_first_step,
        finishing::the_cart_that_was_paid_for_is_shipped,
        lifecycle::a_drain_stores_the_running_call_and_starts_nothing_else,
        refunds::a_cancel_parks_a_charge_in_doubt_until_a_decision,
        visibility::a_closed_journal_is_kept_for_a_week,
    }
}
