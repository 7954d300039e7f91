//! Authenticates the callers of the HTTP API with the settings of the node's client listeners.
//!
//! Invariant: a caller gets an identity only if a client listener would give it that identity too. The listener must be
//! reachable from the caller's address, and its requirement for a certificate applies. Beyond loopback, passwords and
//! tokens are accepted only with TLS. The listener's connection limits apply before a secret is checked. `--insecure`
//! changes none of this.

mod group_sets;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use corelog_broker::quota::{ConnectionRates, SampleWindows};
use corelog_broker::security::audit::Actor;
use corelog_broker::security::caller::Caller;
use corelog_broker::security::listener::Listener;
use corelog_broker::security::node::{HTTP_LISTENER, Security};
use corelog_broker::security::principal::{ANONYMOUS, principal_of};
use corelog_broker::security::sasl::{Exchange, Identity, Sasl, SaslContext, SaslFailure, SaslStep};
use engine_client::sasl::{Mechanism, Password, Step, oauth_message};
use engine_metadata::acls::UserGroups;
use engine_metadata::brokers::EndpointType;
use engine_metadata::image::MetadataImage;
use engine_metadata::quotas;
use engine_metadata::scram::ScramMechanism;
use engine_runtime::io::linux;
use rustls::pki_types::{CertificateDer, UnixTime};
use serde::{Deserialize, Serialize};

use self::group_sets::{GroupSet, GroupSets};
use super::connector::LocalNode;
use super::failures::Failures;
use crate::admin::clock::{now, sleep, wall_clock_ms};
use crate::admin::connection::random_bytes;

/// The time that core 0 gets to publish the current metadata after a failed login.
const REFRESH_DELAY: Duration = Duration::from_millis(50);

/// The other end of an HTTP connection.
#[derive(Debug, Clone)]
pub(crate) struct HttpPeer {
    pub address: SocketAddr,
    /// The address that the peer has connected to.
    pub local: SocketAddr,
    /// The address to which the HTTP port is bound.
    pub bound: IpAddr,
    pub has_tls: bool,
    /// By the index of each listener that trusts the peer's certificate: the user, unless the listener uses SASL.
    pub certified: BTreeMap<usize, Option<String>>,
}

impl HttpPeer {
    /// Verifies the certificate chain of the TLS handshake with the trust store of each listener.
    pub(crate) fn verify(&mut self, security: &Security, chain: &[CertificateDer<'_>]) {
        let Some((leaf, issuers)) = chain.split_first() else { return };
        let mut failure = None;
        for (index, listener) in security.listeners.iter().enumerate() {
            let Some(verifier) = listener.tls.as_ref().and_then(|tls| tls.client_verifier()) else { continue };
            let verified =
                verifier.verify_client_cert(leaf, issuers, UnixTime::now()).map_err(|error| error.to_string());
            match verified.and_then(|_| listener.user_of(chain, wall_clock_ms())) {
                Ok(user) => _ = self.certified.insert(index, user),
                Err(reason) => failure = Some(reason),
            }
        }
        if let Some(reason) = failure.filter(|_| self.certified.is_empty()) {
            security.audit.record_auth_failure(wall_clock_ms(), &self.actor(None), "TLS", &reason);
        }
    }

    pub(crate) fn actor<'a>(&self, principal: Option<&'a str>) -> Actor<'a> {
        Actor { principal, peer: self.address, listener: HTTP_LISTENER, gateway: None }
    }

    /// Returns true if an eavesdropper cannot read the connection.
    pub(crate) fn is_private(&self) -> bool {
        self.has_tls || self.local.ip().is_loopback()
    }

    /// Returns true if the peer could open a connection to listener number `index`, up to its SASL login.
    fn can_use(&self, index: usize, listener: &Listener) -> bool {
        listener.config.endpoint_type == EndpointType::Broker
            && covers(listener.config.address.ip(), self.local.ip())
            && (self.certified.contains_key(&index) || !listener.requires_certificate())
            && (listener.tls.is_none() || self.is_private())
    }

    /// Returns true if everyone who can reach the HTTP port can also use `listener` without authentication.
    fn is_anonymous_on(&self, listener: &Listener) -> bool {
        listener.admits_anonymous() && (!self.bound.is_unspecified() || listener.config.address.ip().is_unspecified())
    }
}

