//! `#[idempotent(workflow)]` on every shape of handler, and beside other attributes.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use axum::{
    Extension, Json, Router,
    extract::{FromRequestParts, State},
    http::StatusCode,
    routing::{MethodRouter, post},
};
use idempotent_runtime::{
    BoxError, Caller, IdempotencyRuntime, MemoryStore,
    handler::{Idempotent, WorkflowFuture},
    idempotent,
    workflow::{Steps, Workflow},
};
use idempotent_tests::http::{keyed, send};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Double(u32);

impl Workflow for Double {
    const NAME: &str = "double";
    type State = ();
    type Response = Json<u32>;

    async fn run(self, (): &(), _: &mut Steps) -> Result<Json<u32>, BoxError> {
        Ok(Json(self.0 * 2))
    }
}

/// Checks that the route runs `Double(21)`, and replays its response.
async fn doubles(route: MethodRouter) {
    let builder = IdempotencyRuntime::builder(Caller::shared()).store(MemoryStore::new());
    let runtime = builder.workflow::<Double>(()).build().unwrap();
    let app = Router::new().route("/", route).layer(Extension(runtime));
    for is_replay in [false, true] {
        let reply = send(&app, keyed("/", "key", "21")).await;
        assert_eq!((&*reply.text(), reply.is_replay()), ("42", is_replay));
    }
}

#[tokio::test]
async fn each_return_type() {
    type Fallible<T> = Result<T, StatusCode>;
    #[idempotent(workflow)]
    async fn plain() -> Double {
        Double(21)
    }
    #[idempotent(workflow)]
    async fn alias(body: String) -> Fallible<Double> {
        Ok(Double(body.parse().map_err(|_| StatusCode::BAD_REQUEST)?))
    }
    #[idempotent(workflow)]
    async fn opaque(Json(n): Json<u32>) -> impl Workflow {
        Double(n)
    }
    #[idempotent(workflow)]
    async fn opaque_error(Json(n): Json<u32>) -> Result<Double, impl axum::response::IntoResponse> {
        (n > 0).then_some(Double(n)).ok_or(StatusCode::BAD_REQUEST)
    }
    /// The error is never stored, so a redirect needs no verdict.
    #[idempotent(workflow)]
    async fn redirect(Json(n): Json<u32>) -> Result<Double, axum::response::Redirect> {
        Ok(Double(n))
    }
    for route in [
        post(plain),
        post(alias),
        post(opaque),
        post(opaque_error),
        post(redirect),
    ] {
        doubles(route).await;
    }
}

#[tokio::test]
async fn generic_handlers() {
    #[idempotent(workflow)]
    async fn any<W: Workflow>(Json(workflow): Json<W>) -> W {
        workflow
    }
    #[idempotent(workflow, subject = String::from("customer"))]
    async fn converted<T, E>(Json(body): Json<T>) -> Result<Double, E>
    where
        T: DeserializeOwned + Into<u32>,
    {
        Ok(Double(body.into()))
    }
    #[idempotent(workflow)]
    async fn constant<const N: u32>() -> Double {
        Double(N)
    }
    doubles(post(any::<Double>)).await;
    doubles(post(converted::<u8, StatusCode>)).await;
    doubles(post(constant::<21>)).await;
}

#[tokio::test]
async fn a_function_of_a_trait() {
    trait Api {
        fn double(
            body: Idempotent<Json<u32>>,
        ) -> WorkflowFuture<impl Future<Output = Double> + Send + 'static>;
    }
    struct Service;
    impl Api for Service {
        #[idempotent(workflow)]
        async fn double(Json(n): Json<u32>) -> Double {
            Double(n)
        }
    }
    doubles(post(Service::double)).await;
}

#[tokio::test]
async fn an_extractor_of_the_user_may_have_the_name_steps() {
    #[derive(FromRequestParts)]
    struct Steps;
    #[idempotent(workflow)]
    async fn h(_: Steps, Json(n): Json<u32>) -> Double {
        Double(n)
    }
    doubles(post(h)).await;
}

#[tokio::test]
async fn a_unit_test_gets_the_workflow_without_a_runtime() {
    #[idempotent(workflow, subject = user)]
    async fn h(State(user): State<u32>, Json(n): Json<u32>) -> Result<Double, StatusCode> {
        (n > 0).then_some(Double(n)).ok_or(StatusCode::BAD_REQUEST)
    }
    let call = |n: u32| h(State(1), Json(n).into());
    assert_eq!(call(21).into_inner().await, Ok(Double(21)));
    assert_eq!(call(0).into_inner().await, Err(StatusCode::BAD_REQUEST));
}

#[tokio::test]
async fn beside_instrument() {
    #[tracing::instrument(ret, err(Debug))]
    #[idempotent(workflow, subject = n)]
    async fn above(Json(n): Json<u32>) -> Result<Double, StatusCode> {
        Ok(Double(n))
    }
    #[idempotent(workflow, subject = n)]
    #[tracing::instrument(ret, err(Debug))]
    async fn below(Json(n): Json<u32>) -> Result<Double, StatusCode> {
        Ok(Double(n))
    }
    doubles(post(above)).await;
    doubles(post(below)).await;
}

#[tokio::test]
async fn above_debug_handler() {
    #[idempotent(workflow)]
    #[axum::debug_handler(state = ())]
    async fn plain(State(()): State<()>, Json(n): Json<u32>) -> Double {
        Double(n)
    }
    #[idempotent(workflow)]
    #[axum::debug_handler]
    async fn fallible(Json(n): Json<u32>) -> Result<Double, StatusCode> {
        Ok(Double(n))
    }
    doubles(post(plain)).await;
    doubles(post(fallible)).await;
}
