//! The object store of tiered storage: a directory or an S3 bucket, through the `object_store` library.
//!
//! Requests run on the tokio runtime of the helper CPUs, and wake the requesting core when they end. The library's
//! retries are off, because the engine has its own.

mod buffers;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use engine_runtime::io::store::{
    MAX_LISTED_NAMES, ObjectStore, StoreError, StoreErrorKind, StoreRequest, StoreResponse,
};
use engine_runtime::io::{Io, LocalFuture};
use futures_lite::StreamExt;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::local::LocalFileSystem;
use object_store::path::Path as ObjectPath;
use object_store::prefix::PrefixStore;
use object_store::{Certificate, GetOptions, GetResultPayload, ObjectStoreExt, RetryConfig};
use tokio::runtime::Handle;
use tokio::task::AbortHandle;

use self::buffers::BufferPool;
use crate::runtime;

type Client = Arc<dyn object_store::ObjectStore>;

/// Where the objects are stored (`--remote-store`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Location {
    /// A directory, which may be a network mount.
    Directory(PathBuf),
    /// A bucket of S3 or of a compatible server.
    S3 {
        /// The bucket's name.
        bucket: String,
        /// The directory within the bucket; may be empty.
        prefix: String,
    },
}

impl Location {
    /// Parses `file:///DIR` or `s3://BUCKET/PREFIX`.
    ///
    /// # Errors
    /// A message for the operator. It does not repeat `url`, which might hold credentials.
    pub fn parse(url: &str) -> Result<Location, String> {
        match url.split_once("://") {
            Some(("file", dir)) if dir.starts_with('/') => Ok(Location::Directory(dir.into())),
            Some(("s3", path)) if !path.contains(['@', '?']) && !path.starts_with('/') && !path.is_empty() => {
                let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
                Ok(Location::S3 { bucket: bucket.into(), prefix: prefix.trim_matches('/').into() })
            }
            _ => Err(
                "--remote-store must be file:///DIRECTORY or s3://BUCKET/PREFIX. Credentials go into the environment \
                      variables AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY."
                    .into(),
            ),
        }
    }
}

/// The values of the `--remote-*` flags.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RemoteConfig {
    /// The store.
    pub location: Location,
    /// The URL of a server other than AWS S3.
    pub endpoint: Option<String>,
    /// The bucket's region.
    pub region: Option<String>,
    /// A PEM file with further CAs for the server's certificate.
    pub ca: Option<PathBuf>,
    /// Whether new objects are read back before their commit. `None` does so except on AWS S3.
    pub verify: Option<bool>,
}

impl RemoteConfig {
    fn s3_builder(&self, bucket: &str) -> AmazonS3Builder {
        let mut builder = AmazonS3Builder::from_env()
            .with_bucket_name(bucket)
            .with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() })
            .with_checksum_algorithm(Checksum::SHA256)
            .with_disable_bulk_delete(true);
        if let Some(endpoint) = &self.endpoint {
            builder = builder.with_endpoint(endpoint);
        }
        self.region.iter().fold(builder, AmazonS3Builder::with_region)
    }

    /// Creates a client, without contacting the store. This loads the credentials again.
    #[expect(clippy::disallowed_methods, reason = "runs at startup and on the store's own threads")]
    fn connect(&self) -> Result<Client, String> {
        let (bucket, prefix) = match &self.location {
            Location::Directory(dir) => {
                let files = LocalFileSystem::new_with_prefix(dir).map_err(|error| error.to_string())?;
                return Ok(Arc::new(files.with_fsync(true)));
            }
            Location::S3 { bucket, prefix } => (bucket, prefix),
        };
        let builder = self.s3_builder(bucket);
        let endpoint = builder.get_config_value(&AmazonS3ConfigKey::Endpoint);
        // Errors quote the endpoint, so it must not hold a password.
        if endpoint.as_ref().is_some_and(|url| {
            !matches!(url.split_once("://"), Some(("http" | "https", _))) || url.contains(['@', '?'])
        }) {
            return Err(
                "the endpoint must be https://HOST[:PORT] or http://HOST[:PORT], without credentials. Those go into \
                        the environment variables AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
                    .into(),
            );
        }
        let is_plain = endpoint.is_some_and(|url| url.starts_with("http://"));
        let mut options = object_store::ClientOptions::new().with_allow_http(is_plain).with_timeout_disabled();
        if let Some(path) = &self.ca {
            let unreadable =
                |error: &dyn std::fmt::Display| format!("cannot read --remote-ca {}: {error}", path.display());
            let pem = std::fs::read(path).map_err(|error| unreadable(&error))?;
            let certificates = Certificate::from_pem_bundle(&pem).map_err(|error| unreadable(&error))?;
            if certificates.is_empty() {
                return Err(unreadable(&"the file has no PEM certificate"));
            }
            options = certificates.into_iter().fold(options, object_store::ClientOptions::with_root_certificate);
        }
        let bucket = builder.with_client_options(options).build().map_err(|error| error.to_string())?;
        Ok(Arc::new(PrefixStore::new(bucket, prefix.as_str())))
    }
}

