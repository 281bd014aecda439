//! A Redis Cluster.

use std::{net::TcpListener, time::Duration};

use futures_util::future::join_all;
use idempotent_runtime::{
    ErrorKind, RedisStore, Settings,
    store::{StorageKey, StoreErrorKind, Token},
    testing,
};
use idempotent_tests::{
    redis::{RedisCluster, RedisServer, assuming_durable},
    service::Service,
    store::{claim, key},
    wait::eventually,
};
use tokio::time::{Instant, sleep, timeout};

use super::{
    client::{Client, NAMESPACE, statistic, stored},
    journals::the_worker_finishes_payments,
    lock::locks_and_caches_work,
};

const SURVIVES_A_NODE: [&str; 2] = [
    "cluster-require-full-coverage no",
    RedisCluster::SHORT_NODE_TIMEOUT,
];

pub(crate) async fn store(cluster: &RedisCluster) -> RedisStore {
    let store = assuming_durable()
        .connect_cluster(cluster.urls(), NAMESPACE)
        .await;
    store.unwrap()
}

pub(crate) fn owned_by(cluster: &RedisCluster, node: usize) -> StorageKey {
    let port = cluster.nodes()[node].port();
    let mut keys = (0..100).map(key);
    let owned = keys.find(|key| cluster.owner(&stored(key)).port() == port);
    owned.unwrap()
}

#[tokio::test]
async fn the_keys_of_other_nodes_can_be_used_while_one_node_is_down() {
    let mut cluster = RedisCluster::with(&SURVIVES_A_NODE);
    let store = store(&cluster).await;
    let client = |node| Client {
        store: &store,
        key: owned_by(&cluster, node),
    };
    let (lost, kept) = (client(0), client(1));
    lost.claim(claim(Token::unique())).await.unwrap();
    cluster.nodes_mut()[0].kill();
    let answer = timeout(Duration::from_secs(5), lost.claim(claim(Token::unique()))).await;
    if let Ok(answer) = answer {
        assert_eq!(answer.unwrap_err().kind(), StoreErrorKind::Unavailable);
    }
    let found = timeout(Duration::from_secs(5), kept.claim(claim(Token::unique()))).await;
    found.unwrap().unwrap();
    cluster.nodes_mut()[0].restart();
    eventually("the node is used again", async || {
        let found = timeout(Duration::from_secs(1), lost.claim(claim(Token::unique()))).await;
        matches!(found, Ok(Ok(_)))
    })
    .await;
}

