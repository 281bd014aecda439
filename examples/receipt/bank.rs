//! Accounts and transfers. This code knows nothing about keys or receipts.

use serde::{Deserialize, Serialize};
use sqlx::MySqlConnection;

pub(crate) const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS accounts (
        id BIGINT PRIMARY KEY,
        owner BIGINT NOT NULL,
        balance BIGINT NOT NULL CHECK (balance >= 0)
    ) ENGINE = InnoDB;
    CREATE TABLE IF NOT EXISTS transfers (
        id BIGINT UNSIGNED AUTO_INCREMENT PRIMARY KEY,
        from_account BIGINT NOT NULL,
        to_account BIGINT NOT NULL,
        cents BIGINT NOT NULL
    ) ENGINE = InnoDB";

#[derive(Serialize, Deserialize)]
pub(crate) struct Transfer {
    pub(crate) from: i64,
    pub(crate) to: i64,
    pub(crate) cents: i64,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Booking {
    pub(crate) id: u64,
    /// The balance of the sender after the transfer, in cents.
    pub(crate) balance: i64,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Rejection {
    AmountNotPositive,
    SameAccount,
    /// An account does not exist, or the user does not own the account that would pay.
    UnknownAccount,
    InsufficientFunds,
    BalanceTooLarge,
}

struct Account {
    owner: i64,
    balance: i64,
}

/// Call this in a transaction. All checks come before the first write, so a rejection has written
/// nothing.
pub(crate) async fn move_money(
    connection: &mut MySqlConnection,
    user: i64,
    transfer: &Transfer,
) -> sqlx::Result<Result<Booking, Rejection>> {
    if transfer.cents <= 0 {
        return Ok(Err(Rejection::AmountNotPositive));
    }
    if transfer.from == transfer.to {
        return Ok(Err(Rejection::SameAccount));
    }

    // The lower id is locked first, so that opposite transfers do not deadlock.
    let (sender, recipient);
    if transfer.from < transfer.to {
        sender = lock_account(connection, transfer.from).await?;
        recipient = lock_account(connection, transfer.to).await?;
    } else {
        recipient = lock_account(connection, transfer.to).await?;
        sender = lock_account(connection, transfer.from).await?;
    }
    let sender = sender.filter(|account| account.owner == user);
    let (Some(sender), Some(recipient)) = (sender, recipient) else {
        return Ok(Err(Rejection::UnknownAccount));
    };
    if sender.balance < transfer.cents {
        return Ok(Err(Rejection::InsufficientFunds));
    }
    let sender_balance = sender.balance - transfer.cents;
    let Some(recipient_balance) = recipient.balance.checked_add(transfer.cents) else {
        return Ok(Err(Rejection::BalanceTooLarge));
    };

    set_balance(connection, transfer.from, sender_balance).await?;
    set_balance(connection, transfer.to, recipient_balance).await?;
    let inserted =
        sqlx::query("INSERT INTO transfers (from_account, to_account, cents) VALUES (?, ?, ?)")
            .bind(transfer.from)
            .bind(transfer.to)
            .bind(transfer.cents)
            .execute(connection)
            .await?;
    Ok(Ok(Booking {
        id: inserted.last_insert_id(),
        balance: sender_balance,
    }))
}

async fn lock_account(connection: &mut MySqlConnection, id: i64) -> sqlx::Result<Option<Account>> {
    let row = sqlx::query_as("SELECT owner, balance FROM accounts WHERE id = ? FOR UPDATE")
        .bind(id)
        .fetch_optional(connection)
        .await?;
    Ok(row.map(|(owner, balance)| Account { owner, balance }))
}

async fn set_balance(connection: &mut MySqlConnection, id: i64, balance: i64) -> sqlx::Result<()> {
    sqlx::query("UPDATE accounts SET balance = ? WHERE id = ?")
        .bind(balance)
        .bind(id)
        .execute(connection)
        .await?;
    Ok(())
}
