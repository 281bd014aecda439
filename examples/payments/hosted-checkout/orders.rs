//! The queries. The library does not see them, so any data layer can take their place.
//!
//! A write of the workflow can run twice. It can also time out or lose its connection, and still
//! commit after later steps. So each write names the state that it expects, and no row ever returns
//! to an earlier state. A missing row is an error, so that the step is tried again.

use sqlx::{PgPool, Result, Row};

use super::stripe::Session;

pub(crate) struct Order {
    pub(crate) id: i64,
    pub(crate) customer: i64,
    pub(crate) item: String,
    pub(crate) cents: i64,
    pub(crate) state: String,
    /// The session that is not closed.
    pub(crate) session: Option<Session>,
    /// True if the workflow of this session was started.
    pub(crate) has_workflow: bool,
}

#[derive(Clone)]
pub(crate) struct Orders {
    pub(crate) pool: PgPool,
}

impl Orders {
    /// Returns the customer who has this token.
    pub(crate) async fn authenticate(&self, token: &[u8]) -> Result<Option<i64>> {
        sqlx::query_scalar("SELECT id FROM customers WHERE token_digest = sha256($1)")
            .bind(token)
            .fetch_optional(&self.pool)
            .await
    }

    /// Returns how often the customer has asked for a new session in this minute, on all replicas.
    pub(crate) async fn use_quota(&self, customer: i64) -> Result<i32> {
        let sql = "UPDATE customers SET
                quota_used = CASE WHEN quota_minute >= date_trunc('minute', now())
                    THEN quota_used + 1 ELSE 1 END,
                quota_minute = greatest(quota_minute, date_trunc('minute', now()))
            WHERE id = $1 RETURNING quota_used";
        sqlx::query_scalar(sql)
            .bind(customer)
            .fetch_one(&self.pool)
            .await
    }

    /// Does not find the order of another customer.
    pub(crate) async fn find(&self, customer: i64, id: i64) -> Result<Option<Order>> {
        let sql = "SELECT item, cents, state, sessions.id AS session, url,
                has_workflow IS TRUE AS has_workflow
            FROM orders LEFT JOIN sessions ON order_id = orders.id AND NOT is_closed
            WHERE orders.id = $1 AND customer = $2";
        let query = sqlx::query(sql).bind(id).bind(customer);
        let Some(row) = query.fetch_optional(&self.pool).await? else {
            return Ok(None);
        };
        let session = Option::zip(row.try_get("session")?, row.try_get("url")?);
        Ok(Some(Order {
            id,
            customer,
            item: row.try_get("item")?,
            cents: row.try_get("cents")?,
            state: row.try_get("state")?,
            session: session.map(|(id, url)| Session { id, url }),
            has_workflow: row.try_get("has_workflow")?,
        }))
    }

    /// Does nothing if the order has a session that is not closed.
    pub(crate) async fn insert_session(&self, order: i64, session: &Session) -> Result<()> {
        let sql = "INSERT INTO sessions (id, order_id, url) VALUES ($1, $2, $3)
            ON CONFLICT DO NOTHING";
        sqlx::query(sql)
            .bind(&session.id)
            .bind(order)
            .bind(&session.url)
            .execute(&self.pool)
            .await?;
        Ok(())
    }

    pub(crate) async fn mark_started(&self, session: &str) -> Result<()> {
        sqlx::query("UPDATE sessions SET has_workflow = true WHERE id = $1 RETURNING id")
            .bind(session)
            .fetch_one(&self.pool)
            .await?;
        Ok(())
    }

    /// Also returns false if the session has no row.
    pub(crate) async fn has_workflow(&self, session: &str) -> Result<bool> {
        sqlx::query_scalar("SELECT EXISTS (SELECT FROM sessions WHERE id = $1 AND has_workflow)")
            .bind(session)
            .fetch_one(&self.pool)
            .await
    }

    /// This names the session and not the order, so a late write cannot close the next session.
    pub(crate) async fn close_session(&self, session: &str) -> Result<()> {
        sqlx::query("UPDATE sessions SET is_closed = true WHERE id = $1 RETURNING id")
            .bind(session)
            .fetch_one(&self.pool)
            .await?;
        Ok(())
    }

    pub(crate) async fn is_cancelled(&self, order: i64) -> Result<bool> {
        sqlx::query_scalar("SELECT state = 'cancelled' FROM orders WHERE id = $1")
            .bind(order)
            .fetch_one(&self.pool)
            .await
    }

    /// Returns false if the order was cancelled first.
    pub(crate) async fn mark_paid(&self, order: i64) -> Result<bool> {
        Ok(self.advance(order, &["unpaid"], "paid").await? == "paid")
    }

    /// Returns false if the order was paid first.
    pub(crate) async fn mark_cancelled(&self, order: i64) -> Result<bool> {
        Ok(self.advance(order, &["unpaid"], "cancelled").await? == "cancelled")
    }

    pub(crate) async fn mark_shipped(&self, order: i64) -> Result<()> {
        self.advance(order, &["paid"], "shipped").await?;
        Ok(())
    }

    pub(crate) async fn mark_refunded(&self, order: i64) -> Result<()> {
        self.advance(order, &["paid", "cancelled"], "refunded")
            .await?;
        Ok(())
    }

    /// Returns the state of the row and not whether it has changed, so a repeat has the same result.
    async fn advance(&self, order: i64, from: &[&str], to: &str) -> Result<String> {
        let sql = "UPDATE orders SET state = CASE WHEN state = ANY($2) THEN $3 ELSE state END
            WHERE id = $1 RETURNING state";
        sqlx::query_scalar(sql)
            .bind(order)
            .bind(from)
            .bind(to)
            .fetch_one(&self.pool)
            .await
    }
}
