//! Checks the responses of a bucket before the library reads them.
//!
//! The library allocates any length that a response declares. It also uses the ids in the response to an Azure batch as
//! indexes. A faulty server could end the process in either way.

use std::pin::Pin;

use axum::http::header::{CONTENT_TYPE, RANGE};
use futures_lite::StreamExt;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService, ReqwestConnector,
};

/// The largest body that is not a part of an object. A page of Azure's listings has 5,000 entries of about 1 KiB.
pub(super) const MAX_BODY_BYTES: usize = 16 << 20;
/// The largest response to a batch, which always has one deletion. The library panics on a header name of 64 KiB.
const MAX_BATCH_BYTES: usize = 32 << 10;

/// Creates HTTP clients that check their responses.
#[derive(Debug)]
pub(super) struct CheckingConnector;

impl HttpConnector for CheckingConnector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(CheckingClient(ReqwestConnector::default().connect(options)?)))
    }
}

#[derive(Debug)]
struct CheckingClient(HttpClient);

impl HttpService for CheckingClient {
    fn call<'client, 'future>(
        &'client self,
        request: HttpRequest,
    ) -> Pin<Box<dyn Future<Output = Result<HttpResponse, HttpError>> + Send + 'future>>
    where
        'client: 'future,
        Self: 'future,
    {
        Box::pin(exchange(&self.0, request))
    }
}

async fn exchange(client: &HttpClient, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let reads_object = request.headers().contains_key(RANGE);
    let is_batch = request.headers().get(CONTENT_TYPE).is_some_and(|it| it.as_bytes().starts_with(b"multipart/"));
    let response = client.execute(request).await?;
    // The reader of an object knows its length.
    if reads_object && response.status().is_success() {
        return Ok(response);
    }
    let max_bytes = if is_batch { MAX_BATCH_BYTES } else { MAX_BODY_BYTES };
    let (head, body) = response.into_parts();
    let mut chunks = body.bytes_stream();
    let mut bytes: Vec<u8> = Vec::new();
    while let Some(chunk) = chunks.try_next().await? {
        if bytes.len() + chunk.len() > max_bytes {
            return Err(too_long(max_bytes));
        }
        bytes.extend_from_slice(&chunk);
    }
    if is_batch && answers_another_deletion(&bytes) {
        return Err(invalid("answers a deletion that was not requested"));
    }
    Ok(HttpResponse::from_parts(head, bytes.into()))
}

/// Returns true if a part of the response has another id than the only part of the batch.
fn answers_another_deletion(body: &[u8]) -> bool {
    let text = String::from_utf8_lossy(body).to_ascii_lowercase();
    text.lines().filter_map(|line| line.strip_prefix("content-id:")).any(|id| id.trim() != "0")
}

pub(super) fn too_long(max_bytes: usize) -> HttpError {
    invalid(&format!("is longer than {max_bytes} bytes"))
}

fn invalid(clause: &str) -> HttpError {
    HttpError::new(HttpErrorKind::Decode, std::io::Error::other(format!("the response {clause}; check the server")))
}
