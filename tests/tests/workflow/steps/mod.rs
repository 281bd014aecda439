//! Workflows that retries continue: their steps, their journals, and the operator API.

mod scripts;
mod database;
mod typical_workflow;
mod setup;
mod input;
mod retries;
mod retry_wait;
mod step_inputs;
mod write_ahead;
mod results;
mod ownership;
mod fallbacks;
mod call_safety;
mod skipping;
mod provider_keys;
mod store_clock;
mod closing;
mod unknown_outcomes;
mod listing;
mod decisions;
mod limits;
mod large;
mod client;
mod transactions;
mod after_commit;
mod crash_testing;
mod crash_testing_waits;

use idempotent_tests::stores;

stores! {
    // The core also runs on Sentinel and Cluster.
    [memory, leased, redis, sentinel, cluster, postgres, sqlite] encrypted [leased] => {
        retries::a_retry_continues_after_the_last_stored_result,
        listing::journals_are_listed_oldest_first_in_filtered_pages,
        limits::the_limit_stops_only_new_journals_of_the_same_caller,
    }

    [memory, leased, redis, postgres, sqlite] encrypted [leased] => {
        input::the_input_and_the_fingerprint_stay_even_without_steps,
        input::a_retry_does_not_run_the_handler,
        results::a_large_number_keeps_its_digits_in_the_journal_and_in_a_decision,
        retries::concurrent_retries_continue_a_journal_once,
        retries::a_different_payload_never_takes_over_a_journal,
        retries::a_value_stays_if_the_first_call_had_no_effect,
        step_inputs::a_result_does_not_go_to_another_item,
        ownership::a_call_may_take_longer_than_the_lease,
        call_safety::a_call_to_a_service_without_keys_is_never_repeated,
        skipping::a_skip_is_stored,
        provider_keys::a_forgotten_request_runs_again_with_new_keys,
        closing::an_error_before_the_first_stored_step_frees_the_key,
        closing::a_closed_journal_keeps_its_label_and_its_steps,
        unknown_outcomes::an_unknown_outcome_is_decided_by_the_id_in_the_log,
        unknown_outcomes::a_timeout_below_the_layer_is_decided_by_its_id,
        listing::a_journal_shows_its_label_steps_times_and_provider_keys,
        decisions::after_the_decision_no_effect_the_same_payload_runs_with_a_new_key,
        decisions::of_two_opposite_decisions_exactly_one_counts,
        decisions::no_retry_ships_after_an_operator_has_closed_the_journal,
        limits::the_limit_counts_running_workflows_and_stops_no_plain_request,
        limits::the_limit_of_bytes_stops_the_next_step_and_never_a_result,
        limits::huge_subjects_references_and_errors_do_not_break_the_list,
    }

    // The memory store is left out where commands must fail, or a replica must die.
    [leased, redis, sentinel, cluster, postgres, sqlite] encrypted [leased] => {
        decisions::a_crashed_payment_is_listed_and_decided_without_a_retry,
    }

    [leased, redis, postgres, sqlite] encrypted [leased] => {
        write_ahead::a_write_whose_reply_was_lost_has_succeeded,
        ownership::a_former_owner_cannot_store_its_result,
    }

    // These need a paused clock, or send no commands that the tests above do not send.
    [memory, leased] encrypted [leased] => {
        setup::a_workflow_works_with_a_key_from_an_argument,
        setup::a_workflow_needs_a_key,
        setup::a_workflow_must_be_registered,
        setup::another_type_with_the_same_name_does_not_count_as_registered,
        setup::a_token_cannot_be_the_caller_of_a_workflow,
        setup::a_workflow_does_not_run_below_the_layer,
        setup::a_safe_method_needs_a_key_from_an_argument,
        input::a_journal_without_steps_does_not_expire,
        input::the_name_in_the_journal_decides_what_continues,
        input::a_replica_that_does_not_know_the_name_writes_nothing,
        input::the_first_run_gets_its_input_as_read_back,
        input::an_input_that_does_not_survive_json_has_no_effect,
        input::an_input_may_use_a_quarter_of_the_journal,
        input::an_input_is_read_by_a_type_with_further_optional_fields,
        input::an_unknown_field_at_any_depth_makes_an_input_unreadable,
        input::the_error_of_an_unreadable_input_has_only_kind_and_position,
        retries::a_payment_in_doubt_cannot_change_its_method_or_its_field_order,
        retries::an_open_journal_does_not_expire,
        retries::a_retry_with_a_different_input_runs_no_step,
        retries::a_retry_with_steps_in_a_different_order_runs_no_step,
        retries::the_order_of_object_keys_in_an_input_does_not_matter,
        retries::a_number_in_an_input_counts_by_its_exact_value,
        retries::a_journal_continues_with_steps_that_it_does_not_have_yet,
        retries::a_retry_ships_the_cart_that_was_charged,
        retries::a_retry_cannot_use_the_price_of_another_item,
        retries::a_value_after_an_effect_is_stored_at_once,
        retries::a_value_is_never_in_doubt,
        step_inputs::a_read_does_not_continue_with_a_changed_row,
        step_inputs::a_wait_without_a_result_does_not_check_another_item,
        step_inputs::no_step_runs_with_an_input_that_is_not_json,
        write_ahead::a_call_is_not_polled_after_its_timeout,
        write_ahead::a_call_that_hangs_times_out_and_stays_in_doubt,
        results::the_first_run_gets_a_result_as_read_back,
        results::an_unreadable_result_stays_stored_until_it_is_corrected,
        results::a_result_that_is_nan_fails_in_the_first_run,
        results::a_result_that_cannot_be_written_leaves_its_step_in_doubt,
        results::null_is_a_result,
        results::a_result_that_json_would_change_stops_its_workflow,
        large::an_oversized_input_is_rejected_only_before_the_first_effect,
        closing::an_error_of_the_handler_cannot_pose_as_a_replay,
        results::the_first_run_of_once_gets_its_result_as_read_back,
        results::a_monthly_job_keeps_its_result_for_its_whole_retention,
        ownership::steps_finish_when_their_client_disconnects,
        ownership::a_version_without_the_workflow_leaves_its_journal_alone,
        fallbacks::a_retry_stays_with_the_fallback_provider,
        fallbacks::no_fallback_follows_a_try_in_doubt,
        fallbacks::a_fallback_is_only_for_the_errors_of_its_own_condition,
        fallbacks::a_retry_does_not_ship_on_a_refunded_charge,
        fallbacks::conditions_may_come_in_any_order_and_the_first_match_applies,
        fallbacks::no_other_step_starts_after_an_error,
        fallbacks::no_other_step_starts_after_a_step_was_dropped,
        fallbacks::no_response_is_final_after_a_step_was_dropped,
        fallbacks::a_workflow_may_repeat_a_failed_step,
        call_safety::the_key_lifetime_counts_from_the_first_try_less_the_margin,
        call_safety::a_step_that_is_in_doubt_from_day_six_never_runs_twice,
        call_safety::a_call_that_panics_runs_again_with_the_same_key,
        call_safety::the_key_lifetime_can_end_while_a_retry_is_running,
        call_safety::a_long_key_lifetime_allows_a_retry_in_another_week,
        call_safety::a_refused_connection_does_not_remove_an_earlier_doubt,
        call_safety::a_server_error_starts_the_key_lifetime,
        call_safety::a_call_without_keys_runs_again_if_it_had_no_effect,
        call_safety::a_new_version_cannot_extend_the_key_lifetime_of_a_call_in_doubt,
        call_safety::a_new_version_can_say_that_a_call_in_doubt_has_no_keys,
        skipping::the_limit_counts_from_the_opening_of_the_journal,
        skipping::a_version_without_skip_after_does_not_run_a_skipped_call,
        skipping::a_stored_result_is_returned_after_the_limit,
        skipping::a_result_of_null_is_no_skip,
        skipping::a_call_in_doubt_is_never_skipped,
        skipping::a_late_charge_is_refunded_by_the_limit_of_the_next_call,
        skipping::the_limit_applies_again_after_the_decision_no_effect,
        skipping::the_limit_is_no_timeout,
        skipping::a_fallback_result_is_no_skip,
        provider_keys::steps_with_the_same_name_get_different_keys,
        provider_keys::each_caller_and_idempotency_key_gets_its_own_provider_keys,
        provider_keys::the_empty_journal_of_a_forgotten_request_expires_after_a_week,
        provider_keys::an_attempt_without_an_effect_does_not_bring_the_old_keys_back,
        closing::a_closed_journal_is_replayed_for_a_week_and_then_gets_new_keys,
        closing::a_declined_card_closes_the_journal,
        closing::any_status_closes_the_journal_whatever_the_verdict_of_the_runtime,
        closing::a_response_without_any_step_is_final,
        closing::no_response_is_sent_or_stored_after_a_swallowed_error,
        closing::no_response_is_sent_or_stored_before_all_recorded_steps_are_met,
        closing::an_error_or_a_panic_between_two_steps_keeps_the_journal_open,
        closing::a_problem_has_the_reference_and_not_the_error,
        closing::the_error_of_the_handler_is_never_stored,
        unknown_outcomes::an_unknown_outcome_lasts_a_week_whatever_the_retention,
        listing::filters_search_past_the_first_page_of_the_store,
        listing::invalid_page_sizes_cursors_and_versions_are_rejected,
        listing::find_and_forget_work_by_id,
        listing::errors_and_decisions_are_logged_with_the_id,
        decisions::the_decision_no_effect_keeps_earlier_steps_and_their_keys,
        decisions::a_decision_fails_if_a_retry_ran_after_the_journal_was_read,
        decisions::a_version_does_not_fit_the_next_journal_of_its_key,
        decisions::a_journal_cannot_be_decided_while_its_last_try_can_still_arrive,
        decisions::a_journal_cannot_be_decided_while_a_retry_is_running,
        decisions::a_journal_can_only_be_closed_without_a_step_in_doubt,
        limits::the_limit_does_not_apply_to_a_shared_scope,
        limits::a_long_loop_is_parked_until_the_limit_of_steps_is_raised,
        limits::a_journal_that_is_full_before_its_first_effect_frees_the_key,
        limits::a_lower_limit_does_not_stop_the_steps_that_are_recorded,
    }

    [leased] encrypted [leased] => {
        setup::a_workflow_fails_closed,
        write_ahead::no_call_begins_without_a_confirmed_write,
        write_ahead::a_second_try_also_needs_a_confirmed_write,
        write_ahead::no_call_begins_if_its_write_took_the_whole_call_timeout,
        write_ahead::the_lease_is_renewed_while_the_first_write_is_not_confirmed,
        write_ahead::the_workflow_never_sees_a_result_that_was_not_stored,
        write_ahead::a_write_that_arrives_late_changes_nothing,
        ownership::a_former_owner_starts_no_step_after_a_decision,
        ownership::a_former_owner_cannot_close_the_journal,
        ownership::a_former_owner_cannot_store_an_unknown_outcome,
        ownership::the_handler_of_a_former_owner_cannot_reject_an_open_journal,
        ownership::the_record_of_a_run_without_steps_does_not_replace_a_journal,
        ownership::a_former_owner_cannot_store_its_error,
        call_safety::a_crashed_charge_is_not_repeated_after_25_hours,
        call_safety::a_crashed_call_without_keys_waits_for_a_decision,
        closing::a_final_response_that_could_not_be_stored_is_stored_later,
        closing::no_success_is_sent_while_an_operator_can_still_close_the_journal,
        listing::gauges_show_open_journals_those_in_doubt_and_the_oldest_age,
        decisions::a_decision_whose_reply_was_lost_has_succeeded,
    }
}
