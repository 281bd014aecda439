//! `#[idempotent]` depends on no name in scope, and takes none.

use axum::{Json, Router, extract::State, routing::post};
use idempotent_runtime::idempotent;
use idempotent_tests::replay::{Post, protected};

mod user_names {
    #![allow(
        dead_code,
        unused_macros,
        reason = "names that are only there to be in the way"
    )]

    type Result<T> = ::core::result::Result<T, ()>;
    struct Option;
    struct String;
    struct Some;
    struct None;
    struct Ok;
    struct Box;
    struct HandlerFuture;
    struct Idempotent;
    struct Options;
    struct Future;
    struct Probe;
    struct Duration;
    enum Response {
        A,
    }
    mod std {}
    mod core {}
    mod check {}
    mod axum {}
    mod idempotent_runtime {}
    macro_rules! concat {
        () => {
            compile_error!("the user's own")
        };
    }
    macro_rules! module_path {
        () => {
            compile_error!("the user's own")
        };
    }

    #[::idempotent_runtime::idempotent(
        subject = 3 + 4,
        name = "n",
        retention = "2h",
        wait = "1s",
        lease = "1s",
        on_store_failure = "open"
    )]
    pub(super) async fn h(
        ::axum::Json(n): ::axum::Json<u8>,
    ) -> ::core::result::Result<::axum::Json<u8>, ::axum::http::StatusCode> {
        ::core::result::Result::Ok(::axum::Json(n))
    }

    #[::idempotent_runtime::idempotent(required)]
    pub(super) async fn opaque() -> impl ::axum::response::IntoResponse {
        "opaque"
    }
}

#[tokio::test]
async fn the_users_own_names() {
    let router = protected(Router::new().route("/h", post(user_names::h)));
    assert_eq!(
        Post::json("/h", "5").runs_and_replays(&router).await.body,
        "5"
    );
    let router = protected(Router::new().route("/o", post(user_names::opaque)));
    assert_eq!(
        Post::json("/o", "").send(&router, Some("names")).await.body,
        "opaque"
    );
}

#[tokio::test]
async fn a_handler_named_like_an_argument() {
    #[idempotent(subject = login)]
    async fn login(Json(login): Json<String>) -> String {
        login
    }
    #[idempotent]
    async fn both(
        State(both): State<()>,
        uri: axum::http::Uri,
        Json(arg1): Json<String>,
    ) -> String {
        let () = both;
        format!("{uri}{arg1}")
    }
    let router = protected(Router::new().route("/login", post(login)));
    assert_eq!(
        Post::json("/login", "\"me\"")
            .runs_and_replays(&router)
            .await
            .body,
        "me"
    );
    let router = protected(Router::new().route("/both", post(both)));
    assert_eq!(
        Post::json("/both", "\"me\"")
            .runs_and_replays(&router)
            .await
            .body,
        "/bothme"
    );
}

#[tokio::test]
async fn arguments_named_like_the_expansions() {
    #[idempotent(subject = format!("{keyed}{}{response}", subject.len()))]
    async fn request(
        axum::extract::Path(keyed): axum::extract::Path<u8>,
        axum::extract::Query(subject): axum::extract::Query<Vec<(String, String)>>,
        _: axum::http::Uri,
        Json(response): Json<u8>,
    ) -> impl axum::response::IntoResponse {
        format!("{keyed} {} {response}", subject.len())
    }
    let router = protected(Router::new().route("/{n}", post(request)));
    assert_eq!(
        Post::json("/1?a=b", "5")
            .runs_and_replays(&router)
            .await
            .body,
        "1 1 5"
    );
}

