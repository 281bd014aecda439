//! Checks that a function can be an `#[idempotent]` handler, for example that it is `async`.

use proc_macro2::{Delimiter, Ident, Span, TokenStream, TokenTree};
use quote::{ToTokens, format_ident, quote};
use syn::{Error, ReturnType, Safety, Type, parse_quote, spanned::Spanned};

use crate::{
    arguments::{self, Argument},
    attributes,
    function::Function,
    options::{AttributeOptions, all_of},
    subject, types,
};

/// Axum implements `Handler` for functions with up to this many arguments.
const MAX_ARGUMENTS: usize = 16;

/// A function that Axum can call, and the options of its attribute.
pub(crate) struct Handler {
    pub(crate) options: AttributeOptions,
    pub(crate) function: Function,
    pub(crate) arguments: Vec<Argument>,
    /// The declared return type.
    pub(crate) returned: Type,
}

impl Handler {
    /// Checks the function. Mistakes that do not prevent the expansion are added to `errors`.
    ///
    /// # Errors
    /// All mistakes that prevent the expansion, combined into one error.
    pub(crate) fn new(
        mut options: AttributeOptions,
        function: Function,
        errors: &mut Vec<Error>,
    ) -> syn::Result<Self> {
        let sig = &function.sig;
        let returned = match &sig.output {
            ReturnType::Default => parse_quote!(()),
            ReturnType::Type(_, ty) => (**ty).clone(),
        };
        errors.extend(sig.generics.lifetimes().next().map(|lifetime| {
            Error::new(
                lifetime.span(),
                "an `#[idempotent]` handler can't have lifetime parameters, because it may run longer than the request: \
                 use types that own their data",
            )
        }));
        let mut arguments = Argument::all(sig);
        let borrows = arguments
            .iter()
            .filter_map(|argument| types::find_borrow(&argument.declared.ty, &sig.generics));
        let mistakes = broken_rules(&function)
            .into_iter()
            .chain(borrows)
            .chain(types::never_replayable(&returned));
        all_of(mistakes)?;
        arguments::mark_tx(&options, &mut arguments, errors);
        options.expressions.retain(|(option, expression)| {
            let mistake =
                subject::find_mistake(option, expression, options.key.is_some(), &arguments);
            let is_right = mistake.is_none();
            errors.extend(mistake);
            is_right
        });
        Ok(Self {
            options,
            function,
            arguments,
            returned,
        })
    }

    pub(crate) fn is_transactional(&self) -> bool {
        self.arguments.iter().any(|argument| argument.is_tx)
    }

    /// False if Axum could not call the function as the user wrote it, because it takes a `Tx` or
    /// returns a workflow.
    pub(crate) fn is_plain(&self) -> bool {
        !self.is_transactional() && !self.options.is_workflow
    }

    /// The type that the outer function returns.
    pub(crate) fn future_name(&self) -> &'static str {
        if self.options.is_workflow {
            "WorkflowFuture"
        } else {
            "HandlerFuture"
        }
    }

    /// True if the types of the arguments are known only where the handler is used. Then some
    /// checks are impossible.
    pub(crate) fn is_generic(&self) -> bool {
        !self.function.sig.generics.params.is_empty()
            || self
                .arguments
                .iter()
                .any(|argument| types::contains_impl(&argument.declared.ty))
    }

    /// If the last argument is a `Tx`, returns it and the arguments before it. These must not read
    /// the body: an argument that reads the body must be the last one.
    pub(crate) fn last_tx(&self) -> Option<(&Argument, &[Argument])> {
        self.arguments.split_last().filter(|(last, _)| last.is_tx)
    }

    /// The name and the type of the last argument of the outer function, which is wrapped in
    /// `Idempotent<..>`. Usually this is the last argument of the handler.
    ///
    /// If the user put the `Tx` after the body by mistake, the module `checks` reports this. The
    /// outer function still takes the body last. Otherwise the compiler would also report that the
    /// function is not a handler.
    pub(crate) fn last_argument(&self) -> (Ident, TokenStream) {
        let before = self.last_tx().map(|(_, before)| before).unwrap_or_default();
        let body = before.iter().rfind(|argument| argument.may_be_body());
        match body.or_else(|| self.arguments.last()) {
            Some(argument) => (
                argument.name.clone(),
                argument.extracted_type(&self.options),
            ),
            None => (format_ident!("__idempotent_request"), quote!(())),
        }
    }
}

fn broken_rules(function: &Function) -> Vec<Error> {
    let sig = &function.sig;
    let mut errors = Vec::from_iter(attributes::conflict(&function.attrs, "idempotent"));
    let mut reject = |place: Span, message: &str| errors.push(Error::new(place, message));
    if sig.asyncness.is_none() {
        reject(
            sig.fn_token.span,
            "an `#[idempotent]` handler must be an `async fn`: add `async`",
        );
    }
    if let Safety::Unsafe(token) = &sig.safety {
        reject(
            token.span,
            "an `#[idempotent]` handler can't be `unsafe`, because Axum can't call it: remove `unsafe`",
        );
    }
    if let Some(abi) = &sig.abi {
        reject(
            abi.span(),
            "an `#[idempotent]` handler can't be `extern`, because Axum can't call it: remove `extern`",
        );
    }
    if let Some(receiver) = sig.receiver() {
        reject(
            receiver.self_token.span,
            "an `#[idempotent]` handler can't take `self`: put shared data into Axum's `State`",
        );
    } else if let Some(place) =
        find_self_type(sig.to_token_stream()).or_else(|| find_self_type(function.body.clone()))
    {
        reject(
            place,
            "an `#[idempotent]` handler can't use `Self`: write the name of the type",
        );
    }
    errors.extend(sig.inputs.iter().nth(MAX_ARGUMENTS).map(|argument| {
        let message = "an Axum handler takes at most 16 arguments: combine some of them in a tuple";
        Error::new_spanned(argument, message)
    }));
    errors
}

/// Finds the first `Self` that means the type of the `impl` block around the handler. Skips items
/// in the body, such as another `impl` block, because their `Self` is another type.
fn find_self_type(tokens: TokenStream) -> Option<Span> {
    const ITEMS: [&str; 5] = ["impl", "trait", "struct", "enum", "union"];
    let mut in_item = false;
    tokens.into_iter().find_map(|token| {
        match token {
            TokenTree::Ident(ident) if ident == "Self" && !in_item => return Some(ident.span()),
            TokenTree::Ident(ident) => in_item |= ITEMS.iter().any(|item| ident == item),
            TokenTree::Punct(punct) => in_item &= punct.as_char() != ';',
            TokenTree::Group(group) if in_item => in_item = group.delimiter() != Delimiter::Brace,
            TokenTree::Group(group) => return find_self_type(group.stream()),
            TokenTree::Literal(_) => {}
        }
        None
    })
}
