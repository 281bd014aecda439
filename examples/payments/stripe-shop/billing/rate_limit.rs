//! Keeps billing within Stripe's rate limits, and leaves room for checkouts.

use std::{num::NonZeroU32, sync::Arc, time::Duration};

use async_trait::async_trait;
use axum::http::Method;
use serde_json::Value;
use tokio::{
    sync::Mutex,
    time::{Interval, MissedTickBehavior, interval, timeout},
};

use crate::stripe::{Request, StripeError, Transport};

/// For all replicas together. Stripe allows an account 100 requests a second in live mode.
pub(super) const REQUESTS_PER_SECOND: u32 = 40;

/// Stripe also allows each endpoint only 25 requests a second. Collections that start together reach
/// the same endpoint together, so the limit above is not enough.
const REQUESTS_PER_SECOND_AND_ENDPOINT: u32 = 12;

/// A confirmation makes up to two requests of 8 s, and must end within the `call_timeout` of 30 s.
const LIMITER_TIMEOUT: Duration = Duration::from_secs(5);

/// Hands out permits at an even pace, in the order of arrival.
pub(super) struct RateLimiter(Mutex<Interval>);

impl RateLimiter {
    pub(super) fn share_of_replica(per_second: u32, replicas: NonZeroU32) -> Self {
        let mut permits = interval(Duration::from_secs(1) * replicas.get() / per_second);
        // Save no permit for later. One more from each replica could exceed an endpoint's limit.
        permits.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self(Mutex::new(permits))
    }

    pub(super) async fn acquire_one(&self) {
        self.0.lock().await.tick().await;
    }
}

pub(super) struct RateLimited<T> {
    transport: T,
    limiter: Arc<RateLimiter>,
    create: RateLimiter,
    confirm: RateLimiter,
    cancel: RateLimiter,
    read: RateLimiter,
}

impl<T> RateLimited<T> {
    pub(super) fn new(transport: T, limiter: Arc<RateLimiter>, replicas: NonZeroU32) -> Self {
        let endpoint = || RateLimiter::share_of_replica(REQUESTS_PER_SECOND_AND_ENDPOINT, replicas);
        Self {
            transport,
            limiter,
            create: endpoint(),
            confirm: endpoint(),
            cancel: endpoint(),
            read: endpoint(),
        }
    }

    async fn acquire(&self, request: &Request) {
        let endpoint = match request.path.rsplit('/').next() {
            _ if request.method == Method::GET => &self.read,
            Some("confirm") => &self.confirm,
            Some("cancel") => &self.cancel,
            _ => &self.create,
        };
        self.limiter.acquire_one().await;
        endpoint.acquire_one().await;
    }
}

#[async_trait]
impl<T: Transport> Transport for RateLimited<T> {
    async fn send(&self, request: Request) -> Result<Value, StripeError> {
        // The queue is long only when many collections are repeated after a fault. This error leaves
        // no doubt, unlike a call that times out.
        timeout(LIMITER_TIMEOUT, self.acquire(&request))
            .await
            .map_err(|_| StripeError::NotSent("billing is at its rate limit".into()))?;
        self.transport.send(request).await
    }
}
