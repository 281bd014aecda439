//! The options `subject` (who the caller is), `key` (the idempotency key) and `compare` (what must
//! be equal in a retry). Their values are expressions over the arguments of the handler, such as
//! `user.id`. They are evaluated before the handler runs.

use proc_macro2::{Group, Ident, Span, TokenStream, TokenTree};
use quote::{ToTokens, quote, quote_spanned};
use syn::{
    Error, Expr, ExprAsync, ExprAwait, ExprClosure, ExprReturn, ExprTry, ExprTryBlock, Item, Pat,
    ext::IdentExt,
    spanned::Spanned,
    visit::Visit,
    visit_mut::{VisitMut, visit_pat_mut},
};

use crate::{
    arguments::{Argument, bindings},
    options::{AttributeOptions, example},
};

/// Returns an error if the expression uses `.await`, `?`, `return` or the transaction. The
/// expression is evaluated before the transaction begins, in a closure that cannot wait and cannot
/// return an error.
pub(crate) fn find_mistake(
    option: &str,
    expression: &Expr,
    arguments: &[Argument],
) -> Option<Error> {
    let mut search = ExitSearch(None);
    search.visit_expr(expression);
    if let Some((place, token)) = search.0 {
        let message = format!(
            "`{option}` can't use `{token}`, because it is evaluated before the handler runs: find the value in an extractor, \
             and name the argument here, {}",
            example(option)
        );
        return Some(Error::new(place, message));
    }
    let txs = arguments.iter().filter(|argument| argument.is_tx);
    let txs: Vec<_> = txs
        .flat_map(|argument| bindings(&argument.declared.pat))
        .collect();
    let mut names = names_in(expression.to_token_stream()).into_iter();
    let tx = names.find(|name| txs.iter().any(|tx| tx.unraw() == *name))?;
    let message = format!(
        "`{option}` can't use the `Tx`, because it is evaluated before the transaction begins: use another argument"
    );
    Some(Error::new(tx.span(), message))
}

