//! `/metrics` (Prometheus text format), `/preflight`, and the `/ready` and `/live` probes.
//!
//! Invariant: these pages read the cores' counters directly and never wait for a core, so a stalled core shows up in
//! them. They share no limit with the admin API, except that on connections.

use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::body::Body;
use axum::http::header::{AUTHORIZATION, CONNECTION, CONTENT_TYPE, WWW_AUTHENTICATE};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, StatusCode};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use corelog_broker::broker::BrokerConfig;
use corelog_broker::health::{is_live, is_ready};
use corelog_broker::http_memory::Charge;
use corelog_broker::metrics::{self, ProcFiles};
use corelog_broker::security::local_peers;
use engine_metadata::degraded::BrokerCondition;
use engine_runtime::io::{Instant, linux};
use engine_runtime::stats::{CoreStats, Gauge, ReplicationStats};
use tokio::sync::Mutex;

use super::body::header_text;
use super::origin::is_rebound_scrape;
use super::preflight::Preflight;
use crate::config::{ConsoleConfig, Settings};
use crate::gateway::login::HttpPeer;
use crate::runtime;

/// The paths whose status, but not body, is served without authentication.
const PROBES: [&str; 2] = ["/live", "/ready"];
const PLAIN: &str = "text/plain; charset=utf-8";
/// While this many pages `/metrics` are still being sent, scrapes share a page for up to [`MAX_PAGE_AGE`]. That limits
/// the memory of slow readers, and makes no scrape wait for them.
const MAX_OWN_PAGES: usize = 4;
const MAX_PAGE_AGE: Duration = Duration::from_secs(2);

/// A rendered page `/metrics`.
struct MetricsPage {
    text: String,
    rendered_at: Instant,
    _memory: Charge,
}

struct SharedPage(Arc<MetricsPage>);

impl AsRef<[u8]> for SharedPage {
    fn as_ref(&self) -> &[u8] {
        self.0.text.as_bytes()
    }
}

/// Serves all paths outside the console and the admin API.
pub(super) struct Monitoring {
    config: Arc<BrokerConfig>,
    console: ConsoleConfig,
    /// True if only this node's Unix user and root get more than the probes.
    is_private: bool,
    /// Held by the thread that looks up the Unix user of a client, so that there is at most one.
    lookup_turn: Arc<Mutex<()>>,
    process: ProcFiles,
    /// The pages that may still be in use, oldest first. The lock is held while a page is rendered.
    pages: Mutex<Vec<Weak<MetricsPage>>>,
    /// Held by the thread that answers `/preflight`, so that there is at most one.
    preflight_turn: Arc<Mutex<()>>,
}

fn plain(status: StatusCode, text: impl Into<Body>) -> Response {
    (status, [(CONTENT_TYPE, PLAIN)], text.into()).into_response()
}

fn unauthorized(scheme: &str, text: impl Into<Body>) -> Response {
    ([(WWW_AUTHENTICATE, format!("{scheme} realm=\"corelog\""))], plain(StatusCode::UNAUTHORIZED, text)).into_response()
}

fn no_thread(error: &std::io::Error) -> Response {
    plain(StatusCode::SERVICE_UNAVAILABLE, format!("cannot start a thread: {error}\n"))
}

impl Monitoring {
    pub(super) fn new(config: Arc<BrokerConfig>, settings: &Settings) -> Monitoring {
        Monitoring {
            is_private: config.security.hides_metrics_from_other_users(&settings.security),
            lookup_turn: Arc::default(),
            config,
            console: settings.console.clone(),
            process: ProcFiles::open(),
            pages: Mutex::default(),
            preflight_turn: Arc::default(),
        }
    }

