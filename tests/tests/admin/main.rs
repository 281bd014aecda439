//! The admin router, and the API for the failed events of an outbox.

#![expect(
    clippy::indexing_slicing,
    clippy::unwrap_used,
    reason = "a test fails by panicking"
)]

mod browser;
mod browser_notices;
mod browser_history;
mod access;
mod lookup;
mod lookup_by_path;
mod lookup_by_reference;
mod transactions;
mod statements;
mod trouble;
mod evidence;
mod forms;
mod result_shapes;
mod navigation;
mod pauses;
mod colleagues;
mod previous_version;
mod journals;
mod workflows;
mod waits;
mod outbox;
mod scripted_relay;
mod site;
mod payment;

use idempotent_tests::{each_store, stores};

use self::scripted_relay::ScriptedRelay as Fixture;

stores! {
    [memory, redis, postgres, sqlite] encrypted [memory, redis, postgres, sqlite] => {
        lookup::a_call_is_found_by_any_name_even_with_scope_headers,
        lookup::the_method_and_the_spacing_of_a_route_are_corrected,
        lookup::text_that_cannot_be_a_route_is_rejected,
        lookup::a_similar_caller_or_key_is_only_a_suggestion,
        lookup::a_similar_workflow_id_or_job_is_only_a_suggestion,
        lookup::a_miss_shows_what_was_searched_and_every_reason,
        lookup::the_page_of_a_plain_request_shows_its_caller_and_route,
        lookup_by_path::a_path_or_url_suggests_the_request_of_its_route,
        lookup_by_reference::a_reference_finds_its_open_workflow,
        lookup_by_reference::a_similar_or_misplaced_reference_is_only_a_suggestion,
        lookup_by_reference::the_reference_of_a_finished_workflow_gets_advice,
        colleagues::a_stale_resume_does_not_end_a_later_pause,
        colleagues::attempts_do_not_make_an_action_fail,
        colleagues::the_api_applies_an_action_only_to_the_stated_version,
        pauses::a_second_pause_applies_and_reports_the_first,
        pauses::a_later_pause_does_not_look_like_ones_own,
        pauses::the_api_ends_a_pause_only_with_its_version,
        forms::a_correction_names_its_step_and_comes_after_the_failing_one,
        trouble::a_close_by_an_operator_is_shown_as_one,
        trouble::a_failing_workflow_is_marked_with_its_step,
        previous_version::operators_store_nothing_that_version_0_1_rejects,
        statements::the_overview_links_to_the_journals_that_it_counts,
        statements::a_running_request_is_not_explained_with_another_store,
        journals::a_retry_continues_with_the_decided_result,
        journals::of_two_operators_at_once_exactly_one_decides,
        journals::the_next_page_keeps_the_filter,
        workflows::a_decision_during_a_pause_takes_effect_after_the_resume,
        workflows::the_page_after_close_has_all_that_a_refund_needs,
        workflows::a_cancelled_payment_keeps_its_steps_after_its_end,
        waits::an_operator_ends_a_wait_only_after_a_pause,
        waits::a_started_workflow_is_found_by_its_id_before_and_after_its_end,
    }

    // These need a paused clock, or send no commands that the tests above do not send.
    [leased] encrypted [leased] => {
        lookup_by_path::a_path_suggests_nothing_of_another_caller_key_or_route,
        lookup_by_path::a_search_has_a_limited_number_of_reads,
        lookup_by_reference::workflows_with_the_same_reference_are_all_offered,
        colleagues::a_stale_cancel_changes_nothing,
        colleagues::a_pause_during_a_resume_is_not_lost,
        colleagues::a_form_without_a_version_ends_no_pause,
        pauses::a_decision_or_a_cancel_does_not_change_whose_pause_it_is,
        forms::each_decision_names_its_step,
        forms::the_form_of_a_wait_has_the_examples_of_a_wait,
        forms::a_form_still_says_what_it_changes_during_an_outage,
        forms::text_without_quotes_gets_advice,
        evidence::a_lookup_rejects_a_field_that_it_would_not_use,
        evidence::the_counts_and_lists_say_that_they_omit_unknown_outcomes,
        evidence::a_search_that_was_cut_short_says_so_in_its_banner,
        evidence::a_close_after_a_refused_cancel_leaves_the_payment_open,
        evidence::a_typed_result_does_not_prove_that_nothing_was_paid,
        evidence::a_closed_unknown_outcome_shows_its_own_retention,
        evidence::the_page_after_no_effect_does_not_doubt_the_decision,
        evidence::the_reload_button_keeps_the_caller_and_the_route,
        evidence::each_page_says_when_it_was_read,
        trouble::a_success_with_a_skipped_step_is_not_green,
        trouble::a_wait_is_marked_only_while_its_check_fails,
        trouble::a_cancel_with_a_call_in_doubt_asks_for_a_decision,
        trouble::a_typed_result_is_explained_and_not_confirmed,
        trouble::a_correction_removes_the_error,
        navigation::a_suggestion_opens_with_its_caller_and_route,
        navigation::each_request_has_its_own_title_and_only_whole_ids,
        navigation::only_the_response_to_a_form_is_marked_as_one,
        journals::only_allowed_decisions_are_offered_and_a_stored_body_is_never_shown,
        journals::a_request_with_an_unknown_outcome_can_be_closed_but_not_steered,
        journals::json_stays_text_from_a_decision_to_the_journal_and_back,
        journals::an_invalid_form_changes_nothing_and_keeps_its_input,
        journals::stale_input_is_shown_but_never_moved_to_the_new_version,
        journals::a_form_survives_an_outage_of_the_store,
        journals::a_request_is_found_by_id_by_key_or_by_job,
        workflows::the_worker_finishes_a_payment_after_its_decision,
        workflows::the_steps_of_a_finished_payment_are_shown_after_six_days,
        workflows::without_a_worker_the_state_follows_the_time,
        workflows::a_parked_workflow_says_why_and_what_helps,
        workflows::a_cancelled_call_in_doubt_is_parked_until_it_is_decided,
        workflows::a_result_of_the_wrong_type_fails_visibly_and_can_be_corrected,
        workflows::lists_omit_errors_and_results_and_nothing_shows_the_input,
        workflows::a_workflow_without_steps_is_shown_and_can_be_closed,
        workflows::a_rejected_action_changes_nothing_and_keeps_its_reason,
        workflows::each_audit_line_has_the_reference,
        workflows::a_parked_workflow_that_is_paused_counts_only_as_paused,
        statements::an_address_cannot_claim_a_change,
        statements::a_notice_never_contradicts_the_state,
        statements::a_cancel_that_skipped_nothing_says_so,
        statements::only_a_success_is_green_and_no_record_is_kept_forever,
        statements::the_overview_counts_overdue_workflows,
        statements::a_form_says_when_it_needs_a_pause,
        statements::only_a_call_that_is_sent_again_restarts_the_delay,
        statements::a_closed_wait_is_not_pending,
        statements::filters_ignore_stray_spaces_but_label_another_caller,
        statements::a_wrong_address_or_form_gets_a_page_that_names_the_field,
        statements::the_page_and_the_program_know_the_configured_retention,
        waits::the_pages_say_what_a_workflow_waits_for_since_when_and_its_next_check,
        waits::the_page_says_what_cancel_does_to_a_wait,
        waits::a_payment_that_cannot_be_cancelled_is_stuck_and_its_page_shows_the_reason,
        waits::a_healthy_wait_is_old_but_not_stuck,
        waits::the_list_counts_all_journals_of_a_workflow_on_request,
        waits::the_id_of_start_is_escaped,
        waits::a_call_that_is_safe_to_repeat_has_no_retry_deadline,
    }

    [] encrypted [leased] => {
        journals::a_page_shows_a_journal_that_the_store_has_as_ciphertext,
    }
}
