//! Canonical JSON, in fingerprints and in the digest of the input of a step.

use std::collections::BTreeMap;

use proptest::{
    collection::{btree_map, vec},
    prelude::*,
    sample::select,
};
use serde_json::Value;
use sha2::{Digest as _, Sha256};

use super::{Edit, damaged, json_oracle::CanonicalJson};
use crate::{
    json::{Comparison, canonical_body, json_digest},
    key::{Fingerprint, Payloads},
};

/// A JSON value with exact numbers. Equal values have only one representation.
#[derive(Debug, Clone, PartialEq)]
enum Json {
    Word(&'static str),
    /// `digits` has the sign, and does not end with a zero.
    Number {
        digits: String,
        exponent: i32,
    },
    String(String),
    Array(Vec<Self>),
    Object(BTreeMap<String, Self>),
}

/// Few short strings, so that two values are often similar.
const TEXT: &str = r#"[ab1]?|[a",:\\/~\né😀]{0,3}|a{70}[ab]"#;

fn json() -> impl Strategy<Value = Json> {
    let leaf = prop_oneof![
        select(&["null", "true", "false", "0"][..]).prop_map(Json::Word),
        (
            "-?(1|11|2500000000000000000[12])",
            prop_oneof![-1..2, -400..400]
        )
            .prop_map(|(digits, exponent)| Json::Number { digits, exponent }),
        TEXT.prop_map(Json::String),
    ];
    leaf.prop_recursive(4, 16, 3, |inner| {
        prop_oneof![
            vec(inner.clone(), 0..4).prop_map(Json::Array),
            btree_map(TEXT, inner, 0..4).prop_map(Json::Object),
        ]
    })
}

/// The choices of a JSON writer: whitespace, escapes, the order of fields and the form of numbers.
#[derive(Debug, Clone)]
struct Spelling(Vec<u8>);

fn spelling() -> impl Strategy<Value = Spelling> {
    vec(any::<u8>(), 1..32).prop_map(Spelling)
}

impl Spelling {
    fn choose(&mut self, count: usize) -> usize {
        self.0.rotate_left(1);
        usize::from(self.0[0]) % count
    }

    fn write(&mut self, json: &Json) -> String {
        let text = match json {
            Json::Word("0") => ["0", "-0", "0.0", "0e7"][self.choose(4)].to_owned(),
            Json::Word(word) => (*word).to_owned(),
            Json::Number { digits, exponent } => match self.choose(4) {
                0 => format!("{digits}e{exponent}"),
                1 => format!("{digits}.00E{exponent:+}"),
                2 => format!("{digits}0e{}", exponent - 1),
                _ => {
                    let (sign, digits) = digits.split_at(usize::from(digits.starts_with('-')));
                    let shift = i32::try_from(digits.len()).unwrap();
                    format!("{sign}0.{digits}e{}", exponent + shift)
                }
            },
            Json::String(text) => self.write_string(text),
            Json::Array(items) => {
                let items: Vec<_> = items.iter().map(|item| self.write(item)).collect();
                format!("[{}{}]", self.space(), items.join(","))
            }
            Json::Object(object) => {
                let mut fields = Vec::new();
                for (name, value) in object {
                    let field = format!("{}:{}", self.write_string(name), self.write(value));
                    fields.insert(self.choose(fields.len() + 1), field);
                }
                format!("{{{}{}}}", self.space(), fields.join(","))
            }
        };
        [self.space(), &text, self.space()].concat()
    }

    fn write_string(&mut self, text: &str) -> String {
        let quoted = if self.choose(2) == 0 {
            serde_json::to_string(text).unwrap()
        } else {
            let escapes = text.encode_utf16().map(|unit| format!("\\u{unit:04X}"));
            format!("\"{}\"", escapes.collect::<Vec<_>>().concat())
        };
        [self.space(), &quoted, self.space()].concat()
    }

    fn space(&mut self) -> &'static str {
        ["", "", " ", "\r\n\t"][self.choose(4)]
    }
}

fn text() -> impl Strategy<Value = Vec<u8>> {
    (json(), spelling()).prop_map(|(json, mut spelling)| spelling.write(&json).into_bytes())
}

fn fingerprint(body: impl AsRef<[u8]>, ignored: &[&str], comparison: Comparison) -> Fingerprint {
    Fingerprint::of(&[b"/"], None, body.as_ref(), ignored, comparison)
}

fn agree(one: impl AsRef<[u8]>, other: impl AsRef<[u8]>, comparison: Comparison) -> bool {
    let one = fingerprint(one, &["/unused"], comparison);
    one.compare(&fingerprint(other, &["/unused"], comparison)) == Payloads::Same
}

