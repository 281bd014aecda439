//! Checks types by their names. A name can be an alias, so the module `checks` lets the compiler
//! check the types again.

use proc_macro2::{Ident, Span, TokenStream, TokenTree};
use quote::ToTokens;
use syn::{
    Error, GenericArgument, Generics, Lifetime, ParenthesizedGenericArguments, PathArguments,
    TraitBound, Type, TypeFnPtr, TypeReference, TypeTuple,
    visit::{Visit, visit_trait_bound, visit_type_reference},
};

/// Response types of other crates that are streams, so they cannot be sent a second time. They are
/// recognized by their names, because the runtime does not depend on these crates.
const NEVER_REPLAYABLE: [&str; 4] = ["AsyncReadBody", "FileStream", "ReaderStream", "StreamBody"];

/// The name of a type without its path and parameters: `Json` for `axum::Json<Order>`.
pub(crate) fn name(ty: &Type) -> Option<&Ident> {
    match ty {
        Type::Group(group) => name(&group.elem),
        Type::Paren(paren) => name(&paren.elem),
        Type::Path(path) => path.path.segments.last().map(|segment| &segment.ident),
        _ => None,
    }
}

/// True if the type has the name of the runtime's `Steps`. It may also be a type of the user.
pub(crate) fn may_be_steps(ty: &Type) -> bool {
    name(ty).is_some_and(|name| name == "Steps") && !contains_impl(ty)
}

/// True if the type contains `impl Trait`. Generated code cannot repeat such a type, because each
/// `impl Trait` is a different type.
pub(crate) fn contains_impl(ty: &Type) -> bool {
    contains_ident(ty.to_token_stream(), "impl")
}

/// True if the whole type is an `impl Trait`.
pub(crate) fn is_impl(ty: &Type) -> bool {
    match ty {
        Type::Group(group) => is_impl(&group.elem),
        Type::Paren(paren) => is_impl(&paren.elem),
        _ => matches!(ty, Type::ImplTrait(_)),
    }
}

pub(crate) fn contains_ident(tokens: TokenStream, name: &str) -> bool {
    find_ident(tokens, name).is_some()
}

pub(crate) fn find_ident(tokens: TokenStream, name: &str) -> Option<Ident> {
    tokens.into_iter().find_map(|token| match token {
        TokenTree::Ident(ident) if ident == name => Some(ident),
        TokenTree::Group(group) => find_ident(group.stream(), name),
        _ => None,
    })
}

/// The types that become the body of the response: `Json<T>` and `E` for
/// `Result<(StatusCode, Json<T>), E>`. A tuple stays whole if `keep` returns true for it.
pub(crate) fn responses(ty: &Type, keep: fn(&TypeTuple) -> bool) -> Vec<&Type> {
    let responses = |ty| responses(ty, keep);
    if let Type::Path(path) = ty
        && let Some(last) = path.path.segments.last()
        && last.ident == "Result"
        && let PathArguments::AngleBracketed(arguments) = &last.arguments
    {
        let types = arguments.args.iter().filter_map(|argument| match argument {
            GenericArgument::Type(ty) => Some(ty),
            _ => None,
        });
        return types.flat_map(responses).collect();
    }
    match ty {
        Type::Group(group) => responses(&group.elem),
        Type::Paren(paren) => responses(&paren.elem),
        Type::Tuple(tuple) if !keep(tuple) => tuple.elems.last().map(responses).unwrap_or_default(),
        _ => vec![ty],
    }
}

/// True for a response that carries its verdict, such as `(Verdict, Redirect)`.
pub(crate) fn has_verdict(tuple: &TypeTuple) -> bool {
    tuple
        .elems
        .iter()
        .filter_map(name)
        .any(|name| name == "Verdict")
}

/// Returns an error if the response is a stream, which cannot be stored and sent again.
pub(crate) fn never_replayable(returned: &Type) -> Option<Error> {
    let name = responses(returned, |_| false).into_iter().find_map(|ty| {
        let name = name(ty)?;
        let is_stream = NEVER_REPLAYABLE.iter().any(|never| name == never);
        (is_stream || (name == "Sse" && contains_impl(ty))).then_some(name)
    })?;
    let message = format!(
        "`#[idempotent]` can't store and replay a response of the type `{name}`: return a response that can be stored, \
         e.g. `(StatusCode, Json<T>)`, or write `#[non_idempotent(\"why\")]` instead of `#[idempotent]`"
    );
    Some(Error::new_spanned(name, message))
}

/// Returns an error if an argument of this type borrows from the request. The handler may run
/// longer than the request, because it also finishes if the client disconnects.
pub(crate) fn find_borrow(ty: &Type, generics: &Generics) -> Option<Error> {
    if let Type::Reference(reference) = ty
        && reference.mutability.is_some()
        && may_be_steps(&reference.elem)
    {
        return Some(Error::new_spanned(
            ty,
            "a handler can't take `Steps`: move the steps into `Workflow::run`, \
             and return the workflow from a handler with `#[idempotent(workflow)]`",
        ));
    }
    let mut search = BorrowSearch {
        generics,
        found: None,
    };
    search.visit_type(ty);
    Some(Error::new(
        search.found?,
        "an `#[idempotent]` handler can't borrow its arguments, because it may run longer than the request: \
         take an owned type, e.g. `String` instead of `&str`",
    ))
}

struct BorrowSearch<'a> {
    generics: &'a Generics,
    found: Option<Span>,
}

impl<'ast> Visit<'ast> for BorrowSearch<'_> {
    fn visit_lifetime(&mut self, lifetime: &'ast Lifetime) {
        // `Handler::new` has already reported each lifetime parameter of the handler.
        let is_parameter = self
            .generics
            .lifetimes()
            .any(|param| param.lifetime == *lifetime);
        if lifetime.ident != "static" && !is_parameter {
            self.found.get_or_insert_with(|| lifetime.span());
        }
    }

    fn visit_type_reference(&mut self, reference: &'ast TypeReference) {
        if reference.lifetime.is_none() {
            self.found.get_or_insert(reference.and_token.span);
        }
        visit_type_reference(self, reference);
    }

    // These types borrow nothing, although they contain a `&` or a lifetime: `fn(&str)`,
    // `dyn Fn(&str)` and `dyn for<'a> Visit<'a>`.
    fn visit_type_fn_ptr(&mut self, _: &'ast TypeFnPtr) {}
    fn visit_parenthesized_generic_arguments(&mut self, _: &'ast ParenthesizedGenericArguments) {}
    fn visit_trait_bound(&mut self, bound: &'ast TraitBound) {
        if bound.lifetimes.is_none() {
            visit_trait_bound(self, bound);
        }
    }
}
