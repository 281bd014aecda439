//! The numbers that the program prints at the end.

use std::{fmt, time::Duration};

use crate::clients::Bought;

pub(crate) struct Tally {
    pub(crate) bought: Bought,
    pub(crate) orders: i64,
    pub(crate) events: i64,
    pub(crate) deliveries: u64,
    pub(crate) invoices: i64,
    pub(crate) invoiced: i64,
    pub(crate) took: Duration,
}

impl Tally {
    /// True if each order exists once and has one invoice.
    pub(crate) fn is_right(&self) -> bool {
        let Self {
            bought,
            orders,
            events,
            invoices,
            invoiced,
            ..
        } = self;
        i64::try_from(bought.sent) == Ok(*orders)
            && [bought.orders, *events, *invoices, *invoiced]
                .iter()
                .all(|count| count == orders)
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Bought {
            sent,
            attempts,
            replayed,
            ..
        } = self.bought;
        writeln!(f, "orders sent       {sent:>8}")?;
        writeln!(
            f,
            "attempts          {attempts:>8}  {replayed} answered by a replay"
        )?;
        writeln!(f, "orders created    {:>8}", self.orders)?;
        writeln!(f, "events written    {:>8}", self.events)?;
        writeln!(f, "events delivered  {:>8}", self.deliveries)?;
        writeln!(
            f,
            "invoices booked   {:>8}  for {} orders",
            self.invoices, self.invoiced
        )?;
        let verdict = if self.is_right() {
            "Nothing was lost, and nothing happened twice"
        } else {
            "WRONG: all numbers except attempts and deliveries must be the same"
        };
        write!(f, "{verdict} ({:.1} s).", self.took.as_secs_f64())
    }
}
