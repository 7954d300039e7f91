//! Reloads TLS keystores, truststores and OAuth signing keys while the node runs.
//!
//! The tasks run on core 0, and do their file and network I/O on separate threads. Invariant: if a reload fails, the
//! previous material stays in use and the failure is logged once.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use engine_control::controller::scram::ScramAlteration;
use engine_control::controller::{ControllerReply, ControllerRequest};
use engine_metadata::scram::{ScramMechanism, Secret};
use engine_runtime::io::{Class, Io, local};

use crate::broker::Broker;
use crate::limits;
use crate::security::listener::Listener;
use crate::security::sasl::jwks::Jwks;
use crate::security::sasl::scram;
use crate::security::scope::Configs;

/// Loads the security state needed before the first client connects, and spawns the reload tasks.
///
/// # Errors
/// If a keystore or truststore cannot be loaded, or the initial SCRAM users are rejected.
pub(crate) async fn start(broker: &Rc<Broker>) -> Result<(), String> {
    let (io, security) = (broker.io(), &broker.config.security);
    if security.all_tls().next().is_some() {
        // Apply dynamically configured stores first. Otherwise a restart would trust peers that only the static stores
        // accept.
        let (config, configs) = (broker.config.clone(), effective_configs(broker));
        let read = move || config.security.all_tls().try_for_each(|tls| tls.reload(&configs).map(drop));
        let read = io.spawn_blocking(read).await.unwrap_or_else(|error| Err(error.to_string()));
        read.map_err(|reason| {
            format!(
                "Cannot load a dynamically configured keystore or truststore: {reason}. Fix the store, or delete \
                 that config through another node, then restart."
            )
        })?;
        io.spawn(Class::Background, StoreWatcher::default().watch(broker.clone()));
    }
    let mut first_fetches = Vec::new();
    for listener in security.listeners.iter().filter(|listener| listener.jwks().is_some()) {
        let (fetched, first_fetch) = local::oneshot();
        io.spawn(Class::Background, refresh_keys(io.clone(), listener.clone(), fetched));
        first_fetches.push(first_fetch);
    }
    let deadline = io.now() + limits::JWKS_STARTUP_WAIT;
    for first_fetch in first_fetches {
        io.timeout_at(deadline, first_fetch).await;
    }
    initialize_scram(broker).await
}

/// State of the task that watches the TLS keystores and truststores for changes. Holds the configs that the last reload
/// used and the warnings that it produced.
#[derive(Default)]
struct StoreWatcher {
    configs: Configs,
    warnings: Vec<String>,
}

impl StoreWatcher {
    async fn watch(mut self, broker: Rc<Broker>) {
        let (mut offset, mut next_reload) = (broker.image().offset, broker.io().now());
        loop {
            broker.io().sleep(limits::REAPER_INTERVAL).await;
            let is_new = std::mem::replace(&mut offset, broker.image().offset) != offset
                && effective_configs(&broker) != self.configs;
            let is_requested = broker.config.shared.reload_requested.swap(false, Ordering::Relaxed);
            if is_requested {
                // The operator is waiting for the result, so repeat the warnings that still apply.
                self.warnings.clear();
            }
            if is_new || is_requested || broker.io().now() >= next_reload {
                next_reload = broker.io().now() + limits::TLS_RELOAD_INTERVAL;
                self.reload(&broker).await;
            }
            if is_requested {
                tracing::info!(warnings = self.warnings.len(), "read the certificate files again after SIGHUP");
            }
        }
    }

    async fn reload(&mut self, broker: &Broker) {
        self.configs = effective_configs(broker);
        let warnings = reload(broker).await;
        warnings.iter().filter(|it| !self.warnings.contains(it)).for_each(|warning| tracing::warn!("{warning}"));
        self.warnings = warnings;
    }
}

/// Returns the broker's static configs, overlaid with the dynamic keystore and truststore configs. See
/// [`crate::security::node::Security::effective_configs`].
pub(crate) fn effective_configs(broker: &Broker) -> Configs {
    broker.config.security.effective_configs(&broker.image().broker_values(broker.settings()))
}