mod lower_case {
    #![allow(
        dead_code,
        non_upper_case_globals,
        reason = "names that are only there to be in the way"
    )]

    use axum::{Json, extract::Path, http::HeaderMap, response::IntoResponse};
    use idempotent_runtime::{Tx, idempotent};

    macro_rules! constants {
        ($($name:ident)*) => { $(const $name: u8 = 0;)* };
    }
    constants!(arg0 arg1 body call future handler headers last options run subject);
    static carried: u8 = 0;
    static keyed: u8 = 0;
    static request: u8 = 0;
    static response: u8 = 0;

    /// Named like a module of the runtime.
    mod check {
        pub(super) type AuditTx = axum::http::Method;
        pub(super) type Order = u8;
    }

    #[idempotent]
    pub(super) async fn nothing() {}

    #[idempotent(subject = user)]
    pub(super) async fn opaque(
        _: HeaderMap,
        Path(user): Path<u8>,
        _body: String,
    ) -> impl IntoResponse {
        user.to_string()
    }

    #[idempotent(transaction = db, subject = user)]
    pub(super) async fn transaction(
        Path(user): Path<u8>,
        _: check::AuditTx,
        db: Tx<sqlx::Postgres>,
        Json(order): Json<check::Order>,
    ) -> Json<check::Order> {
        drop(db);
        Json(order + user)
    }
}

#[tokio::test]
async fn statics_constants_and_modules_of_any_name() {
    let router = Router::new()
        .route("/{user}", post(lower_case::opaque).put(lower_case::nothing))
        .route("/{user}/orders", post(lower_case::transaction));
    let router = protected(router);
    assert_eq!(
        Post::json("/7", "").runs_and_replays(&router).await.body,
        "7"
    );
}

#[tokio::test]
async fn an_attribute_above_sees_the_names_of_the_arguments() {
    #[tracing::instrument(skip(_headers, body), fields(length = body.len()))]
    #[idempotent]
    async fn h(_headers: axum::http::HeaderMap, body: String) -> String {
        body
    }
    let router = protected(Router::new().route("/h", post(h)));
    assert_eq!(
        Post::json("/h", "5").runs_and_replays(&router).await.body,
        "5"
    );
}

mod user_traits {
    #![expect(dead_code, reason = "methods that are only there to be in the way")]

    /// Methods that every type has.
    pub(super) trait Everywhere {
        fn verdict(&self) {}
        fn then(&self) {}
        fn required(&self) {}
        fn into_response(self)
        where
            Self: Sized,
        {
        }
    }
    impl<T: ?Sized> Everywhere for T {}
}

#[tokio::test]
async fn traits_of_the_users_own() {
    use user_traits::Everywhere as _;

    #[idempotent(required, subject = check)]
    async fn check(Json(check): Json<u8>) -> Result<Json<u8>, axum::http::StatusCode> {
        Ok(Json(check))
    }
    #[idempotent]
    async fn verdict(body: String) -> impl axum::response::IntoResponse {
        body.verdict();
        body
    }
    let router = protected(
        Router::new()
            .route("/check", post(check))
            .route("/verdict", post(verdict)),
    );
    assert_eq!(
        Post::json("/check", "5")
            .send(&router, Some("traits"))
            .await
            .body,
        "5"
    );
    assert_eq!(
        Post::json("/verdict", "5")
            .runs_and_replays(&router)
            .await
            .body,
        "5"
    );
}

#[tokio::test]
async fn raw_identifiers() {
    #[idempotent(subject = r#type)]
    async fn r#match(Json(r#type): Json<u8>) -> String {
        r#type.to_string()
    }
    #[idempotent(subject = format!("{plain}{type}", type = r#type))]
    async fn r#move(
        axum::extract::Path(r#type): axum::extract::Path<u8>,
        Json(r#plain): Json<u8>,
    ) -> String {
        (r#type + plain).to_string()
    }
    #[idempotent]
    async fn never_raw(_self: axum::http::Method, Json(_crate): Json<u8>) -> &'static str {
        "never raw"
    }
    let router = protected(
        Router::new()
            .route("/never-raw", post(never_raw))
            .route("/m", post(r#match))
            .route("/v/{n}", post(r#move)),
    );
    assert_eq!(
        Post::json("/m", "5").runs_and_replays(&router).await.body,
        "5"
    );
    assert_eq!(
        Post::json("/v/2", "5").runs_and_replays(&router).await.body,
        "7"
    );
    let answer = Post::json("/never-raw", "5")
        .runs_and_replays(&router)
        .await;
    assert_eq!(answer.body, "never raw");
}
