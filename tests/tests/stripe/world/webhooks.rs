//! Signs the events of intents, and delivers them to a replica.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use hmac::{Hmac, KeyInit as _, Mac as _};
use idempotent_tests::random::Random;
use parking_lot::Mutex;
use reqwest::Client;
use serde_json::{Value, json};
use sha2::Sha256;
use tokio::{sync::watch, time::sleep};

use super::sessions::event_type;

pub(crate) const WEBHOOK_SECRET: &str = "whsec_test";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Delivery {
    /// Before the answer to the request that has caused the event.
    Early,
    /// Up to three seconds later.
    Late,
    /// After the next event of its intent, or never.
    Overtaken,
    /// Early and late.
    Doubled,
    Lost,
}

#[derive(Clone)]
pub(crate) struct Webhooks {
    client: Client,
    replicas: watch::Receiver<Vec<String>>,
    state: Arc<Mutex<State>>,
}

struct State {
    deliveries: Vec<Delivery>,
    random: Random,
    events: u64,
    /// The newest delivered event of each intent.
    newest: HashMap<String, u64>,
    overtaken: HashMap<String, (u64, Value)>,
    out_of_order: usize,
    statuses: BTreeMap<u16, usize>,
}

/// The value of the header `Stripe-Signature`, made `age` ago.
pub(crate) fn signature(secret: &str, body: &str, age: Duration) -> String {
    let time = UNIX_EPOCH.elapsed().unwrap().saturating_sub(age).as_secs();
    let mac = Hmac::<Sha256>::new_from_slice(secret.as_bytes()).unwrap();
    let digest = mac.chain_update(format!("{time}.{body}")).finalize();
    let digits = digest.into_bytes().into_iter();
    let digits: Vec<_> = digits.map(|byte| format!("{byte:02x}")).collect();
    format!("t={time},v1={}", digits.concat())
}

impl Webhooks {
    pub(super) fn new(replicas: watch::Receiver<Vec<String>>) -> Self {
        let state = State {
            deliveries: vec![Delivery::Early],
            random: Random::new(0),
            events: 0,
            newest: HashMap::new(),
            overtaken: HashMap::new(),
            out_of_order: 0,
            statuses: BTreeMap::new(),
        };
        Self {
            client: Client::builder().no_proxy().build().unwrap(),
            replicas,
            state: Arc::new(Mutex::new(state)),
        }
    }

    /// Each event takes one of these ways, at random.
    pub(crate) fn deliver(&self, deliveries: &[Delivery]) {
        self.state.lock().deliveries = deliveries.to_vec();
    }

    /// How often the shop has answered with each status.
    pub(crate) fn statuses(&self) -> BTreeMap<u16, usize> {
        self.state.lock().statuses.clone()
    }

    /// How many events have arrived after a newer event of their intent.
    pub(crate) fn out_of_order(&self) -> usize {
        self.state.lock().out_of_order
    }

    pub(super) async fn send(&self, intent: &Value) {
        let (number, delivery, delay) = {
            let state = &mut *self.state.lock();
            state.events += 1;
            let delivery = state.deliveries[state.random.below(state.deliveries.len())];
            (state.events, delivery, state.random.between(0, 3000))
        };
        if matches!(delivery, Delivery::Late | Delivery::Doubled) {
            let (webhooks, intent) = (self.clone(), intent.clone());
            tokio::spawn(async move {
                sleep(Duration::from_millis(delay)).await;
                webhooks.post(number, &intent).await;
            });
        }
        if matches!(delivery, Delivery::Early | Delivery::Doubled) {
            self.post(number, intent).await;
        }
        let id = intent["id"].to_string();
        let older = self.state.lock().overtaken.remove(&id);
        if delivery == Delivery::Overtaken {
            let event = (number, intent.clone());
            self.state.lock().overtaken.insert(id, event);
        }
        if let Some((number, intent)) = older {
            self.post(number, &intent).await;
        }
    }

    /// An event for a replica that is killed is lost.
    async fn post(&self, number: u64, intent: &Value) {
        let kind = match intent["status"].as_str().unwrap() {
            "requires_confirmation" => "created",
            "requires_payment_method" => "payment_failed",
            status => status,
        };
        let kind = format!("payment_intent.{kind}");
        let kind = event_type(intent).unwrap_or(&kind);
        let data = json!({ "object": intent });
        let body = json!({ "id": format!("evt_{number}"), "type": kind, "data": data }).to_string();
        let replicas = self.replicas.borrow().clone();
        let replica = self.state.lock().random.below(replicas.len().max(1));
        let Some(url) = replicas.get(replica) else {
            return;
        };
        let signature = signature(WEBHOOK_SECRET, &body, Duration::ZERO);
        let request = self.client.post(format!("{url}/stripe/webhook"));
        let request = request.header("Stripe-Signature", signature).body(body);
        if let Ok(response) = request.send().await {
            let state = &mut *self.state.lock();
            *state.statuses.entry(response.status().into()).or_default() += 1;
            let newest = state.newest.entry(intent["id"].to_string()).or_default();
            state.out_of_order += usize::from(number < *newest);
            *newest = number.max(*newest);
        }
    }
}
