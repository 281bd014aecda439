//! Expands `#[non_idempotent("why")]`, which documents why a handler does not need `#[idempotent]`.

use proc_macro2::{Span, TokenStream};
use quote::quote;
use syn::{Error, LitStr, Result};

use crate::{attributes, function::Function};

/// Returns the unchanged function, and a compile error for each mistake.
pub(crate) fn attribute(reason: TokenStream, item: &TokenStream) -> TokenStream {
    let errors = [check_reason(reason), check_item(item.clone())];
    let errors = errors
        .into_iter()
        .filter_map(Result::err)
        .map(Error::into_compile_error);
    quote!(#item #(#errors)*)
}

fn check_reason(reason: TokenStream) -> Result<()> {
    const MESSAGE: &str =
        "say why a retry may run this handler again: `#[non_idempotent(\"it only reads\")]`";
    if reason.is_empty() {
        return Err(Error::new(Span::call_site(), MESSAGE));
    }
    let reason: LitStr = syn::parse2(reason).map_err(|error| Error::new(error.span(), MESSAGE))?;
    if reason.value().trim().is_empty() {
        return Err(Error::new(reason.span(), MESSAGE));
    }
    Ok(())
}

fn check_item(item: TokenStream) -> Result<()> {
    let function: Function = syn::parse2(item).map_err(|error| {
        Error::new(
            error.span(),
            format!("`#[non_idempotent]` goes on a handler function: {error}"),
        )
    })?;
    attributes::conflict(&function.attrs, "non_idempotent").map_or(Ok(()), Err)
}