#[tokio::test]
async fn a_cluster_may_be_down_at_the_start_but_wrong_credentials_are_an_error() {
    let mut cluster = RedisCluster::with(&["user app on >secret ~* +@all"]);
    let with = |credentials: &str| {
        let urls = cluster.urls();
        let urls = urls
            .iter()
            .map(|url| url.replace("://", &format!("://{credentials}@")));
        assuming_durable().connect_cluster(urls.collect::<Vec<_>>(), NAMESPACE)
    };
    with("app:secret").await.unwrap();
    let error = with("app:wrong").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Store, "{error}");

    let key = owned_by(&cluster, 0);
    for node in cluster.nodes_mut() {
        node.kill();
    }
    let store = store(&cluster).await;
    let client = Client { store: &store, key };
    let error = client.claim(claim(Token::unique())).await.unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Unavailable);
    for node in cluster.nodes_mut() {
        node.restart();
    }
    eventually("the cluster is used", async || {
        let claimed = timeout(Duration::from_secs(1), client.claim(claim(Token::unique())));
        matches!(claimed.await, Ok(Ok(_)))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stores_and_locks_keep_their_rules_in_a_cluster() {
    let cluster = RedisCluster::start();
    let store = store(&cluster).await;
    testing::contract(async || store.clone()).await;
    locks_and_caches_work(&store).await;
}

/// For example a machine that is gone. The cluster works without it.
#[tokio::test]
async fn an_address_that_never_answers_does_not_hide_the_cluster() {
    let cluster = RedisCluster::start();
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut urls = cluster.urls();
    urls.push(format!("redis://{}", silent.local_addr().unwrap()));
    let store = assuming_durable()
        .connect_cluster(urls, NAMESPACE)
        .await
        .unwrap();
    let client = Client {
        store: &store,
        key: key(1),
    };
    client.claim(claim(Token::unique())).await.unwrap();
}

#[tokio::test]
async fn requests_go_to_the_new_master_while_the_old_one_hangs() {
    let cluster = RedisCluster::with(&SURVIVES_A_NODE);
    let replica = Service::on([store(&cluster).await]).replica();
    let [old, new, other] = cluster.nodes() else {
        panic!("three nodes");
    };
    old.freeze();
    // The cluster has no replicas, so another master takes over the slots.
    for node in [new, other] {
        node.cli(&["CLUSTER", "DELSLOTSRANGE", "0", "5460"]);
    }
    new.cli(&["CLUSTER", "ADDSLOTSRANGE", "0", "5460"]);
    new.cli(&["CLUSTER", "BUMPEPOCH"]);
    let requests = async {
        for n in 0..20 {
            eventually("the request succeeds", async || {
                let reply = replica.spawn_with("/", &n.to_string(), "x").await;
                reply.unwrap().status == 201
            })
            .await;
        }
    };
    timeout(Duration::from_secs(30), requests).await.unwrap();
    assert_eq!(replica.guarded(), [true; 20]);
    old.thaw();
}

/// The probe waits for the hanging master for longer than this grace period.
#[tokio::test]
async fn one_hanging_master_is_no_outage_even_with_a_short_grace_period() {
    let cluster = RedisCluster::start();
    let settings = Settings::default()
        .store_timeout(Duration::from_millis(100))
        .store_grace_period(Duration::from_millis(190));
    let replica = Service::on([store(&cluster).await]).replica_with(settings);
    cluster.nodes()[0].freeze();
    // Sends requests until one has hit the hanging master, and another one a healthy master.
    let mut statuses = Vec::new();
    while !(statuses.contains(&503) && statuses.contains(&201)) {
        let key = statuses.len().to_string();
        let reply = replica.spawn_with("/open", &key, "x").await;
        statuses.push(reply.unwrap().status.as_u16());
        assert!(!replica.guarded().contains(&false), "{statuses:?}");
        assert!(statuses.len() < 30, "{statuses:?}");
    }
    cluster.nodes()[0].thaw();
}

/// The old master still answers `PING`, but rejects each key with `CLUSTERDOWN`.
#[tokio::test]
async fn requests_go_to_the_new_master_while_the_old_one_is_cut_off_from_its_peers() {
    let cluster = RedisCluster::start();
    let replica = Service::on([store(&cluster).await]).replica();
    let [old, new, other] = cluster.nodes() else {
        panic!("three nodes");
    };
    let forget = |node: &RedisServer, peer: &RedisServer| {
        let id = peer.cli(&["CLUSTER", "MYID"]);
        assert_eq!(node.cli(&["CLUSTER", "FORGET", &id]), "OK");
    };
    for peer in [new, other] {
        forget(old, peer);
        forget(peer, old);
    }
    new.cli(&["CLUSTER", "ADDSLOTSRANGE", "0", "5460"]);
    eventually("the old master is cut off", async || {
        old.cli(&["CLUSTER", "INFO"]).contains("cluster_state:fail")
    })
    .await;

    for n in 0..20 {
        eventually("the request succeeds", async || {
            let reply = replica.spawn_with("/", &n.to_string(), "x").await;
            reply.unwrap().status == 201
        })
        .await;
    }
    assert_eq!(replica.guarded(), [true; 20]);
}

#[tokio::test]
async fn a_slot_without_a_master_causes_about_one_reconnection_in_a_second() {
    let cluster = RedisCluster::with(&["cluster-require-full-coverage no"]);
    let store = store(&cluster).await;
    let [lost, kept] = [0, 1].map(|node| Client {
        store: &store,
        key: owned_by(&cluster, node),
    });
    for node in cluster.nodes() {
        node.cli(&["CLUSTER", "DELSLOTSRANGE", "0", "5460"]);
    }
    let connections = || statistic(&cluster.nodes()[1], "total_connections_received");
    let (before, began) = (connections(), Instant::now());
    let clients = [(); 8].map(async |()| {
        while began.elapsed() < Duration::from_secs(3) {
            let error = lost.claim(claim(Token::unique())).await.unwrap_err();
            assert_eq!(error.kind(), StoreErrorKind::Busy, "{error}");
            kept.claim(claim(Token::unique())).await.unwrap();
            sleep(Duration::from_millis(5)).await;
        }
    });
    join_all(clients).await;
    // A reconnection opens two connections to a node, and counting them opens one.
    let reconnections = (connections() - before - 1) / 2;
    let allowed = 2 + began.elapsed().as_secs();
    assert!(
        (1..=allowed).contains(&(reconnections as u64)),
        "{reconnections}"
    );
}

#[tokio::test]
async fn the_worker_finishes_abandoned_payments_on_all_nodes() {
    let cluster = RedisCluster::start();
    the_worker_finishes_payments(&store(&cluster).await, async || {
        for node in cluster.nodes() {
            assert!(node.cli(&["KEYS", "*"]).contains("journals"));
        }
    })
    .await;
}
