//! Encrypts each entry on its way to a store, and decrypts it on its way back.
//!
//! Every runtime has this layer, even without the feature `encryption`. Another replica may
//! encrypt, and its ciphertext must never be mistaken for a response.

use std::{any::Any, sync::Arc, time::Duration};

use async_trait::async_trait;

use super::{
    AgeRange, CallerId, Claim, Encryption, Entry, EntryVersion, Fingerprint, JournalEntry,
    JournalList, JournalStats, Journals, ListPosition, Put, Result, StorageKey, Store, StoreError,
    Swap, Token, journals_of, namespace_of,
};
use crate::telemetry::metrics;

const NO_KEY: &str = "the entry is encrypted, but this replica has no encryption key: keep the \
    entry, and pass the setting of the other replicas to `RuntimeBuilder::encryption` (feature \
    `encryption`)";
const WRONG_KEY: &str = "no encryption key of this replica can decrypt the entry: keep the entry, \
    and give this replica the encryption setting of the others. If all have dropped its key, add \
    it with `also_decrypt_with`. If no key is missing, the entry was changed, was written \
    for another storage key, or comes from a newer version of this library";
const PLAINTEXT: &str = "the entry is not encrypted, so it is either older than the encryption or \
    forged: check it against your own data before you add `accept_plaintext`, which accepts both";
const DROPPED: &str = "the request has finished, but the memory store had no room for its \
    encrypted record: raise `max_bytes`";

/// Wraps the store of the application, and so also all wrappers of the application.
///
/// It does not implement [`Store::inner`], so that no command can bypass it.
pub(crate) struct EncryptingStore {
    store: Arc<dyn Store>,
    encryption: Option<Encryption>,
}

impl EncryptingStore {
    pub(crate) fn new(store: Arc<dyn Store>, encryption: Option<Encryption>) -> Arc<Self> {
        Arc::new(Self { store, encryption })
    }

    /// The `SqlStore` below this store. Only a `TransactionStore` may use it.
    #[cfg(feature = "_sql")]
    pub(super) fn unencrypted_sql_store(&self) -> Option<&dyn Any> {
        self.store.journals()?.sql_store()
    }

    pub(super) fn encrypt(&self, key: &StorageKey, entry: Entry) -> Entry {
        match &self.encryption {
            Some(encryption) => encryption.encrypt(key, entry),
            None => entry,
        }
    }

    /// Fails for a record or a journal that this replica cannot trust. A claim is always readable.
    pub(super) fn decrypt(&self, key: &StorageKey, entry: Entry) -> Result<Entry> {
        if let Entry::Claim(mut claim) = entry {
            // With a forged fingerprint, a writer of the store could test a guess of the payload.
            if self.rejects_plaintext() {
                claim.fingerprint = Fingerprint::HIDDEN;
            }
            return Ok(Entry::Claim(claim));
        }
        let Some(encryption) = self.encryption_for(entry.fingerprint())? else {
            return Ok(entry);
        };
        // This is not counted, because the memory store has its own alert for it.
        if self.is_in_process()
            && matches!(&entry, Entry::Record { record, .. } if record.body().is_none())
        {
            return Err(StoreError::unreadable(DROPPED));
        }
        encryption
            .decrypt(key, &entry)
            .ok_or_else(|| reject(WRONG_KEY))
    }

    pub(super) fn decrypt_put(&self, key: &StorageKey, put: Put) -> Result<Put> {
        let Put::Rejected { stored } = put else {
            return Ok(put);
        };
        let stored = self.decrypt(key, stored)?;
        Ok(Put::Rejected { stored })
    }

    pub(super) fn decrypt_swap(&self, key: &StorageKey, swap: Swap) -> Result<Swap> {
        let Swap::Rejected { stored } = swap else {
            return Ok(swap);
        };
        let stored = stored.map(|entry| self.decrypt(key, entry)).transpose()?;
        Ok(Swap::Rejected { stored })
    }

    fn decrypt_listed(&self, key: &StorageKey, journal: &mut JournalEntry) -> Result<()> {
        if let Some(encryption) = self.encryption_for(&journal.fingerprint)? {
            *journal = encryption
                .decrypt_listed(key, journal)
                .ok_or_else(|| reject(WRONG_KEY))?;
        }
        Ok(())
    }

    /// The encryption keys for a record or a journal with this fingerprint. `None` if it is plaintext
    /// that this replica accepts.
    fn encryption_for(&self, stored: &Fingerprint) -> Result<Option<&Encryption>> {
        match &self.encryption {
            Some(encryption) if stored.is_hidden() => Ok(Some(encryption)),
            None if stored.is_hidden() => Err(reject(NO_KEY)),
            _ if self.rejects_plaintext() => Err(reject(PLAINTEXT)),
            _ => Ok(None),
        }
    }