proptest! {
    #[test]
    fn all_spellings_of_a_value_agree(json in json(), mut a in spelling(), mut b in spelling()) {
        let (one, other) = (a.write(&json), b.write(&json));
        prop_assert!(agree(&one, &other, Comparison::JsonValues), "{one} and {other}");
        prop_assert_eq!(json_digest(one.as_bytes()), json_digest(other.as_bytes()));
    }

    #[test]
    fn different_values_differ(values in vec(json(), 2..32), mut spelling in spelling()) {
        let mut seen = BTreeMap::new();
        for value in &values {
            let digest = json_digest(spelling.write(value).as_bytes());
            prop_assert_eq!(*seen.entry(digest).or_insert(value), value);
        }
    }

    #[test]
    fn the_last_digit_of_a_long_number_counts(
        start in r"-?[1-9][0-9]{0,40}(\.[0-9]{0,40})?",
        digit in 0..9,
        exponent in "(e-?[0-9]{1,25})?",
    ) {
        let [one, other] = [digit, digit + 1].map(|last| format!("[{start}{last}{exponent}]"));
        prop_assert!(!agree(&one, &other, Comparison::Literal));
        prop_assert!(!agree(&one, &other, Comparison::JsonValues));
    }

    #[test]
    fn an_edit_counts_if_serde_json_sees_it(text in text(), edit in Edit::any()) {
        let edited = edit.apply(&text);
        if agree(&text, &edited, Comparison::Literal) {
            let read = |text| serde_json::from_slice::<Value>(text).ok();
            prop_assert_eq!(read(&text), read(&edited));
        }
    }

    #[test]
    fn only_ignored_fields_may_change(
        fields in btree_map(TEXT, (json(), json(), any::<bool>()), 1..4),
        mut spelling in spelling(),
    ) {
        let (mut one, mut other, mut pointers) = (BTreeMap::new(), BTreeMap::new(), Vec::new());
        let mut is_same = true;
        for (name, (first, second, is_ignored)) in fields {
            if is_ignored {
                pointers.push(format!("/{}", name.replace('~', "~0").replace('/', "~1")));
            }
            is_same &= is_ignored || first == second;
            one.insert(name.clone(), first);
            other.insert(name, second);
        }
        let [one, other] = [one, other].map(|fields| spelling.write(&Json::Object(fields)));
        let ignored: Vec<_> = pointers.iter().map(String::as_str).collect();
        let one = fingerprint(one, &ignored, Comparison::JsonValues);
        let other = fingerprint(other, &ignored, Comparison::JsonValues);
        prop_assert_eq!(one.compare(&other) == Payloads::Same, is_same);
    }

    #[test]
    fn the_order_and_repeats_of_ignored_fields_do_not_matter(
        items in vec(json(), 0..4),
        mut spelling in spelling(),
        pointers in vec("(/[012a]){1,2}", 1..5),
    ) {
        let body = spelling.write(&Json::Array(items));
        let ignored: Vec<_> = pointers.iter().map(String::as_str).collect();
        let reordered: Vec<_> = ignored.iter().rev().chain(&ignored).copied().collect();
        prop_assert_eq!(
            fingerprint(&body, &ignored, Comparison::Literal),
            fingerprint(&body, &reordered, Comparison::Literal)
        );
    }

    #[test]
    fn any_body_agrees_with_itself_whatever_the_settings(body in damaged(text())) {
        let plain = fingerprint(&body, &[], Comparison::Literal);
        for comparison in [Comparison::Literal, Comparison::JsonValues] {
            let lenient = fingerprint(&body, &["/a", "/0"], comparison);
            prop_assert_eq!(plain.compare(&lenient), Payloads::Same);
        }
    }
}

/// Texts with repeated names, broken strings and unusual numbers, which [`text`] never has.
fn unusual_text() -> impl Strategy<Value = Vec<u8>> {
    const STRING: &str = r#""(a|b|~|/|\\/|\\n|\\\\|\\"|\\u0061|\\u000A|\\u001F|\\ud83d|é){0,2}""#;
    let number =
        r"-?(0|[1-9][019]{0,3})(\.[019]{1,4})?([eE][+-]?([019]{1,2}|922337203685477580[6-9]))?";
    let leaf = prop_oneof![number, STRING, "true|false|null"];
    let text = leaf.prop_recursive(4, 24, 5, |inner| {
        let field = (STRING, inner.clone()).prop_map(|(name, value)| format!("{name} : {value}"));
        prop_oneof![
            vec(inner, 0..5).prop_map(|items| format!("[{}]", items.join(" , "))),
            vec(field, 0..5).prop_map(|fields| format!("{{ {} }}", fields.join(" , "))),
        ]
    });
    (text, prop_oneof![9 => Just(0_usize), 1 => 124..131_usize]).prop_map(|(text, depth)| {
        ["[".repeat(depth), text, "]".repeat(depth)]
            .concat()
            .into_bytes()
    })
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: proptest::test_runner::RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    #[test]
    fn the_canonical_form_never_changes(
        body in prop_oneof![text(), unusual_text(), damaged(text())],
        pointers in vec("(/([012ab]|~0|~1)?){0,2}", 0..4),
    ) {
        let ignored: Vec<_> = pointers.iter().map(String::as_str).collect();
        for comparison in [Comparison::Literal, Comparison::JsonValues] {
            let canonical = canonical_body(&body, &ignored, comparison);
            match CanonicalJson::of(&body, &ignored, comparison) {
                Some(expected) => prop_assert_eq!(canonical, Some(expected)),
                // Only a body with a broken string has gained a canonical form.
                None => prop_assert!(canonical.is_none() || has_broken_string(&body)),
            }
        }
    }

    #[test]
    fn the_digest_of_an_input_never_changes(json in prop_oneof![text(), unusual_text()]) {
        let canonical = CanonicalJson::of(&json, &[], Comparison::JsonValues);
        let expected: [u8; 32] = Sha256::digest(canonical.as_ref().unwrap_or(&json)).into();
        prop_assert_eq!(json_digest(&json), expected);
    }
}

fn has_broken_string(body: &[u8]) -> bool {
    !str::from_utf8(body).is_ok_and(|text| !text.to_lowercase().contains("\\ud"))
}

#[test]
fn deep_nesting_does_not_overflow_the_stack() {
    for (open, close) in [("[", "]"), (r#"{"a":"#, "}")] {
        let nested = |value: &str| [&*open.repeat(100_000), value, &close.repeat(100_000)].concat();
        assert!(!agree(nested("1"), nested("2"), Comparison::JsonValues));
    }
}
