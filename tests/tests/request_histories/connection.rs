//! The connection of one replica to the store. It has the faults of its process, and notes what the
//! store has done.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use idempotent_runtime::store::{Entry, Put, Result, StorageKey, Store, StoreError, Token};
use tokio::time::{Instant, sleep};

use crate::{
    process::{Fault, Process},
    world::{LEASE, REQUEST_HEADER, World},
};

tokio::task_local! {
    /// The number of the request that this task serves.
    pub(crate) static REQUEST: usize;
}

#[derive(Clone)]
pub(crate) struct Connection {
    pub(crate) world: Arc<World>,
    pub(crate) process: Arc<Process>,
}

impl Connection {
    fn log(&self, line: &str) {
        let number = self.process.number;
        self.world
            .log
            .write(format_args!("replica {number}: {line}"));
    }

    /// Fails if the store cannot be reached, or rejects every command.
    fn connect(&self) -> Result<()> {
        match self.process.fault() {
            Some(Fault::Refused) => Err(StoreError::unavailable("connection refused")),
            Some(Fault::Busy) => Err(StoreError::busy("too many connections")),
            _ => Ok(()),
        }
    }

    /// Carries a command or a reply.
    async fn transfer(&self, what: &str) -> Result<()> {
        let Self { world, process } = self;
        sleep(Duration::from_millis(1)).await;
        match process.fault() {
            Some(Fault::Slow) => sleep(world.time_up_to(&[10, 150, 700])).await,
            Some(Fault::Silent) => process.until_fault_ends().await,
            Some(Fault::Lossy) if world.percent(40) => {
                self.log(&format!("the {what} is lost"));
                return Err(StoreError::unavailable("the connection was closed"));
            }
            _ => {}
        }
        Ok(())
    }

    async fn send<T: Send + 'static>(
        &self,
        command: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        let round_trip = async {
            self.connect()?;
            let this = self.clone();
            // The command is on its way, so it also arrives if its sender gives up or dies.
            let executed = tokio::spawn(async move {
                this.transfer("command").await?;
                command.await
            });
            let reply = executed.await.unwrap()?;
            self.transfer("reply").await?;
            Ok(reply)
        };
        self.process.run(round_trip).await
    }

    /// The number of the request that has written `entry`. If that request has failed open, its token
    /// may be unknown.
    fn writer_of(&self, entry: &Entry) -> Option<usize> {
        if let Entry::Record { record, .. } = self.world.form.read(entry.clone())
            && let Some(response) = record.response()
        {
            let (_, number) = response
                .headers
                .iter()
                .find(|(name, _)| name == REQUEST_HEADER)?;
            return number.to_str().ok()?.parse().ok();
        }
        let requests = &self.world.facts.lock().requests;
        requests
            .iter()
            .position(|request| request.token == Some(entry.token()))
    }

    async fn execute_put(self, key: StorageKey, entry: Entry, lifetime: Duration) -> Result<Put> {
        let writer = self.writer_of(&entry);
        let is_claim = matches!(entry, Entry::Claim(_));
        // The claim of a health check belongs to no request.
        if is_claim && writer.is_some() && lifetime != LEASE {
            self.world.log.report("a claim does not last for one lease");
        }
        let put = self.world.store.put(&key, entry, lifetime).await?;
        let is_written = matches!(put, Put::Written { .. });
        let kind = if is_claim { "claim" } else { "record" };
        self.log(&format!(
            "{kind} of request {writer:?}, written: {is_written}"
        ));
        if let Some(writer) = writer {
            let request = &mut self.world.facts.lock().requests[writer];
            if is_claim && is_written {
                request.claimed_at.push(Instant::now());
            } else if !is_claim && request.recorded_at.is_none() {
                request.recorded_at = Some(Instant::now());
                request.is_overtaken = !is_written;
            }
        }
        Ok(put)
    }

    /// From now on, no duplicate that waits on this replica may fail open.
    fn note_other_claim(&self, finder: usize) {
        self.log("finds the claim of another request");
        let requests = &mut self.world.facts.lock().requests;
        let operation = requests[finder].operation;
        for request in requests {
            request.saw_other_claim |=
                request.operation == operation && request.process.number == self.process.number;
        }
    }
}

#[async_trait]
impl Store for Connection {
    async fn get(&self, key: &StorageKey) -> Result<Option<Entry>> {
        let (store, key) = (self.world.store.clone(), *key);
        self.send(async move { store.get(&key).await }).await
    }

    async fn put(&self, key: &StorageKey, entry: Entry, lifetime: Duration) -> Result<Put> {
        let sender = REQUEST.try_get().ok();
        if let Some(sender) = sender {
            self.world.facts.lock().requests[sender].token = Some(entry.token());
        }
        let put = self
            .send(self.clone().execute_put(*key, entry.clone(), lifetime))
            .await?;
        if let Some(sender) = sender
            && let Put::Rejected { stored } = &put
            && let (Entry::Claim(own), Entry::Claim(other)) = (&entry, stored)
            && own.fingerprint == other.fingerprint
        {
            self.note_other_claim(sender);
        }
        Ok(put)
    }

    async fn remove(&self, key: &StorageKey, token: Token) -> Result<Option<Entry>> {
        let (this, key) = (self.clone(), *key);
        self.send(async move {
            this.log("release");
            this.world.store.remove(&key, token).await
        })
        .await
    }

    async fn probe(&self) -> Result<()> {
        let probe = async {
            while self.process.fault() == Some(Fault::Silent) {
                self.process.until_fault_ends().await;
            }
            self.connect()
        };
        self.process.run(probe).await
    }
}
