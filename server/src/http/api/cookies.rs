//! The cookies of the console. Scripts cannot read them, and a browser does not add them to requests from other sites.

use std::cell::RefCell;
use std::time::Duration;

use axum::http::header::{COOKIE, HOST, SET_COOKIE};
use axum::http::{HeaderMap, HeaderValue};

use crate::http::body::header_text;

/// The cookie with one of the two secrets of a session.
pub(super) const SESSION: &str = "corelog_session";
/// The cookie of a login at the OpenID provider that has not finished.
pub(super) const PENDING_LOGIN: &str = "corelog_login";

/// The cookies of a request, and the changes that its response makes.
pub(super) struct Cookies {
    /// Browsers share cookies between the ports of a host, so each name ends with the port that the browser has used.
    /// That may be the port of a tunnel.
    port: u16,
    received: Vec<HeaderValue>,
    changes: RefCell<Vec<String>>,
}

impl Cookies {
    pub(super) fn new(request: &HeaderMap) -> Cookies {
        let port = header_text(request, HOST).and_then(|host| host.rsplit_once(':')?.1.parse().ok());
        let received = request.get_all(COOKIE).iter().cloned().collect();
        Cookies { port: port.unwrap_or(0), received, changes: RefCell::default() }
    }

    /// Returns the value of a cookie, which is empty if the request has none.
    pub(super) fn get(&self, name: &str) -> &str {
        let name = format!("{name}_{}", self.port);
        let cookies = self.received.iter().flat_map(|header| header.as_bytes().split(|byte| *byte == b';'));
        let mut cookies = cookies.filter_map(|cookie| str::from_utf8(cookie).ok()?.trim().split_once('='));
        cookies.find(|(it, _)| *it == name).unwrap_or_default().1
    }

    /// Sets a cookie. With `is_secure`, the browser sends it only over TLS.
    pub(super) fn set(&self, name: &str, value: &str, max_age: Duration, is_secure: bool) {
        let secure = if is_secure { "; Secure" } else { "" };
        // The default path would be /api/v1, and the console also uses /registry.
        let attributes = format!("Path=/; Max-Age={}; HttpOnly; SameSite=Strict{secure}", max_age.as_secs());
        self.changes.borrow_mut().push(format!("{name}_{}={value}; {attributes}", self.port));
    }

    pub(super) fn remove(&self, name: &str, is_secure: bool) {
        self.set(name, "", Duration::ZERO, is_secure);
    }

    pub(super) fn add_changes(&self, response: &mut HeaderMap) {
        for cookie in self.changes.take().into_iter().filter_map(|cookie| HeaderValue::try_from(cookie).ok()) {
            response.append(SET_COOKIE, cookie);
        }
    }
}
