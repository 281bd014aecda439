//! What `#[idempotent]` adds to the OpenAPI documents of utoipa and aide.
#![expect(
    clippy::indexing_slicing,
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "a test fails by panicking"
)]
#![expect(clippy::duplicate_mod, reason = "the same tests run over each library")]

#[path = "."]
mod version_5 {
    use utoipa5 as utoipa;
    mod with_utoipa;
}

#[path = "."]
mod version_6 {
    use ::utoipa;
    mod with_utoipa;
}

mod with_aide;
mod document;
mod every_route;
