// Tests the refund of late money in `payments.md`.

use std::{
    io,
    sync::{Arc, Mutex},
    time::Duration,
};

use idempotent_runtime::{
    BoxError, Caller, IdempotencyRuntime,
    KeyLifetime::{self, NotNeeded},
    Steps, Workflow,
    operator::JournalFilter,
};
use tokio::time::{Instant, sleep};

const PROVIDER_KEYS: KeyLifetime = KeyLifetime::AtLeast(Duration::from_hours(6));

enum Status {
    Unpaid,
    Processing,
    Paid,
}

#[derive(Clone)]
struct Shop {
    pays_at: Instant,
    arrives_at: Instant,
    effects: Arc<Mutex<Vec<&'static str>>>,
}

impl Shop {
    async fn status(&self, _: &str) -> io::Result<Status> {
        Ok(match Instant::now() {
            now if now < self.pays_at => Status::Unpaid,
            now if now < self.arrives_at => Status::Processing,
            _ => Status::Paid,
        })
    }

    async fn sell(&self, _: &str) -> io::Result<()> {
        self.record("sell")
    }

    async fn release(&self, _: &str) -> io::Result<()> {
        self.record("release")
    }

    async fn refund(&self, _: String, _: &str) -> io::Result<()> {
        self.record("refund")
    }

    fn record(&self, effect: &'static str) -> io::Result<()> {
        self.effects.lock().unwrap().push(effect);
        Ok(())
    }
}

#[derive(serde::Serialize, serde::Deserialize)]
struct Order;

impl Workflow for Order {
    const NAME: &str = "order";
    type State = Shop;
    type Response = ();

    async fn run(self, shop: &Shop, steps: &mut Steps) -> Result<(), BoxError> {
        settle_or_refund(steps, shop, "payment").await
    }
}

#[tokio::test(start_paused = true)]
async fn money_is_either_kept_for_a_sale_or_refunded() {
    const DAY: u64 = 24 * 60;
    for (pays_after, arrives_after, effects) in [
        (29, 29, vec!["sell"]),
        (29, DAY, vec!["sell"]),
        (40, 40, vec!["release", "refund"]),
        (3 * DAY, 5 * DAY, vec!["release", "refund"]),
        (99 * DAY, 99 * DAY, vec!["release"]),
    ] {
        let shop = Shop {
            pays_at: Instant::now() + Duration::from_mins(pays_after),
            arrives_at: Instant::now() + Duration::from_mins(arrives_after),
            effects: Arc::default(),
        };
        let settings = idempotent_runtime::Settings::default()
            .workflows(|it| it.worker_interval(Duration::from_mins(1)));
        let builder = IdempotencyRuntime::builder(Caller::subject()).settings(settings);
        let runtime = builder.workflow::<Order>(shop.clone()).build().unwrap();
        runtime.start("order", Order).await.unwrap();
        let all = JournalFilter::new();
        while !runtime
            .operator()
            .journals(&all)
            .await
            .unwrap()
            .journals
            .is_empty()
        {
            sleep(Duration::from_hours(1)).await;
        }
        assert_eq!(*shop.effects.lock().unwrap(), effects, "{pays_after}");
    }
}
