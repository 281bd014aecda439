//! The admin router, and the API for the failed events of an outbox.

#![expect(
    clippy::indexing_slicing,
    clippy::unwrap_used,
    reason = "a test fails by panicking"
)]

mod browser;
mod webdriver;
mod access;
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
    [memory, redis, postgres, sqlite] => {
        journals::a_retry_continues_with_the_decided_result,
        journals::of_two_operators_at_once_exactly_one_decides,
        journals::the_next_page_keeps_the_filter,
        workflows::a_decision_during_a_pause_takes_effect_after_the_resume,
        workflows::the_page_after_close_has_all_that_a_refund_needs,
        workflows::a_cancelled_payment_keeps_its_steps_after_its_end,
        waits::an_operator_ends_a_wait_only_after_a_pause,
        waits::a_started_workflow_is_found_by_its_id_before_and_after_its_end,
    }
}
