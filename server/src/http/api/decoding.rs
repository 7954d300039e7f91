//! The schemas of the admin API's records: those of the built-in registry, or of `--schema-registry-url`.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use corelog_broker::http_memory::HttpMemory;
use corelog_broker::security::caller::Caller;

use crate::admin::clock::now;
use crate::admin::decoding::{RecordDecoder, Reserve};
use crate::config::ExternalRegistryConfig;
use crate::registry::client::{RegistryClient, RegistryLogin};
use crate::registry::decoder::{Decoder, LookupError, SchemaCache, SchemaSource, fetch_latest_id, fetch_schema};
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
pub(super) struct CallerSchemas {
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

    pub(super) fn schemas_of(&self, registry: Arc<Registry>, caller: Caller) -> CallerSchemas {
        CallerSchemas { registry, caller, external: self.external.clone() }
    }

    /// Returns a decoder, which does nothing until a record names a schema.
    pub(super) fn decoder(&self, schemas: CallerSchemas) -> Arc<dyn RecordDecoder> {
        // The schemas of the built-in registry depend on the ACLs of the caller.
        let cache = self.external.as_ref().map_or_else(|| SchemaCache::new(Some(&self.memory)), |it| it.cache.clone());
        Arc::new(Decoder::new(schemas, cache))
    }

    /// Frees the schemas that have expired.
    pub(super) fn remove_expired(&self) {
        self.external.iter().for_each(|external| external.cache.remove_expired());
    }
}

impl ExternalRegistry {
    fn look_up<T>(&self, fetch: impl FnOnce(&RegistryClient) -> Result<T, LookupError>) -> Result<T, LookupError> {
        let ExternalRegistryConfig { url, user, password_file, ca } = &self.config;
        let login = RegistryLogin { user: user.as_deref(), password_file: password_file.as_deref(), ca: ca.as_deref() };
        let existing = self.client().clone();
        let client = existing.map_or_else(|| RegistryClient::external(url, login, LOOKUP_TIME).map(Arc::new), Ok);
        let client = client.map_err(LookupError::Unavailable)?;
        let found = fetch(&client);
        *self.client() = (!matches!(found, Err(LookupError::Unavailable(_)))).then_some(client);
        found
    }

    fn client(&self) -> MutexGuard<'_, Option<Arc<RegistryClient>>> {
        self.client.lock().expect("the lock of the registry's client is not poisoned")
    }
}

impl CallerSchemas {
    /// Returns the latest version of `subject`, or `None` if it has none. An external registry does not know the
    /// caller, who must therefore have been allowed to describe the subject's topic.
    pub(super) fn latest(&self, subject: &str, reserve: Reserve<'_>) -> Result<Option<ResolvedSchema>, LookupError> {
        let id = match &self.external {
            Some(external) => external.look_up(|it| fetch_latest_id(it, subject, now() + LOOKUP_TIME, reserve))?,
            None => {
                self.registry.latest_id(&self.caller, subject).map_err(|it| LookupError::Unavailable(it.message))?
            }
        };
        let Some(id) = id else { return Ok(None) };
        Ok(Some(ResolvedSchema { id, ..self.resolve(&SchemaKey::Id(id), reserve)? }))
    }
}

impl SchemaSource for CallerSchemas {
    fn workers(&self) -> &Workers {
        self.registry.workers()
    }

    fn resolve(&self, key: &SchemaKey, reserve: Reserve<'_>) -> Result<ResolvedSchema, LookupError> {
        match &self.external {
            Some(external) => external.look_up(|client| fetch_schema(client, key, now() + LOOKUP_TIME, reserve)),
            None => self.registry.resolve(&self.caller, key).map_err(LookupError::Rejected),
        }
    }

    fn is_external(&self) -> bool {
        self.external.is_some()
    }

    fn must_be_available(&self, _: bool) -> bool {
        false
    }
}
