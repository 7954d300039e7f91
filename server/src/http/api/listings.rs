//! Keeps the rest of a list between two of its pages, so that reading all pages reads the list only a few times.
//!
//! The cluster returns most lists only whole. Without this, each page would cost as much as the whole list.
//!
//! Invariants:
//! - A rest goes only to the caller for which it was read, and only once. Asking for a page again reads the list again.
//! - A rest is kept for seconds, and a change through this API discards it.

use std::any::Any;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use corelog_broker::http_memory::{HttpMemory, Overhead, RequestMemory};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::paging::{Page, PageQuery, decode_cursor, encode_cursor};
use crate::admin::clock::now;
use crate::gateway::callers::CallerKey;
use crate::http::problem::ApiResult;

/// A rest is kept for this long, or for [`LIFETIME_FACTOR`] times the time that reading it took.
const MIN_LIFETIME: Duration = Duration::from_secs(2);
const LIFETIME_FACTOR: u32 = 4;
const MAX_KEPT: usize = 16;
/// All rests together may use the HTTP server's memory limit divided by this number, beside that limit.
const MEMORY_DIVISOR: usize = 4;

/// A list as one caller sees it.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct ListId {
    caller: CallerKey,
    /// The path, and the parameters other than the cursor.
    target: String,
}

impl ListId {
    pub(super) fn new(caller: CallerKey, path: &str, query: &str) -> ListId {
        let parameters = query.split('&').filter(|it| !it.is_empty() && !it.starts_with("cursor="));
        ListId { caller, target: format!("{path}?{}", Vec::from_iter(parameters).join("&")) }
    }
}

/// The request that continues a list.
#[derive(PartialEq, Eq)]
struct NextRequest {
    list: ListId,
    cursor: String,
}

/// The items that have been read but not returned.
struct Rest<T> {
    items: VecDeque<T>,
    total: usize,
    warnings: Vec<String>,
    /// The number of items on the earlier pages.
    returned: usize,
    bytes: usize,
    expires_at: Instant,
}

struct Kept {
    request: NextRequest,
    /// A [`Rest`].
    rest: Box<dyn Any + Send>,
    bytes: usize,
    expires_at: Instant,
    _memory: Overhead,
}

/// The rests of the lists that callers are reading, oldest first.
pub(super) struct Listings {
    kept: Mutex<VecDeque<Kept>>,
    memory: Arc<HttpMemory>,
}

impl Listings {
    pub(super) fn new(memory: Arc<HttpMemory>) -> Listings {
        Listings { kept: Mutex::default(), memory }
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<Kept>> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn clear(&self) {
        self.lock().clear();
    }

    pub(super) fn remove_expired(&self) {
        let now = now();
        self.lock().retain(|it| now < it.expires_at);
    }

    fn take<T: 'static>(&self, request: &NextRequest) -> Option<Rest<T>> {
        self.remove_expired();
        let mut kept = self.lock();
        let index = kept.iter().position(|it| it.request == *request)?;
        kept.remove(index)?.rest.downcast().ok().map(|rest| *rest)
    }

    fn keep<T: Send + 'static>(&self, request: NextRequest, rest: Rest<T>) {
        let bytes = rest.bytes + request.list.target.len() + request.cursor.len();
        let Some(max_others) = (self.memory.limit() / MEMORY_DIVISOR).checked_sub(bytes) else { return };
        let mut kept = self.lock();
        kept.retain(|it| it.request != request);
        while kept.len() == MAX_KEPT || kept.iter().map(|it| it.bytes).sum::<usize>() > max_others {
            kept.pop_front();
        }
        let memory = self.memory.add_overhead(bytes);
        kept.push_back(Kept { request, bytes, expires_at: rest.expires_at, rest: Box::new(rest), _memory: memory });
    }

    /// Returns the requested page of a list that is sorted by the unique `key`. `memory` is that of the request.
    ///
    /// `read` gets the key before the page, and a number. It returns the whole list, or at least that many of the items
    /// after the key. The number grows with the pages that the caller has read in a row.
    pub(super) fn page<T: Send + 'static, K: Ord + Serialize + DeserializeOwned>(
        &self,
        list: ListId,
        memory: &RequestMemory,
        query: &PageQuery,
        key: impl Fn(&T) -> K,
        read: impl FnOnce(Option<&K>, usize) -> ApiResult<Page<T>>,
    ) -> ApiResult<Page<T>> {
        let request_with = |cursor: &str| NextRequest { list: list.clone(), cursor: cursor.to_owned() };
        let limit = query.limit.0;
        let after = decode_cursor::<K>(query.cursor.as_deref())?;
        let mut rest = match query.cursor.as_ref().and_then(|cursor| self.take::<T>(&request_with(cursor))) {
            // One more item shows that there is another page.
            Some(rest) if rest.items.len() > limit => rest,
            used_up => {
                let returned = used_up.map_or(0, |rest| rest.returned);
                let began = now();
                let allocated_bytes = memory.allocated_bytes();
                let Page { mut items, total, warnings, .. } = read(after.as_ref(), returned.max(limit) + 1)?;
                let bytes = memory.allocated_bytes().saturating_sub(allocated_bytes);
                items.drain(..after.map_or(0, |after| items.partition_point(|item| key(item) <= after)));
                let expires_at = now() + MIN_LIFETIME.max((now() - began) * LIFETIME_FACTOR);
                Rest { items: items.into(), total, warnings, returned, bytes, expires_at }
            }
        };
        let items = Vec::from_iter(rest.items.drain(..limit.min(rest.items.len())));
        rest.returned += items.len();
        let next_cursor = if rest.items.is_empty() { None } else { items.last().map(|last| encode_cursor(&key(last))) };
        let page = Page { items, next_cursor, total: rest.total, warnings: rest.warnings.clone() };
        if let Some(cursor) = &page.next_cursor {
            self.keep(request_with(cursor), rest);
        }
        Ok(page)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(user: &str, cursor: usize) -> NextRequest {
        let caller = (Some(user.to_owned()), [127, 0, 0, 1].into(), String::new());
        NextRequest { list: ListId::new(caller, "/acls", ""), cursor: cursor.to_string() }
    }

    fn rest(bytes: usize, lifetime_s: u64) -> Rest<u8> {
        let expires_at = now() + Duration::from_secs(lifetime_s);
        Rest { items: [1].into(), total: 2, warnings: Vec::new(), returned: 1, bytes, expires_at }
    }

    #[test]
    fn a_rest_goes_once_to_its_own_caller_until_it_expires() {
        let listings = Listings::new(Arc::new(HttpMemory::new(64 << 20)));
        listings.keep(request("a", 0), rest(0, 3_600));
        listings.keep(request("a", 1), rest(0, 0));
        let is_kept = |(user, cursor)| listings.take::<u8>(&request(user, cursor)).is_some();
        assert_eq!([("b", 0), ("a", 1), ("a", 0), ("a", 0)].map(is_kept), [false, false, true, false]);
    }

    #[test]
    fn the_oldest_rests_give_way_at_the_limits() {
        let listings = Listings::new(Arc::new(HttpMemory::new(64 << 20)));
        (0..100).for_each(|cursor| listings.keep(request("a", cursor), rest(0, 3_600)));
        assert_eq!(listings.lock().len(), MAX_KEPT);
        for (cursor, bytes) in [(0, 1_500_000), (1, 1_500_000), (2, 3_000_000)] {
            listings.keep(request("b", cursor), rest(bytes, 3_600));
        }
        assert_eq!([0, 1, 2].map(|it| listings.take::<u8>(&request("b", it)).is_some()), [false, true, false]);
    }
}
