//! The object store of tiered storage: a directory or a bucket, through the `object_store` library.
//!
//! Requests run on the tokio runtime of the helper CPUs, and wake the requesting core when they end. The library's
//! retries are off, because the engine has its own.

mod buffers;
mod endpoint;
mod errors;
mod responses;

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
use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};
use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey};
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::local::LocalFileSystem;
use object_store::path::Path as ObjectPath;
use object_store::prefix::PrefixStore;
use object_store::{Certificate, ClientOptions, Error, GetOptions, GetResultPayload, ObjectStoreExt, RetryConfig};
use tokio::runtime::Handle;
use tokio::task::AbortHandle;

use self::buffers::BufferPool;
use self::endpoint::Endpoints;
use self::responses::CheckingConnector;
use crate::runtime;

#[derive(Clone)]
struct Client {
    objects: Arc<dyn object_store::ObjectStore>,
    /// A whole bucket, and the store's directory in it. The library's other listings hide their pages.
    pages: Option<(Arc<dyn PaginatedListStore>, ObjectPath)>,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Display::fmt(&self.objects, out)
    }
}

/// Where the objects are stored (`--remote-store`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Location {
    /// A directory, which may be a network mount.
    Directory(PathBuf),
    /// A bucket, which Azure calls a container.
    Bucket {
        /// The protocol.
        service: Service,
        /// The bucket's name.
        bucket: String,
        /// The directory within the bucket; may be empty.
        prefix: String,
    },
}

/// The protocol of a bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Service {
    /// S3, or a compatible server.
    S3,
    /// Azure Blob Storage.
    Azure,
    /// Google Cloud Storage.
    Google,
}

const CREDENTIALS_HINT: &str = "Credentials go into environment variables, such as AWS_ACCESS_KEY_ID and \
                                AWS_SECRET_ACCESS_KEY, AZURE_STORAGE_ACCOUNT_KEY or GOOGLE_APPLICATION_CREDENTIALS";

impl Location {
    /// Parses the value of `--remote-store`.
    ///
    /// # Errors
    /// A message for the operator. It does not repeat `url`, which might hold credentials.
    pub fn parse(url: &str) -> Result<Location, String> {
        let (scheme, path) = url.split_once("://").unwrap_or_default();
        let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
        let is_bucket = !bucket.is_empty() && !path.contains(['@', '?']);
        let service = match scheme {
            "file" if path.starts_with('/') => return Ok(Location::Directory(path.into())),
            "s3" if is_bucket => Service::S3,
            "az" if is_bucket => Service::Azure,
            "gs" if is_bucket => Service::Google,
            _ => {
                return Err(format!(
                    "--remote-store must be file:///DIRECTORY, s3://BUCKET/PREFIX, az://CONTAINER/PREFIX or \
                     gs://BUCKET/PREFIX. {CREDENTIALS_HINT}."
                ));
            }
        };
        Ok(Location::Bucket { service, bucket: bucket.into(), prefix: prefix.trim_matches('/').into() })
    }
}

