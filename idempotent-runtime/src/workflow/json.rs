//! Reads stored JSON, and notices the fields that a newer version of the service has added.

use std::{
    collections::HashMap,
    hash::{BuildHasher as _, RandomState},
};

use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;

use crate::{
    error::describe_json_error,
    json::{self, Changed, WriteError},
};

/// Fails if the JSON is not a `W`, or has a field that `W` would drop. A newer version may have
/// added this field, and the workflow must not continue without it.
///
/// The error quotes no part of the input, because it is logged and shown to operators.
pub(super) fn read_input<W: Serialize + DeserializeOwned>(json: &str) -> Result<W, String> {
    let describe = |error| describe_json_error(&error);
    let input: W = serde_json::from_str(json).map_err(describe)?;
    if drops_field(json, &input).map_err(describe)? {
        return Err("a field that this version of the service does not know".to_owned());
    }
    Ok(input)
}

/// Why a journal cannot keep the result of a step.
pub(super) enum ResultError {
    Unwritten(WriteError),
    Changed(Changed),
}

/// Returns the JSON of `result`, without the fields that reading it back would drop, such as an
/// optional `null`. They would look like the fields of a newer version.
pub(super) fn write_result<T: Serialize + DeserializeOwned>(
    result: &T,
    limit: usize,
) -> Result<String, ResultError> {
    let json = json::write(result, limit).map_err(ResultError::Unwritten)?;
    // JSON that cannot be read is stored too, because a later version may read it.
    let Ok(read) = serde_json::from_str::<T>(&json) else {
        return Ok(json);
    };
    json::check_unchanged(result, &json, &read).map_err(ResultError::Changed)?;
    if drops_field(&json, &read).unwrap_or(false) {
        return json::write(&read, limit).map_err(ResultError::Unwritten);
    }
    Ok(json)
}

/// True if `json` has a field that `value`, which was read from it, does not have.
pub(super) fn drops_field(json: &str, value: &impl Serialize) -> serde_json::Result<bool> {
    // Serde does not report the unknown fields of flattened structs and of most enums. So the value
    // is written again, and its fields are compared. `serde_ignored` could replace this if it found
    // such fields: https://github.com/dtolnay/serde-ignored/issues/10
    let known = serde_json::to_string(value)?;
    if known == json {
        return Ok(false);
    }
    let hasher = RandomState::new();
    let known = count_fields(&known, &hasher)?;
    let mut stored = count_fields(json, &hasher)?.into_iter();
    Ok(stored.any(|(path, count)| known.get(&path) < Some(&count)))
}

/// Counts how often each field occurs, by the hash of its path. A path has no array indexes,
/// because a set changes its order.
fn count_fields(json: &str, hasher: &RandomState) -> serde_json::Result<HashMap<u64, usize>> {
    let mut counts = HashMap::new();
    let mut unvisited = vec![(0, serde_json::from_str(json)?)];
    while let Some((path, value)) = unvisited.pop() {
        match value {
            Value::Array(items) => unvisited.extend(items.into_iter().map(|item| (path, item))),
            Value::Object(fields) => {
                for (name, value) in fields {
                    let field = hasher.hash_one((path, name));
                    *counts.entry(field).or_default() += 1;
                    unvisited.push((field, value));
                }
            }
            _ => {}
        }
    }
    Ok(counts)
}
