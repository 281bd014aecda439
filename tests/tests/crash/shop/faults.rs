//! Kills all parts of the shop again and again.

use std::{sync::Arc, time::Duration};

use idempotent_tests::{
    postgres::PostgresServer,
    process::Process,
    proxy::{Proxy, Then},
    rabbitmq::RabbitServer,
};
use tokio::{
    sync::watch,
    task::{JoinHandle, spawn_blocking},
    time::timeout,
};

use super::Arguments;

/// The service and the consumer.
type Processes = [Process; 2];

/// Each task kills one part of the shop, and returns how often it did.
pub(crate) struct Faults {
    end: watch::Sender<bool>,
    network: Arc<Proxy>,
    processes: JoinHandle<(u32, Processes)>,
    rabbit: JoinHandle<(u32, RabbitServer)>,
    postgres: JoinHandle<(u32, PostgresServer)>,
}

/// How often each part was killed.
#[derive(Debug)]
pub(crate) struct Kills {
    pub(crate) processes: u32,
    pub(crate) rabbit: u32,
    pub(crate) postgres: u32,
}

/// All parts of the shop. They end with this value.
pub(crate) type Parts = (Processes, RabbitServer, PostgresServer);

impl Faults {
    /// Starts the service and the consumer, and begins to kill all parts.
    pub(crate) async fn start(
        arguments: Arguments,
        mut postgres: PostgresServer,
        mut rabbit: RabbitServer,
        network: Arc<Proxy>,
    ) -> Self {
        let processes = [
            start_service(&arguments).await,
            start_consumer(&arguments).await,
        ];
        let (end, mut ended) = watch::channel(false);
        let killing = kill_processes(arguments, processes, ended.clone(), Arc::clone(&network));
        let processes = tokio::spawn(killing);
        let mut rabbit_ended = ended.clone();
        let rabbit = tokio::spawn(async move {
            let mut kills = 0;
            while !ends_within(&mut rabbit_ended, Duration::from_secs(4)).await {
                let restart = move || {
                    rabbit.kill();
                    rabbit.start_again();
                    rabbit
                };
                rabbit = spawn_blocking(restart).await.unwrap();
                kills += 1;
            }
            (kills, rabbit)
        });
        let postgres = tokio::spawn(async move {
            let mut kills = 0;
            while !ends_within(&mut ended, Duration::from_secs(7)).await {
                let restart = move || {
                    postgres.restart();
                    postgres
                };
                postgres = spawn_blocking(restart).await.unwrap();
                kills += 1;
            }
            (kills, postgres)
        });
        Self {
            end,
            network,
            processes,
            rabbit,
            postgres,
        }
    }

    /// Stops killing, and returns the running parts.
    pub(crate) async fn end(self) -> (Kills, Parts) {
        self.end.send_replace(true);
        let (killed_processes, processes) = self.processes.await.unwrap();
        let (killed_rabbit, rabbit) = self.rabbit.await.unwrap();
        let (killed_postgres, postgres) = self.postgres.await.unwrap();
        self.network.pass();
        let kills = Kills {
            processes: killed_processes,
            rabbit: killed_rabbit,
            postgres: killed_postgres,
        };
        (kills, (processes, rabbit, postgres))
    }
}

/// Kills the service and the consumer in turn, and loses some responses of the service.
async fn kill_processes(
    arguments: Arguments,
    [mut service, mut consumer]: Processes,
    mut ended: watch::Receiver<bool>,
    network: Arc<Proxy>,
) -> (u32, Processes) {
    let mut kills = 0;
    loop {
        // Different times, so that the kills meet different steps of a request.
        let pause = Duration::from_millis(300 + u64::from(kills) * 137 % 600);
        if ends_within(&mut ended, pause).await {
            break;
        }
        // Without pauses, some clients would never get a response.
        if kills % 4 < 2 {
            network.lose_replies(5, Then::Close);
        } else {
            network.pass();
        }
        if kills % 2 == 0 {
            service.kill().await;
            service = start_service(&arguments).await;
        } else {
            consumer.kill().await;
            consumer = start_consumer(&arguments).await;
        }
        kills += 1;
    }
    (kills, [service, consumer])
}

async fn ends_within(ended: &mut watch::Receiver<bool>, time: Duration) -> bool {
    timeout(time, ended.wait_for(|ended| *ended)).await.is_ok()
}

async fn start_service(arguments: &Arguments) -> Process {
    Process::start("shop::orders::serve_until_the_process_is_killed", arguments).await
}

async fn start_consumer(arguments: &Arguments) -> Process {
    Process::start(
        "shop::billing::write_invoices_until_the_process_is_killed",
        arguments,
    )
    .await
}