/// Returns true if every client that can connect to the local address `reached` can also connect to a socket that is
/// bound to `bound`. A client on the same machine can connect to any of its addresses.
fn covers(bound: IpAddr, reached: IpAddr) -> bool {
    let bound = bound.to_canonical();
    reached.is_loopback() || bound == reached || bound.is_unspecified() && (bound.is_ipv6() || reached.is_ipv4())
}

/// A secret with which a caller logs in.
#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub(crate) enum Secret {
    /// A SCRAM or PLAIN user.
    Password { user: String, password: String },
    /// An OAuth access token.
    Token(String),
}

/// The way in which a caller is authenticated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub(crate) enum LoginMethod {
    Anonymous,
    Certificate,
    Password,
    Token,
}

/// An established identity.
#[derive(Debug)]
pub(crate) struct Grant {
    /// `None` for an anonymous caller.
    pub user: Option<String>,
    pub method: LoginMethod,
    /// The groups in the caller's token, if there are any.
    groups: Option<Arc<GroupSet>>,
    /// The index of the listener that has admitted the caller.
    listener: usize,
    /// When the identity ends, in milliseconds since the Unix epoch.
    expiry_ms: i64,
    /// The SCRAM credential that the password has matched. The identity ends when it changes.
    credential: Option<(ScramMechanism, Vec<u8>)>,
    is_revoked: AtomicBool,
}

impl Grant {
    pub(crate) fn new(user: Option<String>, method: LoginMethod, listener: usize) -> Grant {
        Grant {
            user,
            method,
            groups: None,
            listener,
            expiry_ms: i64::MAX,
            credential: None,
            is_revoked: AtomicBool::new(false),
        }
    }

    pub(crate) fn principal(&self) -> String {
        principal_of(self.user.as_deref().unwrap_or(ANONYMOUS))
    }

    /// Ends the identity, also for the streams that use it.
    pub(crate) fn revoke(&self) {
        self.is_revoked.store(true, Ordering::Relaxed);
    }
}

fn stored_key<'i>(image: &'i MetadataImage, user: &str, mechanism: ScramMechanism) -> Option<&'i Vec<u8>> {
    Some(&image.scram.get(user)?.get(&mechanism)?.stored_key)
}

