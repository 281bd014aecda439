//! The tables of billing, in memory and on Tokio's clock. The id of a row is its position.
//! No customer clicks here: `invoices.rs` tests the clicks against the real tables.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use async_trait::async_trait;
use idempotent_runtime::BoxError;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    billing::{Collection, CollectionOutcome, Invoices},
    stripe::{Decline, PaymentMethod},
};

#[derive(Clone, Default)]
pub(super) struct InvoiceModel(Arc<Mutex<Tables>>);

#[derive(Default)]
struct Tables {
    invoices: Vec<Invoice>,
    collections: Vec<Row>,
    due: BTreeSet<(Instant, usize)>,
    /// The open collection of each invoice.
    open: BTreeMap<usize, usize>,
}

struct Invoice {
    card: &'static str,
    outcomes: Vec<CollectionOutcome>,
}

struct Row {
    invoice: usize,
    card: &'static str,
    intent: Option<String>,
    is_waiting: bool,
    decline: Option<Decline>,
}

impl InvoiceModel {
    pub(super) fn add(&self, card: &'static str) {
        let tables = &mut *self.0.lock();
        tables.due.insert((Instant::now(), tables.invoices.len()));
        let outcomes = Vec::new();
        tables.invoices.push(Invoice { card, outcomes });
    }

    pub(super) fn set_card(&self, invoice: usize, card: &'static str) {
        self.0.lock().invoices[invoice].card = card;
    }

    /// How the collections of this invoice have ended.
    pub(super) fn outcomes(&self, invoice: usize) -> Vec<CollectionOutcome> {
        self.0.lock().invoices[invoice].outcomes.clone()
    }

    /// True if no collection is open, and none is due until this time.
    pub(super) fn is_idle_until(&self, time: Instant) -> bool {
        let tables = self.0.lock();
        tables.open.is_empty() && tables.due.first().is_none_or(|(due, _)| *due > time)
    }

    pub(super) fn intents(&self) -> Vec<String> {
        let collections = &self.0.lock().collections;
        collections
            .iter()
            .filter_map(|it| it.intent.clone())
            .collect()
    }
}

impl Tables {
    fn input(&self, id: usize) -> Collection {
        let collection = &self.collections[id];
        let earlier = &self.invoices[collection.invoice].outcomes;
        let count = |outcome| earlier.iter().filter(|&&own| own == outcome).count();
        Collection {
            id: id.try_into().unwrap(),
            invoice: collection.invoice.try_into().unwrap(),
            cents: 500,
            card: PaymentMethod::SavedCard {
                id: collection.card.to_owned(),
                stripe_customer: "cus_1".to_owned(),
            },
            is_click: false,
            earlier_declines: count(CollectionOutcome::Declined(Decline::Soft))
                .try_into()
                .unwrap(),
            earlier_failures: count(CollectionOutcome::Failed).try_into().unwrap(),
        }
    }

    fn open_collection(&mut self, id: i64) -> Result<&mut Row, BoxError> {
        let id = usize::try_from(id)?;
        let collection = self.collections.get_mut(id);
        let is_open = |collection: &&mut Row| self.open.get(&collection.invoice) == Some(&id);
        Ok(collection
            .filter(is_open)
            .ok_or("no such open collection")?)
    }
}

#[async_trait]
impl Invoices for InvoiceModel {
    async fn issue(&self) -> Result<(), BoxError> {
        Ok(())
    }

    async fn open_next_collection(&self, max_open: u32) -> Result<Option<Collection>, BoxError> {
        let tables = &mut *self.0.lock();
        let running = (tables.open.values()).filter(|&&id| !tables.collections[id].is_waiting);
        let has_room = running.count() < max_open.try_into()?;
        let mut due =
            (tables.due.iter()).take_while(|(time, _)| has_room && *time <= Instant::now());
        let Some(&(time, invoice)) = due.find(|(_, id)| !tables.open.contains_key(id)) else {
            return Ok(None);
        };
        let id = tables.collections.len();
        tables.due.remove(&(time, invoice));
        tables.open.insert(invoice, id);
        tables.collections.push(Row {
            invoice,
            card: tables.invoices[invoice].card,
            intent: None,
            is_waiting: false,
            decline: None,
        });
        Ok(Some(tables.input(id)))
    }

    async fn open_collections(&self) -> Result<Vec<Collection>, BoxError> {
        let tables = self.0.lock();
        Ok(tables.open.values().map(|&id| tables.input(id)).collect())
    }

    async fn link(
        &self,
        collection: i64,
        intent: Option<&str>,
    ) -> Result<Option<String>, BoxError> {
        let mut tables = self.0.lock();
        let linked = &mut tables.open_collection(collection)?.intent;
        *linked = linked.take().or_else(|| intent.map(str::to_owned));
        Ok(linked.clone())
    }

    async fn mark_waiting(&self, collection: i64) -> Result<(), BoxError> {
        self.0.lock().open_collection(collection)?.is_waiting = true;
        Ok(())
    }

    async fn store_decline(
        &self,
        collection: i64,
        decline: Option<Decline>,
    ) -> Result<Option<Decline>, BoxError> {
        let mut tables = self.0.lock();
        let stored = &mut tables.open_collection(collection)?.decline;
        *stored = stored.or(decline);
        Ok(*stored)
    }

    async fn plan_retry(&self, collection: i64, delay: Option<Duration>) -> Result<(), BoxError> {
        let mut tables = self.0.lock();
        let invoice = tables.open_collection(collection)?.invoice;
        tables
            .due
            .extend(delay.map(|delay| (Instant::now() + delay, invoice)));
        Ok(())
    }

    async fn close(&self, collection: i64, outcome: CollectionOutcome) -> Result<(), BoxError> {
        let mut tables = self.0.lock();
        let invoice = tables.open_collection(collection)?.invoice;
        tables.open.remove(&invoice);
        tables.invoices[invoice].outcomes.push(outcome);
        Ok(())
    }
}
