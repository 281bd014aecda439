//! The contract suite finds mistakes in the compare-and-set and the journals of a store.

use std::{any::Any, collections::BTreeMap, panic::AssertUnwindSafe, time::Duration};

use async_trait::async_trait;
use futures_util::FutureExt;
use idempotent_runtime::{
    store::{
        Entry, Put, Result, StorageKey, Store, Token,
        unstable::{
            AgeRange, CallerId, EntryVersion, JournalEntry, JournalList, JournalState,
            JournalStats, Journals, ListPosition, Schedule, Swap,
        },
    },
    testing::{self, LeasedStore},
};
use idempotent_tests::store::{journal, key};
use parking_lot::Mutex;
use tokio::task;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Flaw {
    Nothing,
    SwapIgnoresKind,
    SwapIgnoresToken,
    SwapWritesFreeKey,
    SwapDoesNotDelete,
    SwapIgnoresLifetime,
    SwapReadsBeforeItWrites,
    SwapReturnsNoTime,
    RecordReplacesJournal,
    JournalReplacesClaim,
    RemoveDeletesJournal,
    OpenJournalExpires,
    EmptyJournalStays,
    ContentIsText,
    OpeningTimeIsReset,
    ReadTimeIsStale,
    ListIsReversed,
    ListSkipsEqualTimes,
    ListIgnoresLimit,
    ListOmitsJournalsInDoubt,
    ListOmitsCrashing,
    ListIsNotFiltered,
    ListIsFilteredAfterLimit,
    CountIgnoresCaller,
    CountIgnoresState,
    CountOmitsParked,
    CountOmitsWaiting,
    StuckAgeIsOldestAge,
    StuckAgeIsZero,
    StuckTimeIsReset,
    ScheduleIsLost,
    DueTimeIsRounded,
    DueIgnoresName,
    DueMatchesPrefix,
    DueIgnoresCase,
    DueIgnoresClock,
    DueHasParked,
    DueHasWriteTimes,
    DueIsReversed,
    DueIgnoresCursor,
    DueSkipsEqualTimes,
    DueIgnoresLimit,
    DueIgnoresRenewal,
    DueKeepsClosed,
    DueKeepsDeleted,
}

