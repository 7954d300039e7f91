//! Pages of lists. A cursor holds the key of the last item, so a list may change between two pages.

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use corelog_broker::stats::summary::MAX_ROWS;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::http::problem::{ApiResult, Problem};

const DEFAULT_LIMIT: usize = 100;

/// One page of a list.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "{T}Page"))]
pub(super) struct Page<T> {
    pub items: Vec<T>,
    /// The `cursor` of the next page, or null if this page is the last.
    pub next_cursor: Option<String>,
    /// The number of items on all pages.
    pub total: usize,
    /// One sentence for each reason why items or values are missing.
    pub warnings: Vec<String>,
}

impl<T> Page<T> {
    /// Returns a list that has only one page.
    pub(super) fn whole(items: Vec<T>, warnings: Vec<String>) -> Page<T> {
        Page { total: items.len(), items, next_cursor: None, warnings }
    }

    /// Returns the page with other items in place of these.
    pub(super) fn with_items<U>(self, items: Vec<U>, warnings: impl IntoIterator<Item = String>) -> Page<U> {
        let warnings = self.warnings.into_iter().chain(warnings).collect();
        Page { items, next_cursor: self.next_cursor, total: self.total, warnings }
    }
}

/// The most items on a page, from 1 to 500. The default is 100.
#[derive(Debug, Clone, Copy, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(try_from = "usize")]
#[cfg_attr(test, schemars(extend("minimum" = 1, "maximum" = MAX_ROWS)))]
pub(super) struct Limit(pub usize);

impl Default for Limit {
    fn default() -> Limit {
        Limit(DEFAULT_LIMIT)
    }
}

impl TryFrom<usize> for Limit {
    type Error = String;

    fn try_from(limit: usize) -> Result<Limit, String> {
        if (1..=MAX_ROWS).contains(&limit) {
            Ok(Limit(limit))
        } else {
            Err(format!("the limit must be from 1 to {MAX_ROWS}"))
        }
    }
}

#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub(super) struct PageQuery {
    /// The `next_cursor` of the previous page.
    pub cursor: Option<String>,
    pub limit: Limit,
}

#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub(super) struct SearchQuery {
    /// Text that a name of each item must contain, in either case.
    pub search: String,
    /// The `next_cursor` of the previous page.
    pub cursor: Option<String>,
    pub limit: Limit,
}

impl SearchQuery {
    /// Returns true if one of `names` contains the search text.
    pub(super) fn matches(&self, names: &[&str]) -> bool {
        let search = self.search.to_lowercase();
        search.is_empty() || names.iter().any(|name| name.to_lowercase().contains(&search))
    }

    pub(super) fn page(&self) -> PageQuery {
        PageQuery { cursor: self.cursor.clone(), limit: self.limit }
    }
}

pub(super) fn encode_cursor(position: &impl Serialize) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(serde_json::to_vec(position).expect("a position is serializable as JSON"))
}

pub(super) fn decode_cursor<K: DeserializeOwned>(cursor: Option<&str>) -> ApiResult<Option<K>> {
    let decode = |cursor| serde_json::from_slice(&BASE64_URL_SAFE_NO_PAD.decode(cursor).ok()?).ok();
    let invalid = || Problem::invalid("The cursor is invalid; pass the next_cursor of the previous page");
    cursor.map(|cursor| decode(cursor).ok_or_else(invalid)).transpose()
}

impl PageQuery {
    /// Returns the requested page of `items`, which must be sorted by the unique `key`.
    pub(super) fn select<T, K: Ord + Serialize + DeserializeOwned>(
        &self,
        mut items: Vec<T>,
        key: impl Fn(&T) -> K,
    ) -> ApiResult<Page<T>> {
        let (after, total) = (decode_cursor::<K>(self.cursor.as_deref())?, items.len());
        let start = after.map_or(0, |after| items.partition_point(|item| key(item) <= after));
        items.truncate(start + self.limit.0);
        let next_cursor = items.last().filter(|_| items.len() < total).map(|last| encode_cursor(&key(last)));
        Ok(Page { items: items.split_off(start), next_cursor, total, warnings: Vec::new() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_continues_after_an_item_that_was_deleted() {
        let page =
            |items: &[u8], cursor| PageQuery { cursor, limit: Limit(2) }.select(items.to_vec(), |it| *it).unwrap();
        let first = page(&[1, 2, 3, 4], None);
        let second = page(&[1, 3, 4], first.next_cursor);
        assert_eq!((first.items, second.items, second.next_cursor, second.total), (vec![1, 2], vec![3, 4], None, 3));
        assert!(decode_cursor::<u8>(Some("x")).is_err());
    }
}
