//! Rejects the requests that another web site makes through an operator's browser.
//!
//! A browser can reach loopback and private networks, and adds its cookies and its certificate by itself. Two attacks use
//! that. In *cross-site request forgery*, a page sends a request to this port, and the browser names that page in the
//! headers `Sec-Fetch-Site` and `Origin`. In *DNS rebinding*, the page's own name comes to resolve to this node, and the
//! `Host` header has that name. With TLS, the certificate prevents the second attack.

use std::net::IpAddr;

use axum::http::StatusCode;
use axum::http::header::{ACCEPT_LANGUAGE, HOST, ORIGIN, REFERER, USER_AGENT};
use axum::http::request::Parts;

use super::body::header_text;
use super::problem::{ApiResult, Problem};
use crate::config::ConsoleConfig;
use crate::gateway::login::HttpPeer;

/// Returns the DNS name in the Host header, unless it is one of this node. Browsers always send the header.
fn foreign_host<'r>(request: &'r Parts, peer: &HttpPeer, console: &ConsoleConfig) -> Option<&'r str> {
    let authority = header_text(&request.headers, HOST).filter(|_| !peer.has_tls)?;
    let host = match authority.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => host,
        _ => authority,
    };
    let is_address =
        host.strip_prefix('[').and_then(|it| it.strip_suffix(']')).unwrap_or(host).parse::<IpAddr>().is_ok();
    Some(host).filter(|host| !is_address && !console.hosts.iter().any(|known| known.eq_ignore_ascii_case(host)))
}

/// Checks that the request was addressed to this node by one of its names.
pub(super) fn check_host(request: &Parts, peer: &HttpPeer, console: &ConsoleConfig) -> ApiResult<()> {
    let Some(host) = foreign_host(request, peer, console) else { return Ok(()) };
    let detail = format!(
        "This node does not know the host name {host}, so the request may come from another web site. Use the node's IP \
         address, or start the node with --console-host {host}."
    );
    Err(Problem::new(StatusCode::FORBIDDEN, "Unknown host", detail))
}

/// Returns true if a request for the metrics on loopback has a foreign name that a web site could own. Elsewhere,
/// Prometheus uses names that the node cannot know.
pub(super) fn is_rebound_scrape(request: &Parts, peer: &HttpPeer, console: &ConsoleConfig) -> bool {
    peer.bound.is_loopback() && foreign_host(request, peer, console).is_some_and(|host| host.contains('.'))
}

/// Returns true if the request has the headers that a browser sends by default.
pub(super) fn is_from_browser(request: &Parts) -> bool {
    request.headers.contains_key(ACCEPT_LANGUAGE)
        && header_text(&request.headers, USER_AGENT).is_some_and(|agent| agent.starts_with("Mozilla/"))
}

/// Returns true if a page may have sent the request, also one that has replaced `User-Agent`, as Firefox allows.
///
/// A page can change `Accept-Language`, but the browser adds it if it is missing. Node's `fetch` sends that header too,
/// with `Sec-Fetch-Mode` and without `Sec-Fetch-Site`. A browser sends both or neither, and a page can set neither.
pub(super) fn may_be_from_page(request: &Parts) -> bool {
    let headers = &request.headers;
    let is_from_node = headers.contains_key("sec-fetch-mode") && !headers.contains_key("sec-fetch-site");
    headers.contains_key(ORIGIN) || headers.contains_key(ACCEPT_LANGUAGE) && !is_from_node
}

/// Checks that no page of another origin has sent the request.
///
/// Browsers send `Sec-Fetch-Site` only with TLS and to loopback names, and a page can send a GET without `Origin`. The
/// console's own requests then have a `Referer`. The OpenAPI document is exempt, so that it can be opened by its URL.
pub(super) fn check_origin(request: &Parts) -> ApiResult<()> {
    let header = |name| header_text(&request.headers, name);
    let is_own_url = |url: &str| {
        url.split('/').nth(2).zip(header(HOST.as_str())).is_some_and(|(it, host)| it.eq_ignore_ascii_case(host))
    };
    let is_own = match (header("sec-fetch-site"), header(ORIGIN.as_str())) {
        (Some(site), _) => matches!(site, "same-origin" | "none"),
        (None, Some(origin)) => is_own_url(origin),
        (None, None) if is_from_browser(request) && request.uri.path() != "/api/v1/openapi.json" => {
            header(REFERER.as_str()).is_some_and(is_own_url)
        }
        (None, None) => true,
    };
    let detail = "The API does not accept requests from the pages of other sites.";
    if is_own { Ok(()) } else { Err(Problem::new(StatusCode::FORBIDDEN, "Cross origin request", detail)) }
}
