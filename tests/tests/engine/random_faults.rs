//! A store that fails in a new way every 50 milliseconds.

use std::time::Duration;

use idempotent_runtime::testing::{Fault, Operation};
use idempotent_tests::{
    http::{Outcome::Replayed, keyed, send},
    random::Random,
    service::{Run, Service},
};
use tokio::{task::JoinSet, time::sleep};

use super::millis;

const KEYS: u64 = 40;
const DUPLICATES: u64 = 8;

fn fault(n: u64) -> Fault {
    match n {
        0 => Fault::Fail,
        1 => Fault::Hang,
        2 => Fault::LoseReply,
        3 => Fault::Delay(millis(90)),
        4 => Fault::Delay(millis(110)),
        _ => Fault::Late(millis(30)),
    }
}

/// Clients leave at random times, and handlers fail at random.
#[tokio::test(start_paused = true)]
async fn each_key_takes_effect_once() {
    for seed in 0..30 {
        let service = Service::default();
        let mut one = service.replica();
        let mut random = Random::new(seed);
        for _ in 0..4 * KEYS {
            let status = if random.between(0, 3) == 0 { 502 } else { 201 };
            one = one.next_run(Run::new().delay_ms(random.between(0, 299)).status(status));
        }
        let mut requests = JoinSet::new();
        for key in 0..KEYS {
            for _ in 0..DUPLICATES {
                let app = one.app.clone();
                let (begins, leaves) = (random.between(0, 1999), random.between(0, 599));
                requests.spawn(async move {
                    sleep(millis(begins)).await;
                    let request = keyed("/closed", &format!("k{key}"), "x");
                    let reply = tokio::time::timeout(millis(leaves), send(&app, request)).await;
                    (key, reply.ok())
                });
            }
        }
        for _ in 0..60 {
            for &operation in Operation::ALL {
                one.link.always(operation, fault(random.between(0, 5)));
            }
            sleep(millis(50)).await;
            one.link.heal();
            sleep(millis(50)).await;
        }
        let mut answers = vec![None; 40];
        while let Some(answered) = requests.join_next().await {
            let (key, reply) = answered.unwrap();
            let Some(reply) = reply.filter(|reply| reply.status == 201) else {
                continue;
            };
            let answer = answers.get_mut(usize::try_from(key).unwrap()).unwrap();
            let first = answer.get_or_insert_with(|| reply.text());
            assert_eq!(*first, reply.text(), "seed {seed}: answers to k{key}");
        }
        one.runtime.drain(Duration::from_mins(1)).await.unwrap();
        let health = one.runtime.health().await;
        assert_eq!((health.pending_writes, health.pending_bytes), (0, 0));
        let two = service.replica();
        for (key, answer) in answers.iter().enumerate() {
            let reply = two
                .spawn_with("/closed", &format!("k{key}"), "x")
                .await
                .unwrap();
            if let Some(answer) = answer {
                let replayed = (reply.outcome(), reply.text());
                assert_eq!(
                    replayed,
                    (Replayed(201), answer.clone()),
                    "seed {seed}: k{key}"
                );
            }
        }
        assert_eq!(service.effects.count(), 40, "seed {seed}");
    }
}
