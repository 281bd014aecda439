//! The header `Idempotency-Key`.

use proptest::prelude::*;

use super::damaged;
use crate::key::{IdempotencyKey, parse_value};

/// Any key, often with characters that have a meaning in the header.
const KEY: &str = r#"([ ",;\\a]{0,6}|[ -~]{0,127})[!-~]([ ",;\\a]{0,6}|[ -~]{0,127})"#;
const PARAMETERS: &str = r#"( ?;[a-z](=[0-9]|="([a,;]|\\"){0,3}")?){0,2}"#;

fn quoted(key: &str) -> String {
    // For printable ASCII, JSON has the same escapes as RFC 9651.
    serde_json::to_string(key).unwrap()
}

fn header() -> impl Strategy<Value = Vec<u8>> {
    let quoted = (KEY, PARAMETERS).prop_map(|(key, parameters)| quoted(&key) + &parameters);
    prop_oneof![quoted, "[a-z;]{1,9}", "k{253,256}"].prop_map(String::into_bytes)
}

proptest! {
    /// So different keys stay different.
    #[test]
    fn a_quoted_key_is_read_back(key in KEY, parameters in PARAMETERS, space in "[ \t]{0,2}") {
        let header = format!("{space}{}{parameters}{space}", quoted(&key));
        prop_assert_eq!(parse_value(header.as_bytes()), Ok(key.as_bytes().into()));
    }

    #[test]
    fn a_key_is_the_same_without_quotes(key in r#"[!-~&&[^",\\]]{1,255}"#) {
        let quoted = quoted(&key);
        prop_assert_eq!(parse_value(key.as_bytes()), parse_value(quoted.as_bytes()));
    }

    #[test]
    fn any_header_is_rejected_or_has_a_valid_key(header in damaged(header())) {
        if let Ok(key) = parse_value(&header) {
            prop_assert!(str::from_utf8(&key)?.parse::<IdempotencyKey>().is_ok());
        }
    }
}

#[cfg(feature = "client")]
proptest! {
    #[test]
    fn the_key_of_the_client_is_read_back(key in KEY) {
        let header = key.parse::<IdempotencyKey>()?.to_header();
        prop_assert_eq!(parse_value(header.as_bytes()), Ok(key.as_bytes().into()));
    }
}