/// The values of the `--remote-*` flags.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RemoteConfig {
    /// The store.
    pub location: Location,
    /// The URL of a server other than the service's own. Without it, [`RemoteStore::start`] reads the environment.
    pub endpoint: Option<String>,
    /// The region of an S3 bucket.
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
            .with_retry(no_retries())
            .with_http_connector(CheckingConnector)
            .with_checksum_algorithm(Checksum::SHA256)
            .with_disable_bulk_delete(true);
        if let Some(endpoint) = &self.endpoint {
            // The library prefers this key to that of `with_endpoint`.
            builder = builder.with_config(AmazonS3ConfigKey::S3Endpoint, endpoint);
        }
        self.region.iter().fold(builder, AmazonS3Builder::with_region)
    }

    /// Completes `builder`, which has the values of the environment.
    fn azure_builder(&self, mut builder: MicrosoftAzureBuilder) -> Result<MicrosoftAzureBuilder, String> {
        if builder.get_config_value(&AzureConfigKey::AccountName).is_none() {
            return Err("set the environment variable AZURE_STORAGE_ACCOUNT_NAME to the container's account".into());
        }
        if builder.get_config_value(&AzureConfigKey::CredentialType).as_deref() == Some("azure_cli") {
            return Err("the broker does not run the program az; choose another AZURE_CREDENTIAL_TYPE".into());
        }
        if let Some(url) = &self.endpoint {
            // With the emulator, the library ignores the endpoint.
            builder = builder.with_endpoint(url.clone()).with_use_emulator(endpoint::is_azure_emulator(url));
        }
        builder = builder.with_http_connector(CheckingConnector);
        Ok(builder.with_use_azure_cli(false).with_retry(no_retries()).with_client_options(self.options()?))
    }

    /// Completes `builder`, which has the values of the environment.
    fn google_builder(&self, mut builder: GoogleCloudStorageBuilder) -> Result<GoogleCloudStorageBuilder, String> {
        // Errors quote these paths.
        let paths = [GoogleConfigKey::ServiceAccount, GoogleConfigKey::ApplicationCredentials];
        if paths.iter().filter_map(|key| builder.get_config_value(key)).any(|path| path.contains('{')) {
            return Err("a GOOGLE_* variable has a key in place of a path; use GOOGLE_SERVICE_ACCOUNT_KEY".into());
        }
        if let Some(url) = &self.endpoint {
            builder = builder.with_base_url(url);
        }
        builder = builder.with_http_connector(CheckingConnector);
        Ok(builder.with_disable_bulk_delete(true).with_retry(no_retries()).with_client_options(self.options()?))
    }

    /// Creates a client, without contacting the store. This loads the credentials again.
    fn connect(&self) -> Result<Client, String> {
        let client = match &self.location {
            Location::Directory(dir) => LocalFileSystem::new_with_prefix(dir)
                .map(|files| Client { objects: Arc::new(files.with_fsync(true)), pages: None }),
            Location::Bucket { service: Service::S3, bucket, prefix } => {
                self.s3_builder(bucket).with_client_options(self.options()?).build().map(|store| below(store, prefix))
            }
            Location::Bucket { service: Service::Azure, bucket, prefix } => {
                let builder = self.azure_builder(MicrosoftAzureBuilder::from_env())?;
                builder.with_container_name(bucket).build().map(|store| below(store, prefix))
            }
            Location::Bucket { service: Service::Google, bucket, prefix } => {
                let builder = self.google_builder(GoogleCloudStorageBuilder::from_env())?;
                builder.with_bucket_name(bucket).build().map(|store| below(store, prefix))
            }
        };
        client.map_err(|error| endpoint::without_credentials(&error.to_string()))
    }

    fn options(&self) -> Result<ClientOptions, String> {
        let is_plain = self.endpoint.as_ref().is_some_and(|url| url.starts_with("http://"));
        let mut options = ClientOptions::new().with_allow_http(is_plain).with_timeout_disabled();
        if let Some(path) = &self.ca {
            let unreadable =
                |error: &dyn std::fmt::Display| format!("cannot read --remote-ca {}: {error}", path.display());
            let pem = credentials::files::read_file(path).map_err(|reason| format!("--remote-ca: {reason}"))?;
            let certificates = Certificate::from_pem_bundle(&pem).map_err(|error| unreadable(&error))?;
            if certificates.is_empty() {
                return Err(unreadable(&"the file has no PEM certificate"));
            }
            options = certificates.into_iter().fold(options, ClientOptions::with_root_certificate);
        }
        Ok(options)
    }
}

fn no_retries() -> RetryConfig {
    RetryConfig { max_retries: 0, ..RetryConfig::default() }
}

fn below(store: impl object_store::ObjectStore + PaginatedListStore + Clone, prefix: &str) -> Client {
    Client { objects: Arc::new(PrefixStore::new(store.clone(), prefix)), pages: Some((Arc::new(store), prefix.into())) }
}

