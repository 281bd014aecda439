//! Reads the input of a workflow from its JSON.

use std::collections::BTreeSet;

use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;

/// Fails if the JSON is not a `W`, or has a field that `W` would drop. A newer release may have
/// added this field, and the workflow must not continue without it.
///
/// The error quotes no part of the input, because it is logged and shown to operators.
pub(super) fn read<W: Serialize + DeserializeOwned>(json: &str) -> Result<W, String> {
    let describe = |error: serde_json::Error| {
        format!(
            "an error of the kind `{:?}` at line {}, column {}",
            error.classify(),
            error.line(),
            error.column()
        )
    };
    let input: W = serde_json::from_str(json).map_err(describe)?;
    // Serde does not report the unknown fields of flattened structs and of most enums. So the input
    // is written again, and its fields are compared.
    let known = serde_json::to_string(&input).map_err(describe)?;
    if known == json
        || fields(json)
            .map_err(describe)?
            .is_subset(&fields(&known).map_err(describe)?)
    {
        return Ok(input);
    }
    Err("it has a field that this release does not know".to_owned())
}

/// Returns the path of each field. A path has no array indexes, because a set changes its order.
fn fields(json: &str) -> serde_json::Result<BTreeSet<Vec<String>>> {
    let mut paths = BTreeSet::new();
    let mut unvisited = vec![(Vec::new(), serde_json::from_str(json)?)];
    while let Some((path, value)) = unvisited.pop() {
        match value {
            Value::Array(items) => {
                unvisited.extend(items.into_iter().map(|item| (path.clone(), item)));
            }
            Value::Object(fields) => {
                for (name, value) in fields {
                    unvisited.push(([&path[..], &[name]].concat(), value));
                }
            }
            _ => {}
        }
        paths.insert(path);
    }
    Ok(paths)
}
