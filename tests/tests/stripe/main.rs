//! The example `stripe-shop`, as separate processes, against the emulator `localstripe`.

#![expect(
    clippy::indexing_slicing,
    clippy::unwrap_used,
    reason = "a test fails by panicking"
)]

mod ways_to_pay;
mod stripe_faults;
mod stripe_answers;
mod refunds;
mod operator_cancel;
mod access;
mod configuration;
mod page;
mod random_kills;
mod checkout;
mod books;
mod shop;
mod world;
