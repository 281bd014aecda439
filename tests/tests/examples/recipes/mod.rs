//! The recipes of the guide that move money, against providers that answer as real ones do.

mod mark_paid;
mod wire;