    pub(super) async fn respond(self: Arc<Self>, request: Parts, peer: &HttpPeer) -> Response {
        let (security, authorization) = (&self.config.security, header_text(&request.headers, AUTHORIZATION));
        let (path, query) = (request.uri.path(), request.uri.query().unwrap_or_default());
        let mut response = match &security.metrics {
            _ if ![Method::GET, Method::HEAD].contains(&request.method) => {
                plain(StatusCode::BAD_REQUEST, "expected an HTTP GET request\n")
            }
            // The kubelet cannot send a secret with a probe. The body is withheld, because it may describe the cluster.
            Some(_) if authorization.is_none() && PROBES.contains(&path) => {
                plain(self.page(path, query).await.status(), "")
            }
            Some(guard) if !guard.admits(authorization.unwrap_or_default()) => {
                let reason = match authorization {
                    None => "the request has no Authorization header",
                    Some(_) => "the token or password is wrong",
                };
                security.audit.record_auth_failure(linux::wall_clock_ms(), &peer.actor(None), guard.scheme(), reason);
                unauthorized(guard.scheme(), "authentication required; see --metrics-auth\n")
            }
            None if !PROBES.contains(&path) && is_rebound_scrape(&request, peer, &self.console) => {
                plain(StatusCode::FORBIDDEN, "unknown host name; allow it with --console-host\n")
            }
            None if self.is_private && !PROBES.contains(&path) => match self.refuse_other_user(peer).await {
                Some(refusal) => refusal,
                None => self.page(path, query).await,
            },
            _ => self.page(path, query).await,
        };
        // Scripts read the response up to the end of the connection.
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        response
    }

    /// Returns the response for `peer`, unless it runs as this node's Unix user or as root.
    async fn refuse_other_user(&self, peer: &HttpPeer) -> Option<Response> {
        let turn = self.lookup_turn.clone().lock_owned().await;
        let HttpPeer { address, local, .. } = *peer;
        let check = move || {
            let _turn = turn;
            local_peers::check_peer(address, local)
        };
        let reason = match runtime::on_thread("peer-lookup", check).await {
            Ok(checked) => checked.err()?,
            Err(error) => return Some(no_thread(&error)),
        };
        let audit = &self.config.security.audit;
        audit.record_auth_failure(linux::wall_clock_ms(), &peer.actor(None), "Unix user", &reason);
        let text = format!(
            "only the node's own Unix user and root may read this page, which names topics and groups: {reason}. Start \
             the node with --metrics-auth FILE, and send the secret in that file\n"
        );
        Some(unauthorized("Bearer", text))
    }

    async fn page(self: &Arc<Self>, path: &str, query: &str) -> Response {
        let shared = &self.config.shared;
        let probe = |is_healthy: bool, failure: &str| match is_healthy {
            true => plain(StatusCode::OK, "ok\n"),
            false => plain(StatusCode::SERVICE_UNAVAILABLE, format!("{failure}\n")),
        };
        match path {
            "/metrics" => self.scrape().await,
            "/costs" if wire::costs::ARE_COUNTED => plain(StatusCode::OK, wire::costs::report()),
            "/ready" => match wants_in_sync(query) {
                None => plain(StatusCode::BAD_REQUEST, "expected /ready or /ready?in-sync=1\n"),
                Some(wants_in_sync) => {
                    let problem = self.readiness_problem(wants_in_sync);
                    probe(problem.is_none(), &problem.unwrap_or_default())
                }
            },
            "/preflight" => self.preflight(query).await,
            "/live" => {
                probe(is_live(shared, self.config.node.cores(), linux::now()), "a core is stalled or has not started")
            }
            _ => plain(StatusCode::NOT_FOUND, "not found; the paths for monitoring are /metrics, /ready and /live\n"),
        }
    }

    fn readiness_problem(&self, wants_in_sync: bool) -> Option<String> {
        let shared = &self.config.shared;
        let node = &self.config.node;
        if !is_ready(shared) {
            return Some(if node.shards > 0 { "not accepting produce requests" } else { "no quorum" }.to_owned());
        }
        if !wants_in_sync || node.cluster.is_none() {
            return None;
        }
        sync_problem(&shared.core_stats(), shared.image().conditions.get(&node.node_id).copied())
    }

