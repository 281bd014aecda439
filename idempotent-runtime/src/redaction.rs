//! Removes secrets from the text of an error, before it is logged, stored or shown to an operator.
//!
//! This works on text, because the types are often out of reach: an error may come from any HTTP
//! client, and a wrapper or a panic keeps only the message of the error that it contains.

/// How serde begins a message that quotes a value.
const VALUE_PREFIXES: [&str; 2] = ["invalid type: ", "invalid value: "];
/// How serde begins a message that quotes a name.
const NAME_PREFIXES: [&str; 2] = ["unknown variant `", "unknown field `"];
/// How serde begins a message that quotes nothing of its input.
const HARMLESS_PREFIXES: [&str; 3] = [
    "data did not match any variant",
    "duplicate field",
    "invalid length",
];
const MAX_NAME_BYTES: usize = 40;

/// Shortens each URL to its scheme, host and port, and removes the values that serde quotes.
pub(crate) fn redact(text: &str) -> String {
    let mut text = shorten_urls(text);
    for prefix in VALUE_PREFIXES {
        text = without_values(&text, prefix);
    }
    for prefix in NAME_PREFIXES {
        text = without_unusual_names(&text, prefix);
    }
    text
}

/// True if serde has written this message, so that [`redact`] knows where it quotes the input. A
/// `Deserialize` implementation with a message of its own can quote the input anywhere.
pub(crate) fn is_known_serde_message(message: &str) -> bool {
    let prefixes = VALUE_PREFIXES.iter().chain(&NAME_PREFIXES);
    let mut prefixes = prefixes.chain(&HARMLESS_PREFIXES);
    prefixes.any(|prefix| message.starts_with(prefix))
}

fn shorten_urls(mut text: &str) -> String {
    let mut shortened = String::new();
    while let Some((before, after)) = text.split_once("://") {
        // A URL can contain brackets and most punctuation, but these characters are always encoded.
        let ends_url = |it: char| it.is_whitespace() || matches!(it, '"' | '<' | '>');
        let url = after.split(ends_url).next().unwrap_or_default();
        let url = url.trim_end_matches([')', '}', '\'', '`', '\\', ',', '.', ':', ';']);
        let address = address_of(url);
        // Our own advice has examples, such as `redis://USER:PASSWORD@HOST:6379`.
        let is_example = before.trim_end_matches(char::is_alphabetic).ends_with('`')
            && address.to_ascii_lowercase().starts_with("host:");
        shortened.extend([before, "://", if is_example { url } else { address }]);
        text = after.split_at(url.len()).1;
    }
    shortened + text
}

/// Returns the host and the port of a URL without its scheme.
fn address_of(url: &str) -> &str {
    let authority = url.split(['/', '\\', '?', '#']).next().unwrap_or_default();
    let address = authority.rsplit('@').next().unwrap_or_default();
    match address.rsplit_once(':') {
        // This is no port, but the start of a password with a `/` that should have been encoded.
        Some((user, port)) if port.parse::<u16>().is_err() && !port.ends_with(']') => user,
        _ => address,
    }
}

/// Turns `invalid type: string "4242", expected u64` into `invalid type: string, expected u64`.
fn without_values(text: &str, prefix: &str) -> String {
    let Some((before, after)) = text.split_once(prefix) else {
        return text.to_owned();
    };
    // The value itself can contain any text, so it reaches to the last possible end.
    let Some((found, expected)) = after.rsplit_once(", expected ") else {
        return text.to_owned();
    };
    let mut words = found.split(|it: char| !it.is_ascii_alphabetic() && it != ' ');
    let kind = words.next().unwrap_or_default().trim_end();
    format!("{before}{prefix}{kind}, expected {expected}")
}

/// Keeps a name such as `in_review`, because an operator must learn which status a provider has
/// added. Anything else, such as a token or a card number, is replaced.
fn without_unusual_names(text: &str, prefix: &str) -> String {
    let is_in_name = |it: char| it.is_ascii_alphabetic() || matches!(it, '_' | '-' | '.');
    let is_name = |name: &str| name.len() <= MAX_NAME_BYTES && name.chars().all(is_in_name);
    let mut quotes = text
        .match_indices(prefix)
        .map(|(at, _)| text.split_at(at + prefix.len()));
    let unusual = quotes.find(|(_, after)| !after.split('`').next().is_some_and(is_name));
    let Some((before, after)) = unusual else {
        return text.to_owned();
    };
    let ends = ["`, expected ", "`, there are no "].map(|end| after.rfind(end));
    match ends.into_iter().flatten().max() {
        Some(end) => format!("{before}...{}", after.split_at(end).1),
        None => text.to_owned(),
    }
}
