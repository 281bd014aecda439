//! Pages and a JSON API for operators: see what is stuck, manage workflows, and decide unknown
//! outcomes.
//!
//! Mount an [`Admin`] in your service. [The guide](crate::guide::admin) describes the pages, the
//! JSON API and their protection.

mod access;
mod overview;
mod journal_list;
mod lookup;
mod search;
mod miss;
mod reference;
mod similar;
mod address;
mod typed_text;
mod request;
mod request_page;
mod search_fields;
mod request_view;
mod steering;
mod decision;
#[cfg(feature = "messages")]
mod outbox;
mod journal_view;
mod page;
mod own_pauses;
mod notice;
mod cookie;
mod operator;
mod problem;

use std::{fmt, sync::Arc};

use axum::{
    Router,
    extract::OriginalUri,
    http::{header::CONTENT_TYPE, request::Parts},
    middleware::{from_fn, from_fn_with_state, map_response},
    response::{IntoResponse, Redirect},
    routing::{get, post},
};
use futures_util::{FutureExt as _, TryFutureExt as _};

pub use self::operator::Operator;
use crate::runtime::IdempotencyRuntime;
#[cfg(feature = "messages")]
use crate::{database::SqlDatabase, messages::Outbox};

const STYLE: &str = include_str!("../../templates/admin/style.css");
const SCRIPT: &str = include_str!("../../templates/admin/script.js");

/// Builds the router with the pages and the JSON API.
///
/// ```
/// use axum::{
///     Router,
///     http::{StatusCode, request::Parts},
/// };
/// use idempotent_runtime::{
///     IdempotencyRuntime,
///     admin::{Admin, Operator},
/// };
///
/// /// Your authentication middleware inserts this value.
/// #[derive(Clone)]
/// struct Staff {
///     email: String,
/// }
///
/// fn mount(app: Router, runtime: IdempotencyRuntime) -> Router {
///     let admin = Admin::new(runtime, async |request: Parts| {
///         let staff = request.extensions.get::<Staff>();
///         staff
///             .map(|staff| Operator::reader(&staff.email))
///             .ok_or(StatusCode::FORBIDDEN)
///     });
///     app.nest_service("/admin", admin.into_router())
/// }
/// ```
#[derive(Clone)]
#[must_use]
pub struct Admin {
    runtime: IdempotencyRuntime,
    authorize: access::Authorize,
    #[cfg(feature = "messages")]
    outbox: Option<Arc<dyn outbox::AnyOutbox>>,
}

impl Admin {
    /// Creates the admin pages for this runtime. They show the keys and the
    /// [journals](crate::guide::glossary#workflows) of all callers.
    ///
    /// `authorize` gets the head of every request, and returns the [`Operator`] who has sent it.
    /// If it returns an error, that error is the response: for example a 403, or a redirect to your
    /// login page.
    pub fn new<F, Fut, Rejection>(runtime: IdempotencyRuntime, authorize: F) -> Self
    where
        F: Fn(Parts) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Operator, Rejection>> + Send + 'static,
        Rejection: IntoResponse + 'static,
    {
        Self {
            runtime,
            authorize: Arc::new(move |parts| {
                authorize(parts).map_err(Rejection::into_response).boxed()
            }),
            #[cfg(feature = "messages")]
            outbox: None,
        }
    }

    /// Also shows this outbox, with its stuck and dead events. A second call replaces the outbox.
    #[cfg(feature = "messages")]
    pub fn outbox<DB: SqlDatabase>(mut self, outbox: Outbox<DB>) -> Self {
        self.outbox = Some(Arc::new(outbox));
        self
    }

    /// Returns the router. Mount it at any path with [`Router::nest_service`], which serves this
    /// path with and without a trailing slash.
    pub fn into_router(self) -> Router {
        // All pages are in one directory and use relative links. So they need not know the path of
        // the router, which can have parameters or be rewritten by a proxy.
        let pages = Router::new()
            .route("/overview", get(overview::page))
            .route("/journals", get(journal_list::page))
            .route("/request", get(request::page).post(request::decide))
            .route("/workflow", get(request::page).post(request::steer))
            .route("/lookup", get(lookup::page).post(lookup::submit));
        #[cfg(feature = "messages")]
        let pages = pages.route("/outbox", get(outbox::page).post(outbox::submit));
        let router = pages
            .route_layer(from_fn_with_state(self.clone(), page::show_problem))
            .route("/", get(redirect_to_overview))
            // A layer that trims trailing slashes makes `/admin/` look like `/admin`. The redirect
            // then leads a browser to `/admin/admin/overview`.
            .route(
                "/{root}/overview",
                get(async || Redirect::to("../overview")),
            )
            .route("/style.css", get(([(CONTENT_TYPE, "text/css")], STYLE)))
            .route(
                "/script.js",
                get(([(CONTENT_TYPE, "text/javascript")], SCRIPT)),
            )
            .route("/api/overview", get(overview::json))
            .route("/api/journals", get(journal_list::json))
            .route("/api/request", get(request::json).post(decision::json))
            .route("/api/workflow", post(steering::json))
            .route("/api/lookup", post(lookup::json));
        #[cfg(feature = "messages")]
        let router = router.route("/api/outbox", get(outbox::json).post(outbox::submit_json));
        router
            .route_layer(from_fn(access::reject_cross_origin))
            .route_layer(from_fn_with_state(
                Arc::clone(&self.authorize),
                access::require_operator,
            ))
            .route_layer(map_response(access::add_security_headers))
            .with_state(self)
    }
}

impl fmt::Debug for Admin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Admin").finish_non_exhaustive()
    }
}

async fn redirect_to_overview(OriginalUri(uri): OriginalUri) -> Redirect {
    match uri.path().rsplit('/').next() {
        None | Some("") => Redirect::to("overview"),
        // Without `./`, a path parameter such as `https:host` would lead to another site.
        Some(last_segment) => Redirect::to(&format!("./{last_segment}/overview")),
    }
}