    /// Only a node that is in sync answers, because the metadata of another node can be outdated.
    async fn preflight(&self, query: &str) -> Response {
        let Some(preflight) = Preflight::parse(query) else {
            return plain(StatusCode::BAD_REQUEST, "expected /preflight?restart or /preflight?remove=NODE_ID\n");
        };
        let turn = self.preflight_turn.clone().lock_owned().await;
        if let Some(problem) = self.readiness_problem(true) {
            return plain(StatusCode::SERVICE_UNAVAILABLE, format!("{problem}\n"));
        }
        let config = self.config.clone();
        let check = move || {
            let _turn = turn;
            preflight.objection(&config.shared.image())
        };
        match runtime::on_thread("preflight", check).await {
            Ok(None) => plain(StatusCode::OK, "ok\n"),
            Ok(Some(objection)) => plain(StatusCode::CONFLICT, format!("{objection}\n")),
            Err(error) => no_thread(&error),
        }
    }

    /// Renders the metrics on a separate thread, since those of a large node would delay the probes.
    async fn scrape(self: &Arc<Self>) -> Response {
        let respond =
            |page| ([(CONTENT_TYPE, metrics::CONTENT_TYPE)], Bytes::from_owner(SharedPage(page))).into_response();
        let (mut pages, monitoring) = (self.pages.lock().await, self.clone());
        pages.retain(|page| page.strong_count() > 0);
        let newest = pages.last().filter(|_| pages.len() >= MAX_OWN_PAGES).and_then(Weak::upgrade);
        if let Some(page) = newest.filter(|page| linux::now().since(page.rendered_at) < MAX_PAGE_AGE) {
            return respond(page);
        }
        let render = move || {
            let text = metrics::page(&monitoring.config, &monitoring.process);
            let memory = monitoring.config.shared.http_memory.empty_charge();
            memory.force_grow(text.len());
            Arc::new(MetricsPage { text, rendered_at: linux::now(), _memory: memory })
        };
        match runtime::on_thread("metrics", render).await {
            Ok(page) => {
                pages.push(Arc::downgrade(&page));
                respond(page)
            }
            Err(error) => no_thread(&error),
        }
    }
}

/// Parses the query string of `/ready`. Returns `None` for an unknown one, so that a misspelled `in-sync` cannot pass as
/// the weaker check.
fn wants_in_sync(query: &str) -> Option<bool> {
    match query {
        "" | "in-sync=0" | "in-sync=false" => Some(false),
        "in-sync" | "in-sync=1" | "in-sync=true" => Some(true),
        _ => None,
    }
}

/// Returns the reason why it is not yet safe to stop another node of the cluster, or `None` if this node is in sync.
fn sync_problem(cores: &[Arc<CoreStats>], condition: Option<BrokerCondition>) -> Option<String> {
    if let Some(condition) = condition {
        return Some(match condition {
            BrokerCondition::Slow(cause) => {
                format!("this node is slow ({}) and degraded; run `corelog explain`", cause.name())
            }
            BrokerCondition::LeavesIsr => "this node is drained with --leave-isr; undrain it first".to_owned(),
            BrokerCondition::Stopping => "this node is about to stop".to_owned(),
        });
    }
    let sum =
        |gauge: fn(&ReplicationStats) -> &Gauge| cores.iter().map(|core| gauge(&core.replication).get()).sum::<i64>();
    match sum(|stats| &stats.out_of_sync_replicas) {
        _ if sum(|stats| &stats.is_in_sync) > 0 => None,
        _ if sum(|stats| &stats.is_vote_missing) > 0 => {
            Some("this node has no vote in the controller quorum; its log gives the remedy".to_owned())
        }
        0 => Some("this node is fenced or has no contact with the active controller".to_owned()),
        replicas => Some(format!("replicas that have not joined their ISR yet: {replicas}")),
    }
}

#[cfg(test)]
mod tests {
    use engine_metadata::degraded::SlowCause;

    use super::*;

    #[test]
    fn a_degraded_node_is_not_in_sync_even_in_all_its_isrs() {
        let cores = [Arc::new(CoreStats::default())];
        cores[0].replication.is_in_sync.set(1);
        assert_eq!(sync_problem(&cores, None), None);
        assert!(sync_problem(&cores, Some(BrokerCondition::Slow(SlowCause::Disk))).unwrap().contains("slow (disk)"));
        assert!(sync_problem(&cores, Some(BrokerCondition::LeavesIsr)).unwrap().contains("undrain"));
    }
}