/// A part of the message for each mistake.
const FOUND: [(Flaw, &str); 44] = [
    (
        Flaw::SwapIgnoresKind,
        "swap of the first request's claim for nothing while the first request's record",
    ),
    (
        Flaw::SwapIgnoresToken,
        "swap of the retry's journal for nothing while the first request's journal",
    ),
    (
        Flaw::SwapWritesFreeKey,
        "while nothing is stored: `Written`",
    ),
    (
        Flaw::SwapDoesNotDelete,
        "stored after a swap of the first request's record for nothing",
    ),
    (
        Flaw::SwapIgnoresLifetime,
        "an open journal is swapped for a record. Later",
    ),
    (Flaw::SwapReadsBeforeItWrites, "swaps at once: 20 were"),
    (Flaw::SwapReturnsNoTime, "and return this time"),
    (
        Flaw::RecordReplacesJournal,
        "put of the retry's record while the first request's journal",
    ),
    (
        Flaw::JournalReplacesClaim,
        "put of the retry's journal while the first request's claim",
    ),
    (
        Flaw::RemoveDeletesJournal,
        "remove by the first request while the first request's journal",
    ),
    (
        Flaw::OpenJournalExpires,
        "a claim is swapped for an open journal. Later",
    ),
    (Flaw::EmptyJournalStays, "for an empty journal. Later"),
    (Flaw::ContentIsText, "content with all bytes came back"),
    (Flaw::OpeningTimeIsReset, "an opening time came back"),
    (Flaw::ReadTimeIsStale, "`get` must set `read_at`"),
    (Flaw::ListIsReversed, "the list is out of order"),
    (
        Flaw::ListSkipsEqualTimes,
        "in the list `Open`, with pages of 7",
    ),
    (Flaw::ListIgnoresLimit, "but its limit is 7"),
    (
        Flaw::ListOmitsJournalsInDoubt,
        "in the list `Open` after a swap",
    ),
    (
        Flaw::ListOmitsCrashing,
        "in the list `InDoubt` after a swap",
    ),
    (
        Flaw::ListIsNotFiltered,
        "`Parked` has a journal of another list",
    ),
    (
        Flaw::ListIsFilteredAfterLimit,
        "in the list `Parked`, with pages of 7",
    ),
    (Flaw::CountIgnoresCaller, "journals of the first caller"),
    (Flaw::CountIgnoresState, "count of journals in doubt"),
    (Flaw::CountOmitsParked, "count of parked journals"),
    (Flaw::CountOmitsWaiting, "count of waiting journals"),
    (Flaw::StuckAgeIsOldestAge, "`stuck_age` after a swap"),
    (Flaw::StuckAgeIsZero, "`stuck_age` after a swap"),
    (Flaw::StuckTimeIsReset, "from which it is stuck came back"),
    (
        Flaw::ScheduleIsLost,
        "a schedule without a due time came back",
    ),
    (
        Flaw::DueTimeIsRounded,
        "a journal with a due time came back",
    ),
    (Flaw::DueIgnoresName, "of another workflow is listed as due"),
    (Flaw::DueMatchesPrefix, "a longer name is listed as due"),
    (Flaw::DueIgnoresCase, "in upper case is listed as due"),
    (Flaw::DueIgnoresClock, "not due yet is listed as due"),
    (Flaw::DueHasParked, "a parked journal is listed as due"),
    (
        Flaw::DueHasWriteTimes,
        "a due journal is listed with a wrong time",
    ),
    (Flaw::DueIsReversed, "the due journals are out of order"),
    (Flaw::DueIgnoresCursor, "the due journals are out of order"),
    (Flaw::DueSkipsEqualTimes, "due journals, with pages of 4"),
    (Flaw::DueIgnoresLimit, "due journals, but its limit is 4"),
    (
        Flaw::DueIgnoresRenewal,
        "for the same journal is listed with a wrong time",
    ),
    (
        Flaw::DueKeepsClosed,
        "due journals after a swap of a due journal for a record",
    ),
    (
        Flaw::DueKeepsDeleted,
        "due journals after a swap of a due journal for nothing",
    ),
];

