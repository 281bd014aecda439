//! Reads and validates an OpenAPI document.

use std::{
    fs,
    process::{Command, Output},
};

use idempotent_tests::example::workspace;
use serde_json::{Value, json};

pub(crate) const PROBLEMS: [&str; 4] = ["400", "409", "422", "503"];

/// The description of everything that the handlers of these tests describe themselves.
pub(crate) const OWN: &str = "Own.";

/// The key header of an operation. Panics if it is listed twice.
pub(crate) fn key_header(operation: &Value) -> Option<&Value> {
    assert!(operation.is_object(), "the operation is missing");
    let mut headers = operation["parameters"]
        .as_array()?
        .iter()
        .filter(|parameter| {
            let name = parameter["name"].as_str().unwrap();
            parameter["in"] == "header" && name.eq_ignore_ascii_case("idempotency-key")
        });
    let header = headers.next();
    assert_eq!(headers.next(), None, "{operation}");
    header
}

/// The statuses of an operation that have the problem's schema.
pub(crate) fn problems(operation: &Value) -> Vec<&str> {
    let schema = json!({ "$ref": "#/components/schemas/IdempotencyProblem" });
    let responses = operation["responses"].as_object().unwrap().iter();
    let mut statuses: Vec<_> = responses
        .filter(|(_, response)| response["content"]["application/problem+json"]["schema"] == schema)
        .map(|(status, _)| status.as_str())
        .collect();
    statuses.sort_unstable();
    statuses
}

pub(crate) fn validate(document: &Value) -> Output {
    idempotent_tests::require_servers("openapi-spec-validator");
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, document.to_string()).unwrap();
    Command::new(workspace().join("target/openapi-validator/bin/python"))
        .args(["-m", "openapi_spec_validator", "--schema", "3.1"])
        .arg(file.path())
        .output()
        .expect("openapi-spec-validator is missing: `scripts/test` installs it")
}