/// Reloads all keystores and truststores. Returns warnings about failed reloads and expiring certificates.
pub(crate) async fn reload(broker: &Broker) -> Vec<String> {
    let (config, configs, now_s) =
        (broker.config.clone(), effective_configs(broker), broker.io().wall_clock_ms() / 1000);
    let work = move || {
        let mut warnings = Vec::new();
        for tls in config.security.all_tls() {
            let name = tls.listener();
            match tls.reload(&configs) {
                Ok(true) => tracing::info!("the listener {name} has loaded new certificates"),
                Ok(false) => {}
                Err(reason) => {
                    warnings.push(format!("reload failed, so the listener {name} keeps its old certificates: {reason}"))
                }
            }
            match tls.expiry_s().map(|expiry_s| (expiry_s - now_s).div_euclid(86_400)) {
                Some(..0) => warnings.push(format!(
                    "the certificate of the listener {name} has expired; replace the certificate, or clients will \
                     fail to connect"
                )),
                Some(days @ ..limits::EXPIRY_WARNING_DAYS) => {
                    warnings.push(format!("the certificate of the listener {name} expires within {} day(s)", days + 1));
                }
                _ => {}
            }
        }
        warnings
    };
    broker
        .io()
        .spawn_blocking(work)
        .await
        .unwrap_or_else(|error| vec![format!("cannot check for changed certificates ({error}); will retry")])
}

async fn fetch(io: &Io, listener: &Arc<Listener>) -> Result<(), String> {
    let listener = listener.clone();
    io.spawn_blocking(move || listener.jwks().map_or(Ok(()), Jwks::fetch))
        .await
        .unwrap_or_else(|error| Err(error.to_string()))
}

/// Task that refreshes a listener's OAuth signing keys, with backoff after failures. Signals `tried` after the first
/// attempt.
async fn refresh_keys(io: Io, listener: Arc<Listener>, tried: local::Sender<()>) {
    let mut fetched = fetch(&io, &listener).await;
    tried.send(());
    let (keys, mut failures) = (listener.jwks().expect("the listener has a JWKS source"), 0);
    let refresh = if keys.is_file() { keys.refresh.min(limits::TLS_RELOAD_INTERVAL) } else { keys.refresh };
    loop {
        let name = listener.config.name();
        match (&fetched, failures) {
            (Err(reason), 0) => {
                let effect = if keys.key_count() == 0 { "cannot admit token logins" } else { "keeps its current keys" };
                tracing::warn!(
                    "cannot refresh the OAuth signing keys (JWKS) ({reason}); the listener {name} {effect} and will \
                     retry"
                );
            }
            (Ok(()), 1..) => tracing::info!("the listener {name} has loaded the OAuth signing keys (JWKS)"),
            _ => {}
        }
        failures = if fetched.is_ok() { 0 } else { failures + 1 };
        if failures > 0 {
            io.sleep(keys.backoff.0.saturating_mul(2u32.saturating_pow(failures - 1)).min(keys.backoff.1)).await;
        } else {
            let due = io.now() + refresh;
            // Unauthenticated clients can trigger an early refresh, so always wait the minimum interval.
            while io.now() < due {
                io.sleep(limits::MIN_JWKS_INTERVAL.min(refresh)).await;
                if keys.take_refresh_request() {
                    break;
                }
            }
        }
        fetched = fetch(&io, &listener).await;
    }
}

/// Stores the initial SCRAM users and a random secret in the cluster metadata, if they are missing. Retries until a
/// controller is available.
///
/// Brokers use the secret to derive a fake salt for an unknown user, so that a login attempt does not reveal whether
/// the user exists.
async fn initialize_scram(broker: &Broker) -> Result<(), String> {
    let (security, random) = (&broker.config.security, || broker.io().random_u64());
    let users = if broker.image().scram.is_empty() { &security.initial_users[..] } else { &[] };
    if users.len() < security.initial_users.len() {
        tracing::info!(
            "ignoring --scram-users because the cluster already has SCRAM users; manage them with kafka-configs"
        );
    }
    if users.is_empty() && !(security.has_scram() && broker.image().scram_secret.0.is_empty()) {
        return Ok(());
    }
    let mut first = Vec::new();
    for (user, password) in users {
        for mechanism in [ScramMechanism::Sha256, ScramMechanism::Sha512] {
            let secret = Some(scram::salted(mechanism, password, &random));
            first.push(ScramAlteration { user: user.clone(), mechanism: mechanism.code(), secret });
            broker.io().yield_now().await;
        }
    }
    let request =
        ControllerRequest::InitScram { secret: Secret((0..4).flat_map(|_| random().to_le_bytes()).collect()), first };
    loop {
        match broker.core.controller(request.clone()).await {
            Some(ControllerReply::Done(Err(api_error))) if api_error.error.retriable() => {
                broker.io().sleep(limits::REAPER_INTERVAL).await
            }
            Some(ControllerReply::Done(Err(api_error))) => {
                return Err(format!(
                    "The users in --scram-users were rejected: {}",
                    api_error.message.as_deref().unwrap_or(api_error.error.name())
                ));
            }
            _ => return Ok(()),
        }
    }
}
