//! The stored schemas that Corelog cannot parse, as `status`, `take-over` and `import` list them.

use serde::{Deserialize, Serialize};

use super::api::{Reader, RegistryResult, optional};
use crate::cli::output::listing;

/// A schema that does not parse, with one of its versions.
#[derive(Serialize, Deserialize)]
pub(super) struct Unusable {
    pub id: i32,
    pub subject: String,
    pub version: i32,
    pub reason: String,
}

#[derive(Deserialize)]
struct Page {
    unusable: Vec<Unusable>,
    next: Option<i32>,
}

/// Has the built-in registry parse every readable schema. Returns `None` if the broker is too old for that.
pub(super) fn read(reader: Reader<'_>) -> RegistryResult<Option<Vec<Unusable>>> {
    let mut all = Vec::new();
    let mut next = Some(0);
    while let Some(from) = next {
        let Some(page) = optional(reader.get::<Page>(&format!("/corelog/unusable?from={from}")))? else {
            return Ok(None);
        };
        all.extend(page.unusable);
        next = page.next.filter(|next| *next > from);
    }
    Ok(Some(all))
}

/// Returns a line break and the list with its consequences, or nothing for an empty list.
pub(super) fn render(schemas: &[Unusable]) -> String {
    if schemas.is_empty() {
        return String::new();
    }
    let line =
        |it: &Unusable| format!("version {} of subject {} (id {}): {}", it.version, it.subject, it.id, it.reason);
    format!(
        "{}\nCorelog serves their texts, but cannot decode their records or compare new versions with them.\nProtobuf \
         clients that ask for a descriptor, such as Python's, cannot read those records either.",
        listing("Unusable schemas", &Vec::from_iter(schemas.iter().map(line)))
    )
}