#[tokio::test(start_paused = true)]
async fn each_mistake_is_found_and_named() {
    let flawed = |flaw| Flawed {
        store: LeasedStore::new(),
        flaw,
        stale: Mutex::default(),
    };
    testing::contract(async || flawed(Flaw::Nothing)).await;
    for (flaw, words) in FOUND {
        let contract = testing::contract(async || flawed(flaw));
        let panic = AssertUnwindSafe(contract).catch_unwind().await;
        let panic = panic.expect_err(words);
        let message = panic.downcast_ref::<String>().unwrap();
        assert!(
            message.contains(words),
            "{flaw:?}, not found: {words}\n{message}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn the_checks_share_a_store_and_delete_only_their_own_journals() {
    let store = LeasedStore::new();
    for (number, opened_at) in [(1, Some(1)), (2, None)] {
        let mut journal = journal(JournalState::InDoubt);
        journal.opened_at = opened_at;
        let journal = Entry::Journal(journal);
        store
            .put(&key(number), journal, Duration::MAX)
            .await
            .unwrap();
    }
    let contract = || testing::contract(async || store.clone());
    tokio::join!(contract(), contract());
    let left = store
        .list(JournalList::Open, ListPosition::START, 10)
        .await
        .unwrap();
    let left: Vec<_> = left.into_iter().map(|(key, _)| key).collect();
    assert_eq!(left, [key(1), key(2)]);
}

/// A store with journals and one mistake.
struct Flawed {
    store: LeasedStore,
    flaw: Flaw,
    /// The journals that the list of due times still has, although a swap has replaced them.
    stale: Mutex<BTreeMap<StorageKey, JournalEntry>>,
}

impl Flawed {
    fn due_position(
        &self,
        workflow: &str,
        key: StorageKey,
        journal: &JournalEntry,
    ) -> Option<ListPosition> {
        let schedule = journal.schedule.as_ref()?;
        let has_name = match self.flaw {
            Flaw::DueIgnoresName => true,
            Flaw::DueMatchesPrefix => schedule.workflow.starts_with(workflow),
            Flaw::DueIgnoresCase => schedule.workflow.eq_ignore_ascii_case(workflow),
            _ => schedule.workflow == workflow,
        };
        let written = ListPosition {
            time: journal.written_at,
            key,
        };
        let position = match (self.flaw, journal.due_position(key)) {
            (Flaw::DueHasParked, None) => written,
            (_, due) => due?.1,
        };
        let is_due = position.time <= journal.read_at || self.flaw == Flaw::DueIgnoresClock;
        let position = if self.flaw == Flaw::DueHasWriteTimes {
            written
        } else {
            position
        };
        (has_name && is_due).then_some(position)
    }
}

#[async_trait]
impl Store for Flawed {
    async fn get(&self, key: &StorageKey) -> Result<Option<Entry>> {
        let mut stored = self.store.get(key).await?;
        if let (Flaw::ReadTimeIsStale, Some(Entry::Journal(journal))) = (self.flaw, &mut stored) {
            journal.read_at = journal.written_at;
        }
        Ok(stored)
    }

    async fn put(&self, key: &StorageKey, entry: Entry, lifetime: Duration) -> Result<Put> {
        if let (Flaw::RecordReplacesJournal, Entry::Record { .. }, Some(Entry::Journal(_)))
        | (Flaw::JournalReplacesClaim, Entry::Journal(_), Some(Entry::Claim(_))) =
            (self.flaw, &entry, self.store.get(key).await?)
        {
            self.store.clear();
        }
        self.store.put(key, entry, lifetime).await
    }

    async fn remove(&self, key: &StorageKey, token: Token) -> Result<Option<Entry>> {
        let stored = self.store.remove(key, token).await?;
        if self.flaw == Flaw::RemoveDeletesJournal {
            let expected = EntryVersion::Journal { version: token };
            self.store.swap(key, expected, None, Duration::ZERO).await?;
        }
        Ok(stored)
    }

    fn journals(&self) -> Option<&dyn Journals> {
        Some(self)
    }
}

#[async_trait]
impl Journals for Flawed {
    async fn swap(
        &self,
        key: &StorageKey,
        mut expected: EntryVersion,
        mut new: Option<Entry>,
        mut lifetime: Duration,
    ) -> Result<Swap> {
        let (EntryVersion::Claim { token }
        | EntryVersion::Journal { version: token }
        | EntryVersion::Record { token }) = expected;
        self.stale.lock().remove(key);
        match (self.flaw, self.store.get(key).await?, &mut new) {
            (Flaw::SwapIgnoresKind, Some(stored), _) if stored.token() == token => {
                expected = stored.version();
            }
            (Flaw::SwapIgnoresToken, Some(stored @ Entry::Journal(_)), _)
                if expected == EntryVersion::Journal { version: token } =>
            {
                expected = stored.version();
            }
            (Flaw::SwapWritesFreeKey, None, Some(new)) => {
                self.store.put(key, new.clone(), lifetime).await?;
                expected = new.version();
            }
            (Flaw::SwapDoesNotDelete, stored, None) => (new, lifetime) = (stored, Duration::MAX),
            (Flaw::SwapIgnoresLifetime, ..)
            | (Flaw::EmptyJournalStays, _, Some(Entry::Journal(_))) => lifetime = Duration::MAX,
            (Flaw::SwapReadsBeforeItWrites, Some(stored), _) if stored.version() == expected => {
                task::yield_now().await;
                expected = self.store.get(key).await?.unwrap_or(stored).version();
            }
            (Flaw::OpenJournalExpires, Some(Entry::Claim(claim)), Some(Entry::Journal(_))) => {
                lifetime = claim.lease;
            }
            (Flaw::ContentIsText, _, Some(Entry::Journal(new))) => {
                new.content = String::from_utf8_lossy(&new.content).into_owned().into();
            }
            (Flaw::ScheduleIsLost, _, Some(Entry::Journal(new))) => new.schedule = None,
            (Flaw::DueTimeIsRounded, _, Some(Entry::Journal(new))) => {
                if let Some(Schedule {
                    due_in: Some(due_in),
                    ..
                }) = &mut new.schedule
                {
                    *due_in = Duration::from_secs(due_in.as_secs());
                }
            }
            (Flaw::DueIgnoresRenewal, Some(Entry::Journal(old)), Some(Entry::Journal(_)))
            | (Flaw::DueKeepsClosed, Some(Entry::Journal(old)), Some(Entry::Record { .. }))
            | (Flaw::DueKeepsDeleted, Some(Entry::Journal(old)), None) => {
                self.stale.lock().insert(*key, *old);
            }
            (Flaw::OpeningTimeIsReset, _, Some(Entry::Journal(new))) => new.opened_at = None,
            (Flaw::StuckTimeIsReset, _, Some(Entry::Journal(new))) => new.stuck_since = None,
            _ => {}
        }
        Ok(match self.store.swap(key, expected, new, lifetime).await? {
            Swap::Written { .. } if self.flaw == Flaw::SwapReturnsNoTime => Swap::Written { at: 0 },
            swap => swap,
        })
    }

    async fn list(
        &self,
        list: JournalList,
        after: ListPosition,
        limit: usize,
    ) -> Result<Vec<(StorageKey, JournalEntry)>> {
        let mut page = self.store.list(list, after, usize::MAX).await?;
        match self.flaw {
            Flaw::ListIsReversed => page.reverse(),
            Flaw::ListSkipsEqualTimes => {
                page.retain(|(_, journal)| journal.opened_at > Some(after.time));
            }
            Flaw::ListIgnoresLimit => return Ok(page),
            Flaw::ListOmitsJournalsInDoubt => {
                page.retain(|(_, journal)| journal.state == JournalState::Open);
            }
            Flaw::ListOmitsCrashing if list == JournalList::InDoubt => {
                page.retain(|(_, journal)| journal.state == JournalState::InDoubt);
            }
            Flaw::ListIsNotFiltered => {
                return self.store.list(JournalList::Open, after, limit).await;
            }
            Flaw::ListIsFilteredAfterLimit => {
                page = self.store.list(JournalList::Open, after, limit).await?;
                page.retain(|(_, journal)| list.contains(journal));
            }
            _ => {}
        }
        page.truncate(limit);
        Ok(page)
    }

    async fn list_due(
        &self,
        workflow: &str,
        _: AgeRange,
        after: ListPosition,
        limit: usize,
    ) -> Result<Vec<ListPosition>> {
        let journals = self
            .store
            .list(JournalList::Open, ListPosition::START, usize::MAX)
            .await?;
        let mut journals = BTreeMap::from_iter(journals);
        journals.extend(self.stale.lock().clone());
        let mut page: Vec<_> = journals
            .iter()
            .filter_map(|(key, journal)| self.due_position(workflow, *key, journal))
            .filter(|position| *position > after || self.flaw == Flaw::DueIgnoresCursor)
            .collect();
        page.sort_unstable();
        match self.flaw {
            Flaw::DueIsReversed => page.reverse(),
            Flaw::DueSkipsEqualTimes => page.retain(|position| position.time > after.time),
            Flaw::DueIgnoresLimit => return Ok(page),
            _ => {}
        }
        page.truncate(limit);
        Ok(page)
    }

    async fn count_open(&self, caller: CallerId) -> Result<usize> {
        match self.flaw {
            Flaw::CountIgnoresCaller => Ok(self.store.stats().await?.open),
            _ => self.store.count_open(caller).await,
        }
    }

    async fn stats(&self) -> Result<JournalStats> {
        let mut stats = self.store.stats().await?;
        match self.flaw {
            Flaw::CountIgnoresState => stats.in_doubt = stats.open,
            Flaw::CountOmitsParked => stats.parked = 0,
            Flaw::CountOmitsWaiting => stats.waiting = 0,
            Flaw::StuckAgeIsOldestAge => stats.stuck_age = stats.oldest_age,
            Flaw::StuckAgeIsZero => stats.stuck_age = Duration::ZERO,
            _ => {}
        }
        Ok(stats)
    }

    fn namespace(&self) -> &'static str {
        ""
    }

    fn sql_store(&self) -> Option<&dyn Any> {
        None
    }
}
