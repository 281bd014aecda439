//! `#[cfg]` on an argument or a generic parameter.
//!
//! `#[idempotent]` wraps the last argument, so it must know which argument is the last. This can
//! depend on a condition that only the compiler can evaluate. So the expansion contains the
//! function twice: once for the case that the first condition is true, and once for the case that
//! it is false. The compiler keeps one of the two functions and expands its `#[idempotent]`. This
//! expansion does the same with the next condition.

use proc_macro2::TokenStream;
use quote::ToTokens;
use syn::{Attribute, FnArg, GenericParam, Meta, Signature, Token, punctuated::Punctuated};

use crate::attributes;

/// Applies the first `#[cfg]` or `#[cfg_attr]` in the signature, as if its condition had the value
/// `holds`. Returns the condition.
pub(crate) fn resolve_first(sig: &mut Signature, holds: bool) -> Option<TokenStream> {
    resolve(&mut sig.generics.params, attrs_of_parameter, holds)
        .or_else(|| resolve(&mut sig.inputs, attrs_of_argument, holds))
}

fn resolve<T>(
    list: &mut Punctuated<T, Token![,]>,
    attrs_of: fn(&mut T) -> &mut Vec<Attribute>,
    holds: bool,
) -> Option<TokenStream> {
    let has_condition = |attr: &Attribute| condition(attr).is_some();
    let index = list
        .iter_mut()
        .position(|element| attrs_of(element).iter().any(has_condition))?;
    let attrs = attrs_of(list.get_mut(index)?);
    let place = attrs.iter().position(has_condition)?;
    let attr = attrs.remove(place);
    if let Some((_, conditional)) = attributes::conditional(&attr) {
        if holds {
            attrs.splice(place..place, conditional);
        }
    } else if !holds {
        let mut indexes = 0..;
        list.retain(|_| indexes.next() != Some(index));
    }
    condition(&attr)
}

/// The condition of `#[cfg(condition)]` or `#[cfg_attr(condition, ..)]`.
fn condition(attr: &Attribute) -> Option<TokenStream> {
    match &attr.meta {
        Meta::List(list) if list.path.is_ident("cfg") => Some(list.tokens.clone()),
        _ => Some(attributes::conditional(attr)?.0.into_token_stream()),
    }
}

fn attrs_of_parameter(parameter: &mut GenericParam) -> &mut Vec<Attribute> {
    match parameter {
        GenericParam::Lifetime(parameter) => &mut parameter.attrs,
        GenericParam::Type(parameter) => &mut parameter.attrs,
        GenericParam::Const(parameter) => &mut parameter.attrs,
    }
}

fn attrs_of_argument(argument: &mut FnArg) -> &mut Vec<Attribute> {
    match argument {
        FnArg::Receiver(argument) => &mut argument.attrs,
        FnArg::Typed(argument) => &mut argument.attrs,
    }
}
