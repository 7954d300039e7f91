//! The logins of browsers. They are kept in memory, and apply to one node.
//!
//! A session has two secrets, and every request needs both. The cookie is hidden from scripts, but a browser also sends
//! it to other ports of the host. The CSRF token is stored by the console, and so is bound to the port.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use aws_lc_rs::digest::{SHA256, digest};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};

use super::login::Grant;
use crate::admin::AdminResult;
use crate::admin::connection::random_bytes;

/// A session ends after this time without a request, and after [`MAX_AGE`] in any case.
const MAX_IDLE_TIME: Duration = Duration::from_hours(1);
pub(crate) const MAX_AGE: Duration = Duration::from_hours(12);
const MAX_SESSIONS: usize = 1_024;

/// The two secrets of a session.
pub(crate) struct SessionKey {
    pub cookie: String,
    pub csrf_token: String,
}

impl SessionKey {
    /// Returns the key of the session table. A lookup by hash reveals nothing through its duration.
    fn hash(&self) -> Vec<u8> {
        digest(&SHA256, format!("{}\n{}", self.cookie, self.csrf_token).as_bytes()).as_ref().to_vec()
    }
}

struct Session {
    grant: Arc<Grant>,
    opened: Instant,
    used: Instant,
}

/// A session that is removed ends its streams too.
impl Drop for Session {
    fn drop(&mut self) {
        self.grant.revoke();
    }
}

impl Session {
    fn is_expired(&self, now: Instant) -> bool {
        now >= self.used + MAX_IDLE_TIME || now >= self.opened + MAX_AGE
    }
}

#[derive(Default)]
pub(crate) struct Sessions(Mutex<BTreeMap<Vec<u8>, Session>>);

impl Sessions {
    /// Opens a session. At the limit, the user with the most sessions loses the one that was used least recently, so that
    /// no user can end the sessions of another.
    pub(crate) fn open(&self, grant: Arc<Grant>, now: Instant) -> AdminResult<SessionKey> {
        let secret = || random_bytes::<32>().map(|bytes| BASE64_URL_SAFE_NO_PAD.encode(bytes));
        let (key, mut sessions) = (SessionKey { cookie: secret()?, csrf_token: secret()? }, self.sessions());
        if sessions.len() >= MAX_SESSIONS {
            let mut counts = BTreeMap::<_, usize>::new();
            sessions.values().for_each(|session| *counts.entry(&session.grant.user).or_default() += 1);
            let victim = sessions.iter().max_by_key(|(_, it)| (counts[&it.grant.user], std::cmp::Reverse(it.used)));
            let victim = victim.map(|(hash, _)| hash.clone());
            sessions.remove(&victim.expect("the table is not empty at its limit"));
        }
        sessions.insert(key.hash(), Session { grant, opened: now, used: now });
        Ok(key)
    }

    /// Returns the identity of a session that has not expired.
    pub(crate) fn find(&self, key: &SessionKey, now: Instant) -> Option<Arc<Grant>> {
        let mut sessions = self.sessions();
        let session = sessions.get_mut(&key.hash()).filter(|session| !session.is_expired(now))?;
        session.used = now;
        Some(session.grant.clone())
    }

    pub(crate) fn close(&self, key: &SessionKey) {
        self.sessions().remove(&key.hash());
    }

    pub(crate) fn close_expired(&self, now: Instant) {
        self.sessions().retain(|_, session| !session.is_expired(now));
    }

    fn sessions(&self) -> MutexGuard<'_, BTreeMap<Vec<u8>, Session>> {
        self.0.lock().expect("the lock of the sessions is not poisoned")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::clock::now;
    use crate::gateway::login::LoginMethod;

    fn open(sessions: &Sessions, user: &str, now: Instant) -> SessionKey {
        sessions.open(Arc::new(Grant::new(Some(user.into()), LoginMethod::Password, 0)), now).unwrap()
    }

    #[test]
    fn a_session_needs_both_secrets_and_expires() {
        let (sessions, start) = (Sessions::default(), now());
        let (key, idle) = (open(&sessions, "ada", start), open(&sessions, "ada", start));
        let mixed = SessionKey { cookie: key.cookie.clone(), csrf_token: idle.csrf_token.clone() };
        assert!(sessions.find(&mixed, start).is_none());
        assert!(sessions.find(&idle, start + MAX_IDLE_TIME).is_none());
        let half_hours = (1..100).take_while(|n| sessions.find(&key, start + Duration::from_mins(30) * *n).is_some());
        assert_eq!(half_hours.count(), 23);
    }

    #[test]
    fn a_user_cannot_end_the_sessions_of_another() {
        let (sessions, start) = (Sessions::default(), now());
        let key = open(&sessions, "ada", start);
        (0..MAX_SESSIONS + 10).for_each(|_| _ = open(&sessions, "eve", start + Duration::from_secs(1)));
        assert_eq!(sessions.sessions().len(), MAX_SESSIONS);
        assert!(sessions.find(&key, start).is_some());
    }
}