#[derive(Debug)]
struct Backend {
    config: RemoteConfig,
    /// `None` until the first request, and after the store has rejected the credentials.
    client: Mutex<Option<Client>>,
    buffers: BufferPool,
    /// True if the URL of each request has a SAS token.
    has_secret_urls: bool,
}

/// The configured store.
#[derive(Debug)]
pub struct RemoteStore {
    backend: Arc<Backend>,
    runtime: Handle,
    needs_read_back: bool,
}

impl RemoteStore {
    /// Resolves the endpoint and starts the store's threads. A store that is unreachable does not prevent that.
    /// `data_dirs` identify the node's cluster.
    ///
    /// # Errors
    /// A message for the operator if the flags are invalid, if the threads cannot be started, or if `--remote-endpoint`
    /// overrides a variable whose store alone has the cluster's objects.
    pub fn start(config: &RemoteConfig, data_dirs: &[PathBuf]) -> Result<Arc<dyn ObjectStore>, String> {
        let unusable = |reason| format!("Cannot use --remote-store: {reason}.");
        let endpoints = Endpoints::resolve(config, &endpoint::environment()).map_err(unusable)?;
        let config = RemoteConfig { endpoint: endpoints.used.as_ref().map(|it| it.url.clone()), ..config.clone() };
        let backend = Backend::new(config.clone()).map_err(unusable)?;
        let runtime =
            runtime::handle().map_err(|error| format!("Cannot start the threads of the remote store: {error}."))?;
        endpoints.check(&config, data_dirs, &runtime)?;
        // The library sends a checksum only to S3, and other servers with that protocol may ignore it.
        let is_aws =
            matches!(config.location, Location::Bucket { service: Service::S3, .. }) && config.endpoint.is_none();
        Ok(Arc::new(RemoteStore { backend, runtime, needs_read_back: config.verify.unwrap_or(!is_aws) }))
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
    fn new(config: RemoteConfig) -> Result<Arc<Backend>, String> {
        let is_bucket = matches!(config.location, Location::Bucket { .. });
        let client = Mutex::new(is_bucket.then(|| config.connect()).transpose()?);
        let has_secret_urls = matches!(config.location, Location::Bucket { service: Service::Azure, .. })
            && MicrosoftAzureBuilder::from_env().get_config_value(&AzureConfigKey::SasKey).is_some();
        Ok(Arc::new(Backend { config, client, buffers: BufferPool::default(), has_secret_urls }))
    }

    fn cached_client(&self) -> std::sync::MutexGuard<'_, Option<Client>> {
        self.client.lock().expect("the store client's lock is not poisoned")
    }

