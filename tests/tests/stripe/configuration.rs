//! The environment variables of the shop, and its connections.

use std::{process::Stdio, sync::Arc};

use idempotent_tests::{
    example::address,
    tls::{file, server_config},
};
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
};
use tokio_rustls::{
    TlsAcceptor,
    rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
};

use crate::{
    shop::{PATIENT, Shop},
    world::Method,
};

#[tokio::test]
async fn the_shop_does_not_start_with_a_missing_or_wrong_setting() {
    let shop = Shop::start(PATIENT).await;
    for (name, value) in [
        ("NAMESPACE", ""),
        ("NAMESPACE", "not-that-of-the-first-replica"),
        ("STRIPE_SECRET_KEY", ""),
        ("STRIPE_WEBHOOK_SECRET", "whsec_"),
        ("STRIPE_PUBLISHABLE_KEY", "sk_test_shop"),
    ] {
        let mut serve = shop.command();
        let output = serve.arg("serve").env(name, value).output().await.unwrap();
        let errors = String::from_utf8(output.stderr).unwrap();
        assert!(
            !output.status.success() && errors.contains(name),
            "{errors}"
        );
    }
}

#[tokio::test]
async fn two_installations_send_different_keys_for_the_same_request() {
    let mut keys = Vec::new();
    for namespace in ["shop", "shop-eu"] {
        let shop = Shop::start(PATIENT).await;
        if namespace != "shop" {
            shop.kill_replica(0).await;
            let forget = sqlx::query("DELETE FROM installation");
            forget.execute(&shop.pool).await.unwrap();
            shop.start_replica_with(&[("NAMESPACE", namespace)]).await;
        }
        assert_eq!(shop.buy("tea", Method::Card).await.0, 201);
        keys.extend(shop.world.warehouse.keys());
    }
    assert_eq!(keys.len(), 2);
    assert_ne!(keys[0], keys[1]);
}

#[tokio::test]
async fn the_shop_works_with_its_demo_warehouse() {
    let shop = Shop::start(PATIENT).await;
    shop.kill_replica(0).await;
    let mut command = shop.command();
    let command = command.args(["demo-warehouse", "127.0.0.1:0"]);
    let mut warehouse = command.stdout(Stdio::piped()).spawn().unwrap();
    let url = address(&mut warehouse).await;
    shop.start_replica_with(&[("WAREHOUSE_URL", &url)]).await;
    assert_eq!(shop.buy("tea", Method::Card).await.0, 201);
    assert_eq!(shop.buy("vase", Method::Card).await.0, 410);
}

#[tokio::test]
async fn the_shop_reaches_stripe_over_tls_only_with_a_trusted_certificate() {
    let shop = Shop::start(PATIENT).await;
    let url = serve_tls(&shop.world.url).await;
    for (authority, status) in [("authority.pem", 201), ("client.pem", 502)] {
        shop.kill_replica(0).await;
        let variables = [("STRIPE_URL", &*url), ("SSL_CERT_FILE", &file(authority))];
        shop.start_replica_with(&variables).await;
        assert_eq!(shop.buy("tea", Method::Card).await.0, status, "{authority}");
    }
}

/// Returns an `https` address that forwards to this `http` address.
async fn serve_tls(url: &str) -> String {
    let chain = vec![CertificateDer::from_pem_file(file("server.pem")).unwrap()];
    let key = PrivateKeyDer::from_pem_file(file("server-key.pem")).unwrap();
    let config = server_config().with_no_client_auth();
    let acceptor = TlsAcceptor::from(Arc::new(config.with_single_cert(chain, key).unwrap()));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let own_url = format!("https://{}", listener.local_addr().unwrap());
    let target = url.strip_prefix("http://").unwrap().to_owned();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            if let Ok(mut client) = acceptor.accept(stream).await {
                let mut server = TcpStream::connect(&target).await.unwrap();
                tokio::spawn(async move { copy_bidirectional(&mut client, &mut server).await });
            }
        }
    });
    own_url
}
