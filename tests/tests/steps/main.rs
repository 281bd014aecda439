//! Handlers with steps, their journals, and the operator API.

#![expect(
    clippy::disallowed_methods,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a test fails by panicking, and its tasks end with it"
)]

mod provider;
mod shop;
mod database;
mod typical_handler;
mod setup;
mod retries;
mod write_ahead;
mod results;
mod ownership;
mod fallbacks;
mod key_lifetime;
mod provider_keys;
mod store_clock;
mod closing;
mod whole_runs;
mod listing;
mod decisions;
mod limits;
mod client;
mod transactions;
mod crash_testing;

use idempotent_tests::{each_store, stores};

stores! {
    // The core also runs on Sentinel and Cluster.
    [memory, leased, redis, sentinel, cluster, postgres, sqlite] => {
        retries::a_retry_continues_after_the_last_stored_result,
        listing::journals_are_listed_oldest_first_in_filtered_pages,
        limits::the_limit_stops_only_new_journals_of_the_same_caller,
    }

    [memory, leased, redis, postgres, sqlite] => {
        retries::concurrent_retries_continue_a_journal_once,
        retries::a_different_payload_never_takes_over_a_journal,
        retries::a_journal_with_only_values_is_removed,
        ownership::a_call_may_take_longer_than_the_lease,
        key_lifetime::a_call_to_a_service_without_keys_is_never_repeated,
        provider_keys::a_forgotten_request_runs_again_with_new_keys,
        whole_runs::an_unknown_outcome_with_scope_headers_is_listed_and_decided,
        whole_runs::a_timeout_below_the_layer_is_decided_by_its_id,
        whole_runs::work_that_panics_runs_once_on_three_replicas_and_is_listed,
        listing::a_journal_shows_its_label_steps_times_and_provider_keys,
        decisions::after_the_decision_no_effect_any_payload_runs_with_a_new_key,
        decisions::of_two_opposite_decisions_exactly_one_counts,
        decisions::no_retry_ships_after_an_operator_has_closed_the_journal,
    }

    // The memory store is left out where commands must fail, or a replica must die.
    [leased, redis, sentinel, cluster, postgres, sqlite] => {
        decisions::a_crashed_payment_is_listed_and_decided_without_a_retry,
    }

    [leased, redis, postgres, sqlite] => {
        write_ahead::a_write_whose_reply_was_lost_has_succeeded,
        ownership::a_former_owner_cannot_store_its_result,
    }

    // These need a paused clock, or send no commands that the tests above do not send.
    [memory, leased] => {
        setup::steps_can_be_the_last_argument,
        setup::steps_work_below_the_layer,
        setup::steps_work_with_a_key_from_an_argument,
        setup::steps_need_a_key,
        setup::no_step_runs_if_the_attribute_is_forgotten,
        setup::steps_cannot_be_extracted_twice,
        setup::no_step_starts_after_the_handler_has_returned,
        retries::a_payment_in_doubt_cannot_change_its_method_or_its_field_order,
        retries::an_open_journal_does_not_expire,
        retries::a_retry_with_a_different_input_runs_no_step,
        retries::a_retry_with_steps_in_a_different_order_runs_no_step,
        retries::the_order_of_object_keys_in_an_input_does_not_matter,
        retries::a_release_may_append_steps,
        retries::a_retry_ships_the_cart_that_was_charged,
        retries::a_retry_cannot_use_the_price_of_another_item,
        retries::a_value_after_an_effect_is_stored_at_once,
        retries::a_value_is_never_in_doubt,
        write_ahead::a_call_is_not_polled_after_its_timeout,
        write_ahead::a_call_that_hangs_times_out_and_stays_in_doubt,
        results::the_first_run_gets_a_result_as_read_back,
        results::an_unreadable_result_stays_stored_until_it_is_corrected,
        results::a_result_that_is_nan_fails_in_the_first_run,
        results::a_result_that_cannot_be_written_leaves_its_step_in_doubt,
        results::null_is_a_result,
        results::the_first_run_of_once_gets_its_result_as_read_back,
        results::a_monthly_job_keeps_its_result_for_its_whole_retention,
        ownership::steps_finish_when_their_client_disconnects,
        ownership::a_release_without_steps_does_not_run_on_an_open_journal,
        fallbacks::a_retry_stays_with_the_fallback_provider,
        fallbacks::no_fallback_follows_a_try_in_doubt,
        fallbacks::a_retry_does_not_ship_on_a_refunded_charge,
        fallbacks::no_other_step_starts_after_an_error,
        fallbacks::no_other_step_starts_after_a_step_was_dropped,
        fallbacks::a_handler_may_repeat_a_failed_step,
        key_lifetime::the_key_lifetime_counts_from_the_first_try_less_the_margin,
        key_lifetime::a_step_that_is_in_doubt_from_day_six_never_runs_twice,
        key_lifetime::a_call_that_panics_runs_again_with_the_same_key,
        key_lifetime::the_key_lifetime_can_end_while_a_retry_is_running,
        key_lifetime::a_long_key_lifetime_allows_a_retry_in_another_week,
        key_lifetime::a_refused_connection_does_not_remove_an_earlier_doubt,
        key_lifetime::a_server_error_starts_the_key_lifetime,
        provider_keys::steps_with_the_same_name_get_different_keys,
        provider_keys::each_caller_and_idempotency_key_gets_its_own_provider_keys,
        provider_keys::an_attempt_without_an_effect_does_not_bring_the_old_keys_back,
        closing::a_closed_journal_is_replayed_for_a_week_and_then_gets_new_keys,
        closing::a_declined_card_closes_the_journal,
        closing::no_response_is_final_after_an_error,
        closing::no_response_is_final_before_all_recorded_steps_are_met,
        closing::a_timeout_between_two_steps_is_never_final,
        closing::the_verdict_of_a_response_closes_only_a_complete_journal,
        closing::a_404_after_a_charge_is_not_final,
        closing::a_panic_that_is_caught_below_the_layer_is_not_final,
        closing::a_rejection_before_the_first_step_frees_the_key,
        closing::the_verdict_can_store_any_response_except_after_an_error,
        whole_runs::a_panicked_handler_blocks_its_key_until_a_decision,
        whole_runs::once_keeps_its_retention_after_the_decision_no_effect,
        listing::filters_search_past_the_first_page_of_the_store,
        listing::invalid_page_sizes_cursors_and_versions_are_rejected,
        listing::a_journal_contains_neither_credentials_nor_the_payload,
        listing::find_and_forget_work_by_id,
        listing::a_result_is_read_from_the_last_step_with_its_name,
        listing::errors_and_decisions_are_logged_with_the_id,
        decisions::the_decision_no_effect_keeps_earlier_steps_and_their_keys,
        decisions::a_journal_that_a_decision_leaves_empty_expires_after_a_week,
        decisions::a_decision_fails_if_a_retry_ran_after_the_journal_was_read,
        decisions::a_version_does_not_fit_the_next_journal_of_its_key,
        decisions::a_journal_cannot_be_decided_while_its_last_try_can_still_arrive,
        decisions::a_journal_cannot_be_decided_while_a_retry_is_running,
        decisions::a_journal_can_only_be_closed_without_a_step_in_doubt,
        limits::the_limit_does_not_apply_to_a_shared_scope,
        limits::the_limit_does_not_stop_the_writing_of_an_unknown_outcome,
    }

    [leased] => {
        setup::steps_fail_closed,
        setup::on_lost_run_does_nothing_beside_steps,
        setup::below_the_layer_the_first_step_replaces_the_whole_run,
        setup::below_the_layer_a_first_value_replaces_the_whole_run,
        write_ahead::no_call_begins_without_a_confirmed_write,
        write_ahead::a_second_try_also_needs_a_confirmed_write,
        write_ahead::no_call_begins_if_its_write_took_the_whole_call_timeout,
        write_ahead::the_handler_never_sees_a_result_that_was_not_stored,
        write_ahead::a_write_that_arrives_late_changes_nothing,
        ownership::a_former_owner_starts_no_step_after_a_decision,
        ownership::a_former_owner_cannot_close_the_journal,
        ownership::a_former_owner_cannot_store_an_unknown_outcome,
        ownership::the_record_of_a_run_without_steps_does_not_replace_a_journal,
        key_lifetime::a_crashed_charge_is_not_repeated_after_25_hours,
        closing::a_final_response_that_could_not_be_stored_is_stored_later,
        closing::no_success_is_sent_while_an_operator_can_still_cancel,
        whole_runs::a_lost_run_is_listed_without_a_retry,
        listing::gauges_show_open_journals_those_in_doubt_and_the_oldest_age,
        decisions::a_decision_whose_reply_was_lost_has_succeeded,
    }
}
