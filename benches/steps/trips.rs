//! Round trips, counted by a proxy between the service and its store.

use std::{io, mem, sync::Arc};

use parking_lot::Mutex;
use sqlx::{PgPool, postgres::PgConnectOptions};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
};

use super::{postgres_server, redis_server, service::Service};

const REQUESTS: u16 = 500;
/// `sqlx` pings PostgreSQL with a single `Sync` message.
const PING: &[u8] = b"S\0\0\0\x04";

#[derive(Default)]
struct Counts {
    commands: u32,
    pings: u32,
}

pub(crate) async fn report() {
    let redis = redis_server::Server::start();
    let (port, counts) = start_proxy(redis.port()).await;
    let service = Service::on_redis(&format!("redis://127.0.0.1:{port}")).await;
    measure("redis", service, &counts).await;

    let postgres = postgres_server::Server::start();
    let options: PgConnectOptions = postgres.url().parse().expect("a valid URL");
    let (port, counts) = start_proxy(options.get_port()).await;
    let pool = PgPool::connect_with(options.port(port)).await;
    let service = Service::on_postgres(pool.expect("the server answers")).await;
    measure("postgres", service, &counts).await;
}

async fn measure(store: &str, service: Service, counts: &Mutex<Counts>) {
    let requests = usize::from(REQUESTS);
    let per_request = |count| f64::from(count) / f64::from(REQUESTS);
    for (name, path) in [
        ("no_steps", "/no-steps"),
        ("one_call", "/calls/1"),
        ("two_calls", "/calls/2"),
    ] {
        // The first requests open connections, load scripts and prepare statements.
        for key in requests..requests + 50 {
            service.send(path, key).await;
        }
        *counts.lock() = Counts::default();
        for (suffix, is_replay) in [("", false), ("_replay", true)] {
            for key in 0..requests {
                let response = service.send(path, key).await;
                assert_eq!(response.status(), 200);
                assert_eq!(
                    response.headers().contains_key("x-idempotent-replay"),
                    is_replay
                );
            }
            let Counts { commands, pings } = mem::take(&mut *counts.lock());
            println!("RTT {store}_{name}{suffix} {:.2}", per_request(commands));
            if pings > 0 {
                println!("PINGS {store}_{name}{suffix} {:.2}", per_request(pings));
            }
        }
    }
}

/// Returns the port of the proxy, and its counts.
async fn start_proxy(server_port: u16) -> (u16, Arc<Mutex<Counts>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let port = listener.local_addr().expect("an address").port();
    let counts = Arc::default();
    let shared = Arc::clone(&counts);
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(forward(client, server_port, Arc::clone(&shared)));
        }
    });
    (port, counts)
}

/// Counts each read from the client as a round trip. The commands are small, so one read gets all
/// that the client has sent at once.
async fn forward(
    mut client: TcpStream,
    server_port: u16,
    counts: Arc<Mutex<Counts>>,
) -> io::Result<()> {
    let mut server = TcpStream::connect(("127.0.0.1", server_port)).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (mut from_client, mut to_client) = client.split();
    let (mut from_server, mut to_server) = server.split();
    let commands = async {
        let mut buffer = vec![0; 64 << 10];
        loop {
            let length = from_client.read(&mut buffer).await?;
            match &buffer[..length] {
                [] => return Ok(()),
                PING => counts.lock().pings += 1,
                _ => counts.lock().commands += 1,
            }
            to_server.write_all(&buffer[..length]).await?;
        }
    };
    tokio::select! {
        result = commands => result,
        result = tokio::io::copy(&mut from_server, &mut to_client) => result.map(drop),
    }
}