#[derive(Debug)]
struct Backend {
    config: RemoteConfig,
    /// `None` until the first request, and after the store has rejected the credentials.
    client: Mutex<Option<Client>>,
    buffers: BufferPool,
}

/// The configured store.
#[derive(Debug)]
pub struct RemoteStore {
    backend: Arc<Backend>,
    runtime: Handle,
    needs_read_back: bool,
}

impl RemoteStore {
    /// Starts the store's threads. A store that is unreachable does not prevent that.
    ///
    /// # Errors
    /// A message for the operator if the flags are invalid or the threads cannot be started.
    pub fn start(config: &RemoteConfig) -> Result<Arc<dyn ObjectStore>, String> {
        let (client, is_aws) = match &config.location {
            Location::Directory(_) => (None, false),
            Location::S3 { bucket, .. } => {
                let client = config.connect().map_err(|reason| format!("Cannot use --remote-store: {reason}."))?;
                (Some(client), config.s3_builder(bucket).get_config_value(&AmazonS3ConfigKey::Endpoint).is_none())
            }
        };
        Ok(Arc::new(RemoteStore {
            backend: Arc::new(Backend {
                config: config.clone(),
                client: Mutex::new(client),
                buffers: BufferPool::default(),
            }),
            runtime: runtime::handle()
                .map_err(|error| format!("Cannot start the threads of the remote store: {error}."))?,
            needs_read_back: config.verify.unwrap_or(!is_aws),
        }))
    }
}

struct AbortOnDrop(AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

fn unavailable(error: impl std::fmt::Display) -> StoreError {
    StoreError::new(StoreErrorKind::Unavailable, error.to_string())
}

impl ObjectStore for RemoteStore {
    fn run(&self, _: &Io, request: StoreRequest) -> LocalFuture<'static, Result<StoreResponse, StoreError>> {
        let task = self.runtime.spawn(self.backend.clone().serve(request));
        let abort = AbortOnDrop(task.abort_handle());
        Box::pin(async move {
            let _abort = abort;
            task.await.map_err(unavailable)?
        })
    }

    fn needs_read_back(&self) -> bool {
        self.needs_read_back
    }
}

impl Backend {
    fn cached_client(&self) -> std::sync::MutexGuard<'_, Option<Client>> {
        self.client.lock().expect("the store client's lock is not poisoned")
    }

    async fn get(&self, client: &Client, name: String, range: std::ops::Range<u64>) -> object_store::Result<Bytes> {
        let result = client.get_opts(&name.into(), GetOptions::new().with_range(Some(range))).await?;
        let GetResultPayload::Stream(mut chunks) = result.payload else { return result.bytes().await };
        let mut buffer = self.buffers.take((result.range.end - result.range.start) as usize);
        while let Some(chunk) = chunks.try_next().await? {
            buffer.bytes.extend_from_slice(&chunk);
        }
        Ok(Bytes::from_owner(buffer))
    }

    async fn serve(self: Arc<Self>, request: StoreRequest) -> Result<StoreResponse, StoreError> {
        let mut response = StoreResponse::default();
        if let (Location::Directory(root), false) = (&self.config.location, matches!(request, StoreRequest::Get { .. }))
        {
            let (root, request) = (root.clone(), request.clone());
            let served = tokio::task::spawn_blocking(move || serve_directory(&root, &request));
            let to_store_error = |error: std::io::Error| match error.kind() {
                std::io::ErrorKind::PermissionDenied => StoreError::new(StoreErrorKind::Denied, error.to_string()),
                _ => unavailable(error),
            };
            if let Some(names) = served.await.map_err(unavailable)?.map_err(to_store_error)? {
                return Ok(StoreResponse { names, ..response });
            }
        }
        let cached = self.cached_client().clone();
        let client = match cached {
            Some(client) => client,
            None => {
                let backend = self.clone();
                let client = tokio::task::spawn_blocking(move || backend.config.connect());
                let client = client.await.map_err(unavailable)?.map_err(unavailable)?;
                self.cached_client().insert(client).clone()
            }
        };
        let is_get = matches!(request, StoreRequest::Get { .. });
        let result = match request {
            StoreRequest::Put { name, bytes } => client.put(&name.into(), bytes.into()).await.map(drop),
            StoreRequest::Get { name, range } => {
                self.get(&client, name, range).await.map(|bytes| response.bytes = bytes)
            }
            StoreRequest::List { directory, after } => {
                let directory = ObjectPath::from(directory);
                let listed = match after.is_empty() {
                    true => client.list(Some(&directory)),
                    false => client.list_with_offset(Some(&directory), &after.into()),
                };
                let names = listed.take(MAX_LISTED_NAMES).map(|object| object.map(|object| object.location.into()));
                names.try_collect().await.map(|names| response.names = names)
            }
            StoreRequest::Delete { name } => match client.delete(&name.into()).await {
                Err(object_store::Error::NotFound { .. }) => Ok(()),
                deleted => deleted,
            },
        };
        result.map(|()| response).map_err(|error| match error {
            // For other requests, it is the bucket that is missing.
            object_store::Error::NotFound { .. } if is_get => {
                StoreError::new(StoreErrorKind::NotFound, error.to_string())
            }
            object_store::Error::PermissionDenied { .. } | object_store::Error::Unauthenticated { .. } => {
                self.cached_client().take();
                // The server's response can quote the access key.
                StoreError::new(StoreErrorKind::Denied, "the store denies access with these credentials")
            }
            error => {
                // Only the innermost error tells a refused connection from an untrusted certificate.
                let causes = std::iter::successors(std::error::Error::source(&error), |cause| cause.source());
                let (text, cause) = (error.to_string(), causes.last().map(ToString::to_string).unwrap_or_default());
                unavailable(if text.contains(&cause) { text } else { format!("{text}: {cause}") })
            }
        })
    }
}