    async fn get(
        &self,
        client: &Client,
        name: &ObjectPath,
        range: std::ops::Range<u64>,
    ) -> object_store::Result<Bytes> {
        // The library refuses an empty range.
        if range.is_empty() {
            return client.objects.head(name).await.map(|_| Bytes::new());
        }
        let start = range.start;
        let result = match client.objects.get_opts(name, GetOptions::new().with_range(Some(range))).await {
            Ok(result) => result,
            Err(error) => {
                let ends_before_range = errors::is_unsatisfiable_range(&error)
                    || errors::is_rejected_by_library(&error)
                        && client.objects.head(name).await.is_ok_and(|object| object.size <= start);
                return if ends_before_range { Ok(Bytes::new()) } else { Err(error) };
            }
        };
        let GetResultPayload::Stream(mut chunks) = result.payload else { return result.bytes().await };
        let length = (result.range.end - result.range.start) as usize;
        let mut buffer = self.buffers.take(length);
        while let Some(chunk) = chunks.try_next().await? {
            if buffer.bytes.len() + chunk.len() > length {
                return Err(Error::Generic { store: "HTTP", source: Box::new(responses::too_long(length)) });
            }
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
                return Ok(StoreResponse { next_page: names.get(MAX_LISTED_NAMES - 1).cloned(), names, ..response });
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
        match request {
            StoreRequest::Put { name, bytes } => {
                client.objects.put(&name.into(), bytes.into()).await.map_err(|error| self.on_failure(&error))?;
            }
            StoreRequest::Get { name, range } => {
                let name = ObjectPath::from(name);
                match self.get(&client, &name, range).await {
                    Ok(bytes) => response.bytes = bytes,
                    Err(error) => {
                        self.confirm_missing(&client, &name, &error).await?;
                        return Err(StoreError::new(StoreErrorKind::NotFound, "the object was not found"));
                    }
                }
            }
            StoreRequest::List { directory, after, page } => return self.list(&client, &directory, &after, page).await,
            StoreRequest::Delete { name } => {
                let name = ObjectPath::from(name);
                if let Err(error) = client.objects.delete(&name).await {
                    self.confirm_missing(&client, &name, &error).await?;
                }
            }
        }
        Ok(response)
    }

    /// Serves [`StoreRequest::List`] from a bucket.
    async fn list(
        &self,
        client: &Client,
        directory: &str,
        after: &str,
        page_token: Option<String>,
    ) -> Result<StoreResponse, StoreError> {
        let (bucket, root) = client.pages.as_ref().expect("a directory is listed without the library");
        let root = if root.is_root() { String::new() } else { format!("{root}/") };
        let offset = if after.is_empty() { None } else { Some(format!("{root}{after}")) };
        let options =
            PaginatedListOptions { offset, page_token, max_keys: Some(MAX_LISTED_NAMES), ..Default::default() };
        let listed = bucket.list_paginated(Some(&format!("{root}{directory}/")), options).await;
        let listed = listed.map_err(|error| self.on_failure(&error))?;
        let mut names = Vec::new();
        for object in listed.result.objects {
            let key: &str = object.location.as_ref();
            let outside = || unavailable(format!("the store lists {key:.200} from another prefix; check the server"));
            let name = key.strip_prefix(&root).ok_or_else(outside)?;
            // Some tools create an object for each folder.
            if name != directory {
                names.push(name.to_owned());
            }
        }
        let next_page = listed.page_token.filter(|token| !token.is_empty());
        Ok(StoreResponse { names, next_page, ..StoreResponse::default() })
    }

    /// Succeeds if `error` means that the object `name` is missing. A missing bucket has the same HTTP status, so a
    /// response that does not say which is missing needs a listing.
    async fn confirm_missing(&self, client: &Client, name: &ObjectPath, error: &Error) -> Result<(), StoreError> {
        if !matches!(error, Error::NotFound { .. }) || errors::names_missing_bucket(error) {
            return Err(self.on_failure(error));
        }
        if matches!(self.config.location, Location::Directory(_)) || errors::names_missing_object(error) {
            return Ok(());
        }
        self.list(client, name.as_ref(), "", None).await.map(drop)
    }

    /// Converts an error that is not about a missing object. After a denial, the credentials are loaded again.
    fn on_failure(&self, error: &Error) -> StoreError {
        if errors::is_about_archive(error) {
            return StoreError::denied(errors::code(error));
        }
        if errors::is_denial(error) {
            self.cached_client().take();
            // The server's response can quote the access key.
            return StoreError::denied(errors::code(error));
        }
        let is_missing = matches!(error, Error::NotFound { .. }) || errors::names_missing_bucket(error);
        match &self.config.location {
            Location::Bucket { service, bucket, .. } if is_missing => {
                let noun = if *service == Service::Azure { "container" } else { "bucket" };
                unavailable(format!(
                    "the {noun} {bucket} does not exist; create it, or correct --remote-store or --remote-endpoint"
                ))
            }
            Location::Directory(_) if errors::is_file_denied(error) => {
                StoreError::new(StoreErrorKind::Denied, errors::describe(error, false))
            }
            _ => unavailable(errors::describe(error, self.has_secret_urls)),
        }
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
        StoreRequest::List { directory, after, page } => {
            let after = page.as_ref().unwrap_or(after);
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
mod tests;
