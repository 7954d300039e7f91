//! The schemas with which the admin API decodes records: those of the built-in registry, or of `--schema-registry-url`.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use corelog_broker::http_memory::HttpMemory;
use corelog_broker::security::caller::Caller;

use crate::admin::clock::now;
use crate::admin::decoding::{RecordDecoder, Reserve};
use crate::config::ExternalRegistryConfig;
use crate::registry::client::{RegistryClient, RegistryLogin};
use crate::registry::decoder::{Decoder, LookupError, SchemaCache, SchemaSource, fetch_schema};
use crate::registry::workers::Workers;
use crate::registry::{Registry, ResolvedSchema, SchemaKey};

/// The time limit for fetching a schema with all its references from an external registry.
const LOOKUP_TIME: Duration = Duration::from_secs(5);

/// Creates the decoder of each request.
pub(super) struct Decoders {
    memory: Arc<HttpMemory>,
    external: Option<Arc<ExternalRegistry>>,
}

/// An external registry. The node has one login for it, so all callers share its schemas.
struct ExternalRegistry {
    config: ExternalRegistryConfig,
    cache: Arc<SchemaCache>,
    /// `None` before the first lookup and after a failure, so that a new password or CA is read.
    client: Mutex<Option<Arc<RegistryClient>>>,
}

/// The schemas that one caller may use.
struct CallerSchemas {
    registry: Arc<Registry>,
    caller: Caller,
    external: Option<Arc<ExternalRegistry>>,
}

impl Decoders {
    pub(super) fn new(memory: Arc<HttpMemory>, external: Option<ExternalRegistryConfig>) -> Decoders {
        let external = external.map(|config| {
            Arc::new(ExternalRegistry { config, cache: SchemaCache::new(Some(&memory)), client: Mutex::default() })
        });
        Decoders { memory, external }
    }

    /// Returns a decoder, which does nothing until a record names a schema.
    pub(super) fn for_caller(&self, registry: Arc<Registry>, caller: Caller) -> Arc<dyn RecordDecoder> {
        let external = self.external.clone();
        // The schemas of the built-in registry depend on the ACLs of the caller.
        let cache = external.as_ref().map_or_else(|| SchemaCache::new(Some(&self.memory)), |it| it.cache.clone());
        Arc::new(Decoder::new(CallerSchemas { registry, caller, external }, cache))
    }

    /// Frees the schemas that have expired.
    pub(super) fn remove_expired(&self) {
        self.external.iter().for_each(|external| external.cache.remove_expired());
    }
}

impl ExternalRegistry {
    fn resolve(&self, key: &SchemaKey, reserve: Reserve<'_>) -> Result<ResolvedSchema, LookupError> {
        let ExternalRegistryConfig { url, user, password_file, ca } = &self.config;
        let login = RegistryLogin { user: user.as_deref(), password_file: password_file.as_deref(), ca: ca.as_deref() };
        let existing = self.client().clone();
        let client = existing.map_or_else(|| RegistryClient::external(url, login, LOOKUP_TIME).map(Arc::new), Ok);
        let client = client.map_err(LookupError::Unavailable)?;
        let found = fetch_schema(&client, key, now() + LOOKUP_TIME, reserve);
        *self.client() = Some(client).filter(|_| !matches!(found, Err(LookupError::Unavailable(_))));
        found
    }

    fn client(&self) -> MutexGuard<'_, Option<Arc<RegistryClient>>> {
        self.client.lock().expect("the lock of the registry's client is not poisoned")
    }
}

impl SchemaSource for CallerSchemas {
    fn workers(&self) -> &Workers {
        self.registry.workers()
    }

    fn resolve(&self, key: &SchemaKey, reserve: Reserve<'_>) -> Result<ResolvedSchema, LookupError> {
        match &self.external {
            Some(external) => external.resolve(key, reserve),
            None => self.registry.resolve(&self.caller, key).map_err(LookupError::Rejected),
        }
    }

    fn is_external(&self) -> bool {
        self.external.is_some()
    }

    fn must_be_available(&self) -> bool {
        false
    }
}
