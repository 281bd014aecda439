//! What a service promises, whatever its store is. Each promise is written once, and checked on
//! every store.

#![expect(
    clippy::cast_precision_loss,
    clippy::disallowed_methods,
    clippy::expect_used,
    clippy::float_cmp,
    clippy::indexing_slicing,
    clippy::unwrap_used,
    reason = "a test fails by panicking, and its tasks end with it"
)]

mod each_store;
mod duplicates;
mod failures;
mod leases;
mod once;
mod steps;
mod unknown_outcome;
mod contract;
mod memory;
mod cache_and_lock;
mod cache_outage;
mod faulty_cache;
mod locks;
mod tokens;

/// Makes a test of each promise for each store. Its name is `promise::store`.
macro_rules! stores {
    ($($stores:tt => { $($file:ident::$promise:ident,)+ })+) => {
        $( $( stores!(@ $stores $file $promise); )+ )+
    };
    (@ [$($store:ident),+] $file:ident $promise:ident) => {
        mod $promise {
            $(
                #[test]
                fn $store() {
                    crate::each_store::$store(crate::$file::$promise);
                }
            )+
        }
    };
}

stores! {
    [memory, leased, cache_and_lock, redis, postgres, sqlite] => {
        duplicates::a_retry_gets_the_first_response,
        duplicates::duplicates_on_two_replicas_run_once,
        duplicates::a_waiting_duplicate_gets_the_response_at_once,
        duplicates::a_duplicate_is_refused_when_its_waiting_time_is_over,
        duplicates::a_duplicate_at_the_end_of_a_run_does_not_run,
        duplicates::requests_with_other_keys_do_not_wait,
        duplicates::another_body_is_refused,
        duplicates::another_body_is_refused_while_the_first_request_is_running,
        failures::a_failure_frees_the_key,
        failures::a_panic_frees_the_key,
        failures::after_a_failure_one_waiting_duplicate_runs,
        failures::the_handler_finishes_when_its_client_leaves,
        leases::a_handler_may_run_longer_than_its_lease,
        once::work_runs_once_on_three_replicas,
        once::an_event_takes_effect_once_on_three_replicas,
        once::work_that_has_failed_can_run_again,
        once::work_without_a_readable_result_does_not_run_again,
        once::work_finishes_when_its_caller_leaves,
        once::a_limited_wait_ends,
        unknown_outcome::an_unknown_outcome_is_refused_until_it_is_resolved,
        unknown_outcome::a_request_that_had_no_effect_can_run_again,
        steps::a_retry_goes_on_after_the_last_step_that_succeeded,
        steps::a_step_with_an_unknown_outcome_is_not_repeated,
        steps::a_step_that_was_dropped_has_an_unknown_outcome,
        steps::somebody_decides_a_step_with_an_unknown_outcome,
        steps::steps_in_another_function_refuse_another_request,
        steps::a_handler_may_repeat_a_failed_step,
        steps::a_wrong_result_of_a_step_can_be_corrected,
        steps::the_key_of_a_step_stays_if_the_store_loses_its_data,
        steps::the_error_of_a_step_is_never_stored,
        steps::a_step_needs_a_name_of_its_own,
        steps::without_a_key_each_request_runs_its_steps,
    }

    // The store in memory is left out: its commands cannot fail, and its replicas cannot die
    // without it.
    [leased, cache_and_lock, redis, postgres, sqlite] => {
        failures::a_lost_answer_to_a_claim_costs_nothing,
        failures::a_response_that_could_not_be_stored_is_stored_later,
        leases::a_dead_replica_frees_its_key_after_the_lease,
        leases::a_late_failure_does_not_free_the_key_of_another_run,
        unknown_outcome::the_outcome_of_a_dead_replica_can_be_resolved,
    }
}
