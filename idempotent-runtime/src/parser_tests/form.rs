//! The boundary of a `multipart/form-data` body. In a template, `?` stands for the boundary.

use axum::{
    body::{Body, Bytes},
    extract::{FromRequest, Multipart, Request},
    http::{HeaderMap, header::CONTENT_TYPE},
};
use futures_util::FutureExt;
use proptest::{collection::vec, prelude::*};

use super::{Edit, damaged};
use crate::{json::Comparison, key::Fingerprint};

/// The characters of RFC 2046, section 5.1.1.
const BOUNDARY: &str = "[-0-9a-zA-Z'()+_,./:=? ]{8,69}[0-9a-z]";
/// Text that does not contain the boundary.
const VALUE: &str = "(a|b|-|--|\r|\n|\r\n| ){0,6}";
/// Text that may look like a delimiter of this form, or of the form that it is compared with.
const HOSTILE: &str = r"((\r\n|\n|a)?(--\?|--one|--two)(--|\r\n|a|: a\r\n)?|\r\n|a){0,2}";

#[derive(Debug)]
struct Form {
    content_type: String,
    body: String,
}

impl Form {
    fn new(template: &str, boundary: &str) -> Self {
        Self {
            content_type: format!("multipart/form-data; boundary=\"{boundary}\""),
            body: template.replace('?', boundary),
        }
    }

    fn fingerprint(&self) -> Fingerprint {
        fingerprint(Some(self.content_type.as_bytes()), self.body.as_bytes())
    }

    /// The fields that Axum gives a handler, up to the first error.
    fn fields(&self) -> Vec<(HeaderMap, Bytes)> {
        let request = Request::builder().header(CONTENT_TYPE, &self.content_type);
        let request = request.body(Body::from(self.body.clone())).unwrap();
        let mut fields = Vec::new();
        let read = async {
            let mut form = Multipart::from_request(request, &()).await.unwrap();
            while let Ok(Some(field)) = form.next_field().await {
                let headers = field.headers().clone();
                let Ok(value) = field.bytes().await else {
                    break;
                };
                fields.push((headers, value));
            }
        };
        read.now_or_never().unwrap();
        fields
    }
}

fn fingerprint(content_type: Option<&[u8]>, body: &[u8]) -> Fingerprint {
    Fingerprint::of(&[b"/"], content_type, body, &[], Comparison::Literal)
}

fn template(values: &[String]) -> String {
    let field = |value| format!("--?\r\nname: a\r\n\r\n{value}\r\n");
    values.iter().map(field).collect::<Vec<_>>().concat() + "--?--\r\n"
}

/// A form in which one place has hostile text: the preamble, the headers or a value.
fn hostile_template() -> impl Strategy<Value = String> {
    prop_oneof![
        HOSTILE.prop_map(|preamble| preamble + &template(&["a".to_owned()])),
        HOSTILE.prop_map(|header| format!("--?\r\n{header}name: a\r\n\r\na\r\n--?--\r\n")),
        HOSTILE.prop_map(|value| template(&[value, "a".to_owned()])),
    ]
}

/// What a parser sees if it reads lines, and takes only a whole line as a delimiter.
fn lines(template: &str, boundary: &str) -> Vec<String> {
    let body = Form::new(template, boundary).body;
    let line = |line: &str| match line.strip_prefix(&format!("--{boundary}")) {
        Some(end @ ("" | "--")) => format!("delimiter{end}"),
        _ => line.to_owned(),
    };
    body.lines().map(line).collect()
}

proptest! {
    #[test]
    fn a_form_agrees_with_any_boundary(values in vec(VALUE, 0..4), a in BOUNDARY, b in BOUNDARY) {
        let [one, other] = [a, b].map(|boundary| Form::new(&template(&values), &boundary));
        prop_assert_eq!(one.fingerprint(), other.fingerprint());
    }

    #[test]
    fn different_values_differ(values in vec(VALUE, 1..4), edit in Edit::any()) {
        // The edit may also split a value, or join two values.
        let edited = edit.apply(values.join(",").as_bytes());
        let edited = String::from_utf8_lossy(&edited);
        let edited: Vec<_> = edited.split(',').map(str::to_owned).collect();
        let one = Form::new(&template(&values), "one");
        let other = Form::new(&template(&edited), "two");
        prop_assert_eq!(one.fingerprint() == other.fingerprint(), values == edited);
    }

    #[test]
    fn forms_agree_only_if_parsers_read_the_same(templates in vec(hostile_template(), 1..16)) {
        for template in &templates {
            let [one, other] = ["one", "two"].map(|boundary| Form::new(template, boundary));
            if one.fingerprint() == other.fingerprint() {
                prop_assert_eq!(one.fields(), other.fields());
                prop_assert_eq!(lines(template, "one"), lines(template, "two"));
            }
        }
    }

    #[test]
    fn any_content_type_has_a_fingerprint_of_the_whole_body(
        content_type in damaged(Just(br#"multipart/form-data; a=b; boundary="?""#.to_vec())),
        body in damaged(hostile_template().prop_map(String::into_bytes)),
    ) {
        let longer = [&body[..], b"a"].concat();
        let content_type = Some(&content_type[..]);
        prop_assert_ne!(fingerprint(content_type, &body), fingerprint(content_type, &longer));
    }
}

#[test]
fn no_other_body_agrees_with_a_form() {
    let form = Form::new("--?--", "one");
    // The parts of the form, each after its length.
    let imitation = [&0_u64.to_be_bytes()[..], &2_u64.to_be_bytes(), b"--"].concat();
    assert_ne!(form.fingerprint(), fingerprint(None, &imitation));
}

/// A fuzzer has found this form. Axum reads its second delimiter as the start of a value.
#[test]
fn the_boundary_counts_after_a_field_without_headers() {
    let template = "--?\r\n\r\n\r\n--?\r\nc: \r\n\r\n\r\nx\r\n--?--\r\n";
    let [one, other] = ["one", "two"].map(|boundary| Form::new(template, boundary));
    assert_ne!(one.fields(), other.fields());
    assert_ne!(one.fingerprint(), other.fingerprint());
}