/// The reason why a login has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LoginError {
    NeedsTls,
    /// No listener that the caller can use accepts this kind of secret.
    NotOffered,
    Rejected,
    /// The token is valid, so its holder may know this reason.
    Refused(&'static str),
    /// A listener has no keys with which it could check the token.
    NoSigningKeys,
    TooManyFailures,
    /// The caller's address may have no connections at all.
    Banned,
    /// A listener would not accept a connection from the caller now, because of this setting or quota.
    Limited(&'static str),
}

/// Authenticates callers.
pub(crate) struct Logins {
    node: Arc<LocalNode>,
    /// Whether the operator has turned the console on, which admits anonymous callers beyond loopback.
    is_turned_on: bool,
    failures: Mutex<Failures>,
    group_sets: GroupSets,
    /// The rates of logins: by address, and of all addresses together.
    rates: Mutex<[ConnectionRates; 2]>,
}

impl Logins {
    pub(crate) fn new(node: Arc<LocalNode>, is_turned_on: bool) -> Logins {
        Logins {
            node,
            is_turned_on,
            failures: Mutex::default(),
            group_sets: GroupSets::default(),
            rates: Mutex::default(),
        }
    }

    fn listeners(&self) -> &[Arc<Listener>] {
        &self.node.config.security.listeners
    }

    fn usable<'a>(&'a self, peer: &'a HttpPeer) -> impl Iterator<Item = (usize, &'a Listener)> {
        self.listeners().iter().map(|it| &**it).enumerate().filter(|(index, listener)| peer.can_use(*index, listener))
    }

    /// Returns the identity of a caller that sends no secret: that of its certificate, or else the anonymous one.
    pub(crate) fn without_secret(&self, peer: &HttpPeer) -> Option<Grant> {
        let certified = self.usable(peer).find_map(|(index, _)| Some((index, peer.certified.get(&index)?.clone()?)));
        let anonymous = || self.anonymous_listener(peer).filter(|_| self.is_turned_on || peer.bound.is_loopback());
        match certified {
            Some((index, user)) => Some(Grant::new(Some(user), LoginMethod::Certificate, index)),
            None => anonymous().map(|index| Grant::new(None, LoginMethod::Anonymous, index)),
        }
    }

    /// Returns the index of a listener that would admit `peer` without authentication.
    pub(crate) fn anonymous_listener(&self, peer: &HttpPeer) -> Option<usize> {
        self.usable(peer).find(|(_, listener)| peer.is_anonymous_on(listener)).map(|(index, _)| index)
    }

    /// Returns the ways in which `peer` could authenticate, given TLS and a suitable certificate.
    pub(crate) fn methods(&self, peer: &HttpPeer) -> Vec<LoginMethod> {
        let certified = (0..self.listeners().len()).map(|index| (index, None)).collect();
        let (peer, mut methods) = (HttpPeer { has_tls: true, certified, ..peer.clone() }, Vec::new());
        for (_, listener) in self.usable(&peer) {
            let asks_for_certificate = listener.tls.as_ref().is_some_and(|tls| tls.client_verifier().is_some());
            let mechanisms = listener.sasl.iter().flat_map(|sasl| &sasl.mechanisms);
            let own = mechanisms.map(|(mechanism, _)| method_of(*mechanism));
            for method in own.chain(asks_for_certificate.then_some(LoginMethod::Certificate)) {
                if !methods.contains(&method) {
                    methods.push(method);
                }
            }
        }
        methods
    }

    /// Returns true if `grant` has not ended, and applies to a request from `peer`.
    pub(crate) fn is_valid(&self, grant: &Grant, peer: &HttpPeer) -> bool {
        let has_credential = |(user, (mechanism, key)): (&String, &(ScramMechanism, Vec<u8>))| {
            stored_key(&self.node.config.shared.image(), user, *mechanism) == Some(key)
        };
        !grant.is_revoked.load(Ordering::Relaxed)
            && wall_clock_ms() < grant.expiry_ms
            && peer.can_use(grant.listener, &self.listeners()[grant.listener])
            && (grant.user.is_none() || peer.is_private())
            && grant.user.as_ref().zip(grant.credential.as_ref()).is_none_or(has_credential)
    }

    /// Returns true if the address of `peer` may have no connections at all.
    pub(crate) fn is_banned(&self, peer: &HttpPeer) -> bool {
        let config = &self.node.config;
        config.shared.image().broker_values(&config.node.settings).max_connections_from(peer.address.ip()) <= 0
    }

    /// Returns the caller that the brokers are to see.
    pub(crate) fn caller(&self, grant: &Grant, peer: &HttpPeer) -> Caller {
        let listener = self.listeners()[grant.listener].config.name().to_owned();
        let groups = grant.groups.as_ref().map(|set| set.groups.clone()).unwrap_or_default();
        Caller { user: grant.user.clone(), peer: peer.address, listener, groups }
    }

    /// Checks a secret with each mechanism of each listener. Blocks for the hashing of a password, and for longer after
    /// a failure. A failure is audited.
    pub(crate) fn log_in(&self, peer: &HttpPeer, secret: &Secret) -> Result<Grant, LoginError> {
        if !peer.is_private() {
            return Err(LoginError::NeedsTls);
        }
        let (Secret::Password { user, .. } | Secret::Token(user)) = secret;
        let shared = &self.node.config.shared;
        let image = shared.image();
        self.check_connection_limits(peer)?;
        if !self.failures().begin(peer.address.ip(), user, now()) {
            return Err(LoginError::TooManyFailures);
        }
        let mut result = self.try_all(peer, secret, &image);
        if matches!(result, Err(Some(_))) {
            // The user may have been created within the last second.
            self.node.refresh_image();
            sleep(REFRESH_DELAY);
            if shared.image().offset != image.offset {
                result = self.try_all(peer, secret, &shared.image());
            }
        }
        if result.is_ok() {
            self.failures().succeed(peer.address.ip(), user, now());
        }
        let (grant, groups) = result.map_err(|failure| {
            let Some((mechanism, failure)) = failure else { return LoginError::NotOffered };
            let principal = failure.user.as_deref().map(principal_of);
            let (audit, actor) = (&self.node.config.security.audit, peer.actor(principal.as_deref()));
            audit.record_auth_failure(wall_clock_ms(), &actor, mechanism.name(), failure.reason);
            if failure.is_temporary {
                self.failures().cancel(peer.address.ip(), user);
                return LoginError::NoSigningKeys;
            }
            if matches!(secret, Secret::Token(_)) && failure.user.is_some() {
                return LoginError::Refused(failure.reason);
            }
            LoginError::Rejected
        })?;
        if groups.is_empty() {
            return Ok(grant);
        }
        let set = self.group_sets.share(groups, &shared.http_memory).ok_or(LoginError::Limited("--memory"))?;
        Ok(Grant { groups: Some(set), ..grant })
    }

    /// Treats a login as a new connection to a client listener. The brokers cannot do that, since only a successful
    /// login reaches them.
    pub(super) fn check_connection_limits(&self, peer: &HttpPeer) -> Result<(), LoginError> {
        let image = self.node.config.shared.image();
        let values = image.broker_values(&self.node.config.node.settings);
        let address = peer.address.ip();
        match values.max_connections_from(address) {
            ..=0 => return Err(LoginError::Banned),
            max if self.node.direct_connections(address) >= max => {
                return Err(LoginError::Limited("max.connections.per.ip"));
            }
            _ => {}
        }
        let rate_setting = "max.connection.creation.rate";
        let with_sasl = self.usable(peer).filter(|(_, listener)| listener.sasl.is_some());
        let max_rate = with_sasl.map(|(_, listener)| values.listener_limit(listener.config.name(), rate_setting)).min();
        let windows = SampleWindows::new(&values, "quota");
        let [by_address, of_all] = &mut *self.rates.lock().expect("the lock of the login rates is not poisoned");
        let quota = quotas::connection_rate(&image.quotas, address);
        by_address
            .admit(linux::now(), windows, address, quota)
            .or(Err(LoginError::Limited("connection_creation_rate")))?;
        let admitted = of_all.admit(linux::now(), windows, peer.bound, max_rate.map(|rate| rate as f64));
        admitted.or(Err(LoginError::Limited(rate_setting)))
    }

    /// Returns the first success and its groups, or else the most specific failure. That is `None` if no
    /// mechanism applies.
    fn try_all(
        &self,
        peer: &HttpPeer,
        secret: &Secret,
        image: &MetadataImage,
    ) -> Result<(Grant, UserGroups), Option<(Mechanism, SaslFailure)>> {
        let random = || u64::from_le_bytes(random_bytes().expect("the system's random number generator works"));
        let (now_ms, token_key) = (wall_clock_ms(), self.node.config.security.token_key.as_ref());
        let (context, mut best) = (SaslContext { image, token_key, now_ms, random: &random }, None);
        for (index, sasl) in self.usable(peer).filter_map(|(index, listener)| Some((index, listener.sasl.as_ref()?))) {
            for (mechanism, max_lifetime) in &sasl.mechanisms {
                match exchange(*mechanism, secret, sasl, &context) {
                    Some(Ok(Identity { user, groups, expiry_ms, .. })) => {
                        let reauthentication_ms =
                            max_lifetime.map(|time| now_ms.saturating_add(time.as_millis() as i64));
                        let scram = if let Mechanism::Scram(scram) = mechanism { Some(*scram) } else { None };
                        let grant = Grant {
                            expiry_ms: expiry_ms.into_iter().chain(reauthentication_ms).min().unwrap_or(i64::MAX),
                            credential: scram.and_then(|it| Some((it, stored_key(image, &user, it)?.clone()))),
                            ..Grant::new(Some(user), method_of(*mechanism), index)
                        };
                        return Ok((grant, groups));
                    }
                    Some(Err(failure)) if best.is_none() || failure.user.is_some() || failure.is_temporary => {
                        best = Some((*mechanism, failure))
                    }
                    Some(Err(_)) | None => {}
                }
            }
        }
        Err(best)
    }

    fn failures(&self) -> MutexGuard<'_, Failures> {
        self.failures.lock().expect("the lock of the failures is not poisoned")
    }
}

