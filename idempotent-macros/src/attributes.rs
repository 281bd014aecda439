//! The other attributes of the handler, such as `#[doc]`. `#[idempotent]` generates an outer
//! function, which Axum calls, and an inner function, which is the user's handler. Each attribute
//! is put on one of them.

use darling::ast::NestedMeta;
use syn::{Attribute, Error, Meta, Path, parse_quote};

/// These attributes are put on the outer function, because they concern its callers and its
/// documentation. Lint levels, such as `allow`, also apply to the inner function, because the outer
/// function contains it.
const OUTER: [&str; 8] = [
    "doc",
    "cfg",
    "deprecated",
    "allow",
    "warn",
    "deny",
    "forbid",
    "expect",
];

/// True if the attribute is put on the generated outer function. Unknown attributes stay on the
/// user's own function, because they may read its arguments or rewrite its body.
pub(crate) fn is_outer(attr: &Attribute, is_plain_handler: bool) -> bool {
    let path = path(attr);
    // `debug_handler` would reject an inner function that takes a `Tx` or returns a workflow.
    OUTER.iter().any(|name| path.is_ident(name))
        || (!is_plain_handler && ends_with(&path, "debug_handler"))
}

/// True for `#[utoipa::path(..)]`. This attribute reads the signature that the user has written,
/// and `#[idempotent]` changes the signature. So this attribute must always be expanded first.
pub(crate) fn is_utoipa(attr: &Attribute) -> bool {
    let path = path(attr);
    path.segments.len() > 1 && ends_with(&path, "path")
}

/// Returns an error if the function also has another `#[idempotent]` or `#[non_idempotent]`. `own`
/// is the name of the attribute that is being expanded.
pub(crate) fn conflict(attrs: &[Attribute], own: &str) -> Option<Error> {
    let has = |name| attrs.iter().find(|attr| ends_with(attr.path(), name));
    if let Some(attr) = has(own) {
        let message = format!("`#[{own}]` is applied twice: remove one of them");
        return Some(Error::new_spanned(attr.path(), message));
    }
    let other = has("idempotent").or_else(|| has("non_idempotent"))?;
    let message =
        "a handler is `#[idempotent]` or `#[non_idempotent]`, not both: remove one of them";
    Some(Error::new_spanned(other.path(), message))
}

/// Splits `#[cfg_attr(condition, a, b)]` into an attribute for `a` and one for `b`, because `a` may
/// belong to the outer function and `b` to the inner one.
pub(crate) fn split(attr: Attribute) -> Vec<Attribute> {
    let Some((condition, attrs)) = conditional(&attr) else {
        return vec![attr];
    };
    let attrs = attrs.iter().map(|Attribute { meta, .. }| meta);
    attrs
        .map(|attr| parse_quote!(#[cfg_attr(#condition, #attr)]))
        .collect()
}

/// For `#[cfg_attr(condition, a, b)]`, returns the condition and the attributes `#[a]` and `#[b]`.
pub(crate) fn conditional(attr: &Attribute) -> Option<(NestedMeta, Vec<Attribute>)> {
    let Meta::List(list) = &attr.meta else {
        return None;
    };
    if !list.path.is_ident("cfg_attr") {
        return None;
    }
    let mut parts = NestedMeta::parse_meta_list(list.tokens.clone())
        .ok()?
        .into_iter();
    Some((
        parts.next()?,
        parts.map(|attr| parse_quote!(#[#attr])).collect(),
    ))
}

/// Returns the path `a` for `#[a]` and for `#[cfg_attr(condition, a)]`.
fn path(attr: &Attribute) -> Path {
    let conditional = conditional(attr).and_then(|(_, attrs)| attrs.into_iter().next());
    conditional.as_ref().unwrap_or(attr).path().clone()
}

fn ends_with(path: &Path, name: &str) -> bool {
    path.segments
        .last()
        .is_some_and(|segment| segment.ident == name)
}
