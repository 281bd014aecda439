//! The part of a journal that a later version can extend.

use serde::{Deserialize, Deserializer, Serialize, de::Error as _};
use serde_json::value::RawValue;

/// A JSON object with information for operators. This version writes no notes of its own, because
/// version 0.2 would reject the journal. It keeps the notes that it finds, byte for byte.
///
/// A replica that does not understand a note still continues the workflow. So no note may ever
/// affect what a workflow does.
#[derive(Clone, Serialize)]
#[cfg_attr(test, derive(Debug))]
#[serde(transparent)]
pub(super) struct Notes(Box<RawValue>);

#[cfg(feature = "workflow")]
impl Notes {
    /// How many bytes the notes add to the JSON of a journal.
    pub(super) fn field_bytes(&self) -> usize {
        r#","notes":"#.len() + self.0.get().len()
    }
}

pub(super) fn read_notes<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Notes>, D::Error> {
    let json = Box::<RawValue>::deserialize(deserializer)?;
    // A line break separates a journal from its summary.
    if !json.get().starts_with('{') || json.get().contains('\n') {
        return Err(D::Error::custom("notes must be an object on one line"));
    }
    Ok(Some(Notes(json)))
}
