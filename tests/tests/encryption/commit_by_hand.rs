//! A `COMMIT` by hand leaves only a claim, and with a key a claim has no real fingerprint.

use std::sync::Arc;

use axum::http::StatusCode;
use idempotent_runtime::{ErrorKind, operator::Decision};
use idempotent_tests::postgres::PostgresDatabase;

use super::{
    replica::Replica,
    stores::{self, AnyStore},
};

#[tokio::test]
async fn each_payload_has_an_unknown_outcome_and_an_operator_can_only_free_the_key() {
    let database = PostgresDatabase::new().await;
    let store: AnyStore = Arc::new(stores::postgres(database.pool(4)).await);
    let owner = Replica::encrypting(&store);
    let first = owner.send_with_key("/postgres", "k", "COMMIT").await;
    assert!(first.status.is_server_error(), "{first:?}");
    let id = owner.id("/postgres", "k").await;

    for replica in [&owner, &Replica::new(&store, None)] {
        for decision in [Decision::close(StatusCode::OK, 1), Decision::step_result(1)] {
            let error = replica.decide(id, decision).await.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidArgument);
        }
        for body in ["COMMIT", "tea"] {
            let retry = replica.send_with_key("/postgres", "k", body).await;
            retry.assert_fresh(409);
            assert_eq!(retry.problem(), "urn:idempotency:outcome-unknown");
        }
    }
    owner.decide(id, Decision::NoEffect).await.unwrap();
    owner
        .send_with_key("/postgres", "k", "tea")
        .await
        .assert_fresh(201);
}
