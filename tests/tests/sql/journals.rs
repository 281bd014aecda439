//! Journals as rows of the table.

use idempotent_runtime::store::{
    Store as _,
    unstable::{AgeRange, JournalList, ListPosition},
};
use idempotent_tests::{
    log::Log,
    on_both,
    payments::{Payments, WORKFLOW},
    wait::eventually,
};

use crate::editable_database::EditableDatabase;

on_both! {
    an_unreadable_journal_gives_a_503_and_does_not_hide_other_journals
    a_page_is_filled_up_after_an_unreadable_row
    a_row_with_a_damaged_key_is_logged_and_hides_no_other_journal
    the_purge_keeps_an_open_journal_for_years
    a_journal_is_counted_as_overdue_a_minute_after_its_due_time
    the_worker_passes_a_due_journal_that_it_cannot_read
}

fn payments(database: &EditableDatabase) -> Payments {
    Payments::on(database.service.next_store())
}

async fn an_unreadable_journal_gives_a_503_and_does_not_hide_other_journals(
    database: EditableDatabase,
) {
    let payments = payments(&database);
    let changes = [
        (
            "journal",
            r#"convert_to(replace(convert_from(journal, 'UTF8'), '"format":1', '"format":2'), 'UTF8')"#,
            r#"CAST(replace(CAST(journal AS TEXT), '"format":1', '"format":2') AS BLOB)"#,
        ),
        (
            "journal",
            "substr(journal, 1, 40)",
            "substr(journal, 1, 40)",
        ),
        ("written_at", "NULL", "NULL"),
        ("journal_state", "'unheard_of'", "'unheard_of'"),
    ];
    payments.leave_open("0").await;
    for (number, (column, postgres, sqlite)) in changes.into_iter().enumerate() {
        database.set(column, postgres, sqlite).await;
        // This replica tries to release its claim for a whole lease, so nothing waits for it.
        let other = self::payments(&database);
        let reply = other.pay(&number.to_string()).await;
        assert_eq!(reply.status, 503, "{column} = {postgres}");
        assert_eq!(other.calls(), 0);
        // The next change damages this journal.
        let intact = payments.leave_open(&(number + 1).to_string()).await;
        assert_eq!(payments.listed().await, [intact], "{column} = {postgres}");
    }
}

/// A short page would mean that the list has ended.
async fn a_page_is_filled_up_after_an_unreadable_row(database: EditableDatabase) {
    let payments = payments(&database);
    payments.leave_open("damaged").await;
    database.set("written_at", "NULL", "NULL").await;
    let intact = payments.leave_open("intact").await;
    let page = database
        .service
        .next_store()
        .journals()
        .unwrap()
        .list(JournalList::Open, ListPosition::START, 1)
        .await
        .unwrap();
    assert_eq!(page.first().map(|(id, _)| *id), Some(intact));
}

async fn a_row_with_a_damaged_key_is_logged_and_hides_no_other_journal(database: EditableDatabase) {
    let (log, _guard) = Log::begin();
    let payments = payments(&database);
    payments.leave_open("damaged").await;
    database.set("key", r"'\xabcd'", "x'abcd'").await;
    database.set("due_at", "1", "1").await;
    let intact = payments.leave_open("intact").await;
    assert_eq!(payments.listed().await, [intact]);
    assert!(log.with("does not have 32 bytes").concat().contains("abcd"));

    let store = database.service.next_store();
    let journals = store.journals().unwrap();
    eventually("a page of one has the intact journal", async || {
        let page = journals.list_due(WORKFLOW, AgeRange::ALL, ListPosition::START, 1);
        page.await.unwrap().first().map(|due| due.key) == Some(intact)
    })
    .await;
    let other = Payments::with_worker(database.service.next_store());
    other.wait_until_finished(intact).await;
    other.drain().await;
}

async fn the_purge_keeps_an_open_journal_for_years(database: EditableDatabase) {
    let payments = payments(&database);
    let open = payments.leave_open("open").await;
    payments.send("/plain", "k").await.assert_fresh(200);
    payments.drain().await;
    database
        .set(
            "expires_at",
            "expires_at - interval '50 years'",
            "expires_at - 50 * 365 * 86400000",
        )
        .await;
    assert_eq!(database.service.next_store().purge().await.unwrap(), 1);
    assert_eq!(payments.listed().await, [open]);
}

async fn a_journal_is_counted_as_overdue_a_minute_after_its_due_time(database: EditableDatabase) {
    let payments = payments(&database);
    payments.leave_open("k").await;
    for (earlier, overdue) in [("due_at - 20000", 0), ("due_at - 60000", 1)] {
        database.set("due_at", earlier, earlier).await;
        let stats = payments.runtime.operator().journal_stats().await.unwrap();
        assert_eq!((stats.open, stats.overdue), (1, overdue));
    }
}

async fn the_worker_passes_a_due_journal_that_it_cannot_read(database: EditableDatabase) {
    let payments = payments(&database);
    payments.leave_open("damaged").await;
    database
        .set(
            "journal",
            "substr(journal, 1, 40)",
            "substr(journal, 1, 40)",
        )
        .await;
    let intact = payments.leave_open("intact").await;
    let other = Payments::with_worker(database.service.next_store());
    other.wait_until_finished(intact).await;
    other.drain().await;
    assert_eq!(other.calls(), 1);
}
