//! The description of one endpoint, from which both its route and its part of the OpenAPI document come.

use axum::http::{Method, StatusCode};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::call::Call;
use crate::gateway::callers::Workload;
use crate::http::problem::{ApiResult, Problem};

/// A type that the OpenAPI document can describe. Only the test that generates the document needs the description.
#[cfg(test)]
pub(super) use schemars::JsonSchema as Described;
/// A type that the OpenAPI document can describe. Only the test that generates the document needs the description.
#[cfg(not(test))]
pub(super) trait Described {}
#[cfg(not(test))]
impl<T> Described for T {}

/// The query of an endpoint without parameters.
#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub(super) struct NoQuery {}

/// The requests for which an endpoint is available.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Effect {
    /// Needs no login, and neither reads nor changes the cluster.
    Public,
    Read,
    /// Is rejected with `--console read-only`.
    Change,
}

type Handler = Box<dyn Fn(&Call, StatusCode) -> ApiResult<()> + Send + Sync>;

#[cfg(test)]
pub(super) type SchemaOf = fn(&mut schemars::SchemaGenerator) -> schemars::Schema;

pub(super) struct Endpoint {
    pub method: Method,
    /// The path after `/api/v1`, with parameters in braces.
    pub path: &'static str,
    pub effect: Effect,
    pub workload: Workload,
    /// Whether the handler may wait for the OpenID provider.
    pub asks_provider: bool,
    /// The status of a success.
    pub status: StatusCode,
    handler: Handler,
    /// The schemas of the query, the request body and the response.
    #[cfg(test)]
    pub schemas: [SchemaOf; 3],
    #[cfg(test)]
    pub description: &'static str,
}

fn query_of<Q: DeserializeOwned>(call: &Call) -> ApiResult<Q> {
    serde_urlencoded::from_str(&call.query).map_err(|error| Problem::invalid(format!("The query is invalid: {error}")))
}

fn body_of<B: DeserializeOwned>(call: &Call) -> ApiResult<B> {
    let body = if call.body.is_empty() { b"null" } else { &call.body[..] };
    serde_json::from_slice(body).map_err(|error| Problem::invalid(format!("The body is invalid: {error}")))
}

impl Endpoint {
    /// Describes an endpoint whose response is the JSON of the handler's result. A `B` or `R` of `()` stands for no body.
    /// Only GET counts as a read, unless [`Endpoint::effect`] says otherwise.
    pub(super) fn new<Q, B, R>(method: Method, path: &'static str, handler: fn(&Call, Q, B) -> ApiResult<R>) -> Endpoint
    where
        Q: DeserializeOwned + Described + 'static,
        B: DeserializeOwned + Described + 'static,
        R: Serialize + Described + 'static,
    {
        let handler =
            move |call: &Call, status| call.respond_json(status, &handler(call, query_of(call)?, body_of(call)?)?);
        Endpoint::with_handler::<Q, B, R>(method, path, Box::new(handler))
    }

    /// Describes a GET endpoint whose handler sends the response itself. `R` is its type, or that of its events.
    pub(super) fn custom<Q, R>(path: &'static str, handler: fn(&Call, Q) -> ApiResult<()>) -> Endpoint
    where
        Q: DeserializeOwned + Described + 'static,
        R: Described,
    {
        Endpoint::with_handler::<Q, (), R>(Method::GET, path, Box::new(move |call, _| handler(call, query_of(call)?)))
    }

    fn with_handler<Q: Described, B: Described, R: Described>(
        method: Method,
        path: &'static str,
        handler: Handler,
    ) -> Endpoint {
        Endpoint {
            effect: if method == Method::GET { Effect::Read } else { Effect::Change },
            method,
            path,
            workload: Workload::Ordinary,
            asks_provider: false,
            status: if size_of::<R>() == 0 { StatusCode::NO_CONTENT } else { StatusCode::OK },
            handler,
            #[cfg(test)]
            schemas: [|it| it.subschema_for::<Q>(), |it| it.subschema_for::<B>(), |it| it.subschema_for::<R>()],
            #[cfg(test)]
            description: "",
        }
    }

    pub(super) fn effect(self, effect: Effect) -> Endpoint {
        Endpoint { effect, ..self }
    }

    pub(super) fn workload(self, workload: Workload) -> Endpoint {
        Endpoint { workload, ..self }
    }

    pub(super) fn asking_provider(self) -> Endpoint {
        Endpoint { asks_provider: true, ..self }
    }

    pub(super) fn status(self, status: StatusCode) -> Endpoint {
        Endpoint { status, ..self }
    }

    /// Sets the text in the OpenAPI document. Its first sentence is the summary.
    pub(super) fn about(self, _description: &'static str) -> Endpoint {
        #[cfg(test)]
        return Endpoint { description: _description, ..self };
        #[cfg(not(test))]
        self
    }

    /// Runs the handler, which sends the response unless it fails.
    pub(super) fn run(&self, call: &Call) -> ApiResult<()> {
        (self.handler)(call, self.status)
    }
}