/// Finds the first `.await`, `?` or `return` that affects the function around the expression.
struct ExitSearch(Option<(Span, &'static str)>);

impl<'ast> Visit<'ast> for ExitSearch {
    fn visit_expr_await(&mut self, expr: &'ast ExprAwait) {
        self.0.get_or_insert((expr.await_token.span, ".await"));
    }

    fn visit_expr_try(&mut self, expr: &'ast ExprTry) {
        self.0.get_or_insert((expr.question_token.span, "?"));
    }

    fn visit_expr_return(&mut self, expr: &'ast ExprReturn) {
        self.0.get_or_insert((expr.return_token.span, "return"));
    }

    // In these parts, `.await`, `?` and `return` do not affect the function around the expression.
    fn visit_expr_async(&mut self, _: &'ast ExprAsync) {}
    fn visit_expr_closure(&mut self, _: &'ast ExprClosure) {}
    fn visit_expr_try_block(&mut self, _: &'ast ExprTryBlock) {}
    fn visit_item(&mut self, _: &'ast Item) {}
}

/// Generates the values of the options `subject`, `key` and `compare` for the runtime. Without the
/// option `key`, the key comes from a header, and the other two are evaluated only for requests
/// with this header.
pub(crate) fn expand(options: &AttributeOptions, arguments: &[Argument]) -> TokenStream {
    if options.expressions.is_empty() {
        return quote!(::core::default::Default::default());
    }
    let mentioned = mentioned(options, arguments);
    let mut names = Vec::new();
    let mut patterns = Vec::new();
    let mut bound = Vec::new();
    for Argument { declared, name, .. } in arguments {
        let bindings = bindings(&declared.pat);
        if bindings.iter().any(|binding| mentioned.contains(binding)) {
            let mut pattern = (*declared.pat).clone();
            ByReference.visit_pat_mut(&mut pattern);
            names.push(name);
            patterns.push(pattern);
            bound.extend(bindings);
        }
    }
    let runtime = &options.runtime;
    let bound = use_names(&bound);
    let value = |expression: &Expr| {
        let at = Span::mixed_site().located_at(expression.span());
        let expression = without_borrow_lints(expression.to_token_stream());
        (at, quote_spanned!(at=> &(#expression)))
    };
    let some = quote!(::core::option::Option::Some);
    let subject = options.expression("subject").map(|subject| {
        let (at, subject) = value(subject);
        quote_spanned! {at=> subject: #some({
            use #runtime::__private::handler_bounds::{self as __idempotent_bounds, ReadText as _};
            __idempotent_bounds::subject(
                (&&__idempotent_bounds::TextValue(#subject)).__idempotent_subject().as_deref(),
            )
        }),}
    });
    let key = options.expression("key").map(|key| {
        let (at, key) = value(key);
        quote_spanned! {at=> key: {
            use #runtime::__private::handler_bounds::{self as __idempotent_bounds, ReadKey as _};
            (&&&&&&__idempotent_bounds::KeyValue(#key)).__idempotent_key()
        },}
    });
    let compared = options
        .expressions
        .iter()
        .filter(|(option, _)| option == "compare");
    let compared = compared.map(|(_, expression)| {
        let (at, compared) = value(expression);
        quote_spanned!(at=> &(&&__idempotent_bounds::TextValue(#compared)).__idempotent_compared())
    });
    let compared: Vec<_> = compared.collect();
    let compared = (!compared.is_empty()).then(|| {
        quote! { compared: {
            use #runtime::__private::handler_bounds::{self as __idempotent_bounds, ReadText as _};
            #some(__idempotent_bounds::compared(&[#(#compared),*]))
        },}
    });
    // Clippy reports a `..` after all fields.
    let others = (subject.is_none() || key.is_none() || compared.is_none())
        .then(|| quote!(..::core::default::Default::default()));
    quote! {
        if __idempotent_is_keyed {
            match (#(&#names,)*) {
                (#(#patterns,)*) => {
                    #bound
                    #runtime::__private::FromArguments {
                        #subject
                        #key
                        #compared
                        #others
                    }
                }
            }
        } else {
            ::core::default::Default::default()
        }
    }
}

/// Removes `mut`, `ref` and `&` from the pattern of an argument, so that the pattern matches a
/// reference to the argument: `Path(mut id)` becomes `Path(id)`.
struct ByReference;

impl VisitMut for ByReference {
    fn visit_pat_mut(&mut self, pattern: &mut Pat) {
        if let Pat::Reference(reference) = pattern {
            *pattern = (*reference.pat).clone();
            return self.visit_pat_mut(pattern);
        }
        if let Pat::Ident(binding) = pattern {
            binding.by_ref = None;
            binding.mutability = None;
        }
        visit_pat_mut(self, pattern);
    }
}

/// Marks each `&` as generated, so that Clippy does not report it as needless. The user writes
/// `name_of(&user)`, because `user` is a value in the signature of the handler. In the generated
/// code `user` is already a reference.
fn without_borrow_lints(tokens: TokenStream) -> TokenStream {
    let tokens = tokens.into_iter().map(|mut token| {
        match &mut token {
            TokenTree::Punct(punct) if punct.as_char() == '&' => {
                punct.set_span(Span::mixed_site().located_at(punct.span()));
            }
            TokenTree::Group(group) => {
                let span = group.span();
                *group = Group::new(group.delimiter(), without_borrow_lints(group.stream()));
                group.set_span(span);
            }
            _ => {}
        }
        token
    });
    tokens.collect()
}

/// Generates statements for the body of the handler that use each argument that an option uses.
/// Without them, the compiler would report an argument as unused if only an option uses it.
pub(crate) fn use_in_body(options: &AttributeOptions, arguments: &[Argument]) -> TokenStream {
    use_names(&mentioned(options, arguments))
}

/// Generates a statement that uses each name. A name that starts with an underscore needs none,
/// because the compiler never reports it as unused.
fn use_names(names: &[Ident]) -> TokenStream {
    let names = names
        .iter()
        .filter(|name| !name.to_string().starts_with('_'));
    quote!(#(let _ = &#names;)*)
}

/// All variables of the arguments that the options use.
fn mentioned(options: &AttributeOptions, arguments: &[Argument]) -> Vec<Ident> {
    let names = options
        .expressions
        .iter()
        .flat_map(|(_, value)| names_in(value.to_token_stream()));
    let names: Vec<_> = names.collect();
    let bindings = arguments
        .iter()
        .flat_map(|argument| bindings(&argument.declared.pat));
    bindings
        .filter(|binding| names.contains(&binding.unraw()))
        .collect()
}

/// All names that an expression may read, without `r#`.
fn names_in(tokens: TokenStream) -> Vec<Ident> {
    let mut names = Vec::new();
    let mut dots = 0;
    for token in tokens {
        let is_dot = matches!(&token, TokenTree::Punct(punct) if punct.as_char() == '.');
        match token {
            // In `user.id`, `id` is a field. In `0..id`, it is a variable.
            TokenTree::Ident(name) if dots != 1 => names.push(name.unraw()),
            TokenTree::Group(group) => names.extend(names_in(group.stream())),
            TokenTree::Literal(literal) => {
                for mut name in names_in_format_string(&literal.to_string()) {
                    name.set_span(literal.span());
                    names.push(name);
                }
            }
            _ => {}
        }
        dots = if is_dot { dots + 1 } else { 0 };
    }
    names
}

/// Returns `user`, `id`, `width` and `digits` for `"{user}:{id:width$.digits$}"`.
fn names_in_format_string(literal: &str) -> Vec<Ident> {
    let is_end = |c: char| !c.is_alphanumeric() && c != '_';
    let mut names = Vec::new();
    for part in literal.split('{').skip(1) {
        let part = part.split('}').next().unwrap_or_default();
        for (index, word) in part.split_inclusive(is_end).enumerate() {
            if index == 0 || word.ends_with('$') {
                names.extend(syn::parse_str::<Ident>(word.trim_end_matches(is_end)));
            }
        }
    }
    names
}