    fn rejects_plaintext(&self) -> bool {
        self.encryption
            .as_ref()
            .is_some_and(|encryption| !encryption.accepts_plaintext())
    }
}

/// Counts an entry that cannot be used, and returns the error for it.
fn reject(reason: &'static str) -> StoreError {
    metrics::decryption_failed();
    StoreError::unreadable(reason)
}

#[async_trait]
impl Store for EncryptingStore {
    async fn get(&self, key: &StorageKey) -> Result<Option<Entry>> {
        let stored = self.store.get(key).await?;
        stored.map(|entry| self.decrypt(key, entry)).transpose()
    }

    async fn get_for_worker(&self, key: &StorageKey) -> Result<Option<Entry>> {
        let stored = self.store.get_for_worker(key).await?;
        stored.map(|entry| self.decrypt(key, entry)).transpose()
    }

    async fn put(&self, key: &StorageKey, entry: Entry, lifetime: Duration) -> Result<Put> {
        let entry = self.encrypt(key, entry);
        // Without the `*`, this would call `Store for Arc`, which boxes the future once more.
        let put = (*self.store).put(key, entry, lifetime).await?;
        self.decrypt_put(key, put)
    }

    async fn remove(&self, key: &StorageKey, token: Token) -> Result<Option<Entry>> {
        let stored = self.store.remove(key, token).await?;
        stored.map(|entry| self.decrypt(key, entry)).transpose()
    }

    async fn put_renewal(&self, key: &StorageKey, mut claim: Claim) -> Result<Put> {
        if let Some(encryption) = &self.encryption {
            claim = encryption.hide_fingerprint(claim);
        }
        let put = self.store.put_renewal(key, claim).await?;
        self.decrypt_put(key, put)
    }

    fn journals(&self) -> Option<&dyn Journals> {
        self.store.journals().and(Some(self))
    }

    async fn changed(&self, key: &StorageKey) {
        self.store.changed(key).await;
    }

    async fn probe(&self) -> Result<()> {
        self.store.probe().await
    }

    async fn purge(&self) -> Result<u64> {
        self.store.purge().await
    }

    fn is_in_process(&self) -> bool {
        self.store.is_in_process()
    }

    fn timeout(&self) -> Duration {
        self.store.timeout()
    }
}

#[async_trait]
impl Journals for EncryptingStore {
    async fn swap(
        &self,
        key: &StorageKey,
        expected: EntryVersion,
        new: Option<Entry>,
        lifetime: Duration,
    ) -> Result<Swap> {
        let journals = journals_of(&*self.store)?;
        let new = new.map(|entry| self.encrypt(key, entry));
        let swap = journals.swap(key, expected, new, lifetime).await?;
        self.decrypt_swap(key, swap)
    }

    async fn list(
        &self,
        list: JournalList,
        after: ListPosition,
        limit: usize,
    ) -> Result<Vec<(StorageKey, JournalEntry)>> {
        let mut page = journals_of(&*self.store)?.list(list, after, limit).await?;
        for (key, journal) in &mut page {
            // A shorter page would end the list, and hide all later journals. So this journal stays.
            // Without its content it is unreadable, and the reader of the list skips it.
            if let Err(error) = self.decrypt_listed(key, journal) {
                tracing::warn!(%key, %error, "a listed journal cannot be decrypted");
                journal.content.clear();
            }
        }
        Ok(page)
    }

    async fn list_due(
        &self,
        workflow: &str,
        ages: AgeRange,
        after: ListPosition,
        limit: usize,
    ) -> Result<Vec<ListPosition>> {
        let journals = journals_of(&*self.store)?;
        journals.list_due(workflow, ages, after, limit).await
    }

    async fn count_open(&self, caller: CallerId) -> Result<usize> {
        journals_of(&*self.store)?.count_open(caller).await
    }

    async fn stats(&self) -> Result<JournalStats> {
        journals_of(&*self.store)?.stats().await
    }

    async fn stats_for_gauges(&self) -> Result<JournalStats> {
        journals_of(&*self.store)?.stats_for_gauges().await
    }

    fn namespace(&self) -> &str {
        namespace_of(&*self.store)
    }

    /// Writes to the `SqlStore` would be plaintext. Transactions use a `TransactionStore` instead.
    fn sql_store(&self) -> Option<&dyn Any> {
        None
    }
}