fn method_of(mechanism: Mechanism) -> LoginMethod {
    if mechanism == Mechanism::OAuthBearer { LoginMethod::Token } else { LoginMethod::Password }
}

/// Plays both sides of a SASL exchange. Returns `None` if `mechanism` does not take this kind of secret.
fn exchange(
    mechanism: Mechanism,
    secret: &Secret,
    sasl: &Sasl,
    context: &SaslContext<'_>,
) -> Option<Result<Identity, SaslFailure>> {
    let with_password = |scram, user: &str, password: &str| {
        let password = Password { scram, user: user.to_owned(), password: password.to_owned(), is_token: false };
        Step::with_password(&password, &format!("{:x}", (context.random)()))
    };
    let first = match (mechanism, secret) {
        (Mechanism::OAuthBearer, Secret::Token(token)) => Step::with_oauth(oauth_message(token, "")),
        (Mechanism::Plain, Secret::Password { user, password }) => with_password(None, user, password),
        (Mechanism::Scram(scram), Secret::Password { user, password }) => with_password(Some(scram), user, password),
        _ => return None,
    };
    let (step, _) = match Exchange::Started(mechanism).step(&first.message, sasl, context) {
        (SaslStep::Challenge(challenge), Some(exchange)) => {
            let last = first.advance(&challenge).ok().flatten();
            exchange.step(&last.map(|step| step.message).unwrap_or_default(), sasl, context)
        }
        ended => ended,
    };
    Some(match step {
        SaslStep::Done(_, identity) => Ok(identity),
        SaslStep::Failed(failure) | SaslStep::ErrorChallenge(failure) => Err(failure),
        SaslStep::Challenge(_) => Err(SaslFailure::new("", "the exchange did not end")),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listener_covers_only_the_clients_that_can_reach_it() {
        for (bound, reached, expected) in [
            ("127.0.0.1", "127.0.0.1", true),
            ("10.0.0.1", "::1", true),
            ("10.0.0.1", "10.0.0.1", true),
            ("0.0.0.0", "10.0.0.1", true),
            ("::", "10.0.0.1", true),
            ("127.0.0.1", "10.0.0.1", false),
            ("10.0.0.2", "10.0.0.1", false),
            ("0.0.0.0", "2001:db8::1", false),
        ] {
            assert_eq!(covers(bound.parse().unwrap(), reached.parse().unwrap()), expected, "{bound} {reached}");
        }
    }

    #[test]
    fn beyond_loopback_only_tls_is_private() {
        for (local, has_tls, expected) in [
            ("127.0.0.1:1", false, true),
            ("[::1]:1", false, true),
            ("10.0.0.1:1", false, false),
            ("10.0.0.1:1", true, true),
        ] {
            let (address, bound) = (([127, 0, 0, 1], 2).into(), [0, 0, 0, 0].into());
            let peer = HttpPeer { address, local: local.parse().unwrap(), bound, has_tls, certified: BTreeMap::new() };
            assert_eq!(peer.is_private(), expected, "{local} {has_tls}");
        }
    }
}