/// Checks that the directory `root` exists, because the library would create it. Also serves listings and deletions: the
/// library hides the temporary file of an interrupted PUT from both. Returns `None` for other requests.
#[expect(clippy::disallowed_methods, reason = "runs on the store's own threads")]
fn serve_directory(root: &Path, request: &StoreRequest) -> std::io::Result<Option<Vec<String>>> {
    let ignore_missing =
        |error: std::io::Error| if error.kind() == std::io::ErrorKind::NotFound { Ok(()) } else { Err(error) };
    root.metadata().map_err(|error| std::io::Error::other(format!("cannot open {}: {error}", root.display())))?;
    check_no_link(root, request)?;
    let mut names = Vec::new();
    match request {
        StoreRequest::List { directory, after } => {
            // A directory's name ends in `/`, which gives it the position of its files in the order.
            let mut pending = BTreeSet::from([format!("{directory}/")]);
            let mut max_pending = 2 * MAX_LISTED_NAMES;
            while let Some(name) = pending.pop_first().filter(|_| names.len() < MAX_LISTED_NAMES) {
                if !name.ends_with('/') {
                    names.push(name);
                    continue;
                }
                let entries =
                    root.join(&name).read_dir().map(Some).or_else(|error| ignore_missing(error).map(|()| None))?;
                for entry in entries.into_iter().flatten() {
                    let entry = entry?;
                    let suffix = if entry.file_type()?.is_dir() { "/" } else { "" };
                    let child = format!("{name}{}{suffix}", entry.file_name().to_string_lossy());
                    if child > *after || child.ends_with('/') && after.starts_with(&child) {
                        pending.insert(child);
                    }
                    // A directory may have millions of files, of which only the first can be in the response.
                    if pending.len() > max_pending {
                        let beyond = pending.iter().filter(|it| !it.ends_with('/')).nth(MAX_LISTED_NAMES).cloned();
                        pending.retain(|it| beyond.as_ref().is_none_or(|first| it < first));
                        max_pending = 2 * pending.len();
                    }
                }
            }
        }
        StoreRequest::Delete { name } => {
            std::fs::remove_file(root.join(name)).or_else(ignore_missing)?;
            // Removing a directory fails unless it is empty.
            let parents = Path::new(name).ancestors().skip(1).take(2).filter(|parent| parent.components().count() > 1);
            let _ = parents.into_iter().try_for_each(|parent| std::fs::remove_dir(root.join(parent)));
        }
        StoreRequest::Put { .. } | StoreRequest::Get { .. } => return Ok(None),
    }
    Ok(Some(names))
}

/// Fails if the directory of `request` is reached through a symbolic link below `root`. Such a link could make the
/// broker delete its own data.
fn check_no_link(root: &Path, request: &StoreRequest) -> std::io::Result<()> {
    let directory = match request {
        StoreRequest::List { directory, .. } => Path::new(directory),
        StoreRequest::Put { name, .. } | StoreRequest::Get { name, .. } | StoreRequest::Delete { name } => {
            Path::new(name).parent().unwrap_or(Path::new(""))
        }
    };
    let mut below_root = directory.ancestors().filter(|path| !path.as_os_str().is_empty());
    match below_root.find(|path| root.join(path).is_symlink()) {
        Some(link) => Err(std::io::Error::other(format!("{} is a symbolic link", link.display()))),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_needs_a_scheme_and_has_no_credentials() {
        for endpoint in ["http://user:hunter2@host", "host:9000"] {
            let location = Location::parse("s3://b").expect("a valid URL");
            let config =
                RemoteConfig { location, endpoint: Some(endpoint.into()), region: None, ca: None, verify: None };
            assert!(config.connect().is_err_and(|it| it.contains("the endpoint must be") && !it.contains("hunter2")));
        }
    }

    #[test]
    fn location_is_parsed_without_repeating_credentials() {
        assert_eq!(Location::parse("file:///mnt/a"), Ok(Location::Directory("/mnt/a".into())));
        assert_eq!(Location::parse("s3://b/p/q/"), Ok(Location::S3 { bucket: "b".into(), prefix: "p/q".into() }));
        for url in ["/mnt/a", "file://a", "s3://", "s3://key:hunter2@b/p", "gs://b"] {
            assert!(!Location::parse(url).expect_err(url).contains("hunter2"));
        }
    }
}
