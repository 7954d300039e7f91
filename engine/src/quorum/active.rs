//! A voter as the controller: what it has applied, and while it is the active one, what it decides.
//!
//! One entry is under way at a time; all that is asked meanwhile shares the next. The invariant: a reply leaves only when all that it
//! was decided on is committed and applied. Knows neither Raft nor connections.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;

use bytes::Bytes;

use super::raft_log::ENTRY_BYTES;
use super::{MAX_REQUESTS_PER_COMMIT, too_many_changes};
use crate::controller::brokers::Registration;
use crate::controller::sessions::{Admission, Sessions};
use crate::controller::{Controller, ControllerReply, ControllerRequest, Decision};
use crate::io::{Io, Pace, local};
use crate::metadata::records::encode_all;
use crate::metadata::{MetadataImage, MetadataRecord};
use crate::protocol::{ErrorCode, Refusal, Uuid};

/// A request, and where its reply goes.
pub(super) type Asked = (ControllerRequest, local::Sender<ControllerReply>);

/// Answers NOT_CONTROLLER.
pub(super) fn turn_away(asked: &mut VecDeque<Asked>) {
    let refusal = Refusal::plain(ErrorCode::NotController);
    asked.drain(..).for_each(|(request, to)| to.send(request.refused(&refusal)));
}

/// The next entry, while it is being decided.
struct Draft {
    controller: Controller,
    data: Vec<u8>,
}

/// See the module.
pub(super) struct Active {
    io: Io,
    /// Has all that is applied.
    controller: Controller,
    pub sessions: Sessions,
    /// The term in which it is active.
    term: Option<u64>,
    /// The last registration of each broker since the last entry, with its echo.
    pub registrations: BTreeMap<i32, (Registration, u64)>,
    /// Brokers that are to be told why they are not registered.
    pub turned_away: Vec<(i32, String)>,
    /// The index of the entry that is under way.
    proposed: Option<u64>,
    /// Who waits for it.
    waiting: Vec<(Asked, ControllerReply)>,
}

impl Active {
    /// One that has applied nothing.
    pub(super) fn new(io: &Io, controller: Controller, sessions: Sessions) -> Active {
        let (registrations, turned_away, waiting) = Default::default();
        Active { io: io.clone(), controller, sessions, term: None, registrations, turned_away, proposed: None, waiting }
    }

    /// What is applied.
    pub(super) fn image(&self) -> &Arc<MetadataImage> {
        self.controller.image()
    }

    /// Applies a committed entry.
    ///
    /// # Errors
    /// If a newer version has written it.
    pub(super) fn apply(&mut self, index: u64, data: Bytes) -> io::Result<()> {
        let unknown =
            |what: &dyn std::fmt::Display| io::Error::other(format!("entry {index} of the metadata log holds {what}"));
        assert_eq!(index as i64, self.image().offset.max(0) + 1, "entries are applied one after another");
        let records = MetadataRecord::decode_all(data).map_err(|error| unknown(&error))?;
        self.controller.apply(&records, index as i64).map_err(|error| unknown(&error))
    }

    /// Takes up in which term it is active now, if in any, and answers who has waited for what is applied.
    pub(super) fn set_term(&mut self, term: Option<u64>) {
        if std::mem::replace(&mut self.term, term) != term {
            // Its entry may be committed all the same.
            let unknown =
                Refusal::new(ErrorCode::RequestTimedOut, "The controller has changed while the request was under way.");
            self.waiting.drain(..).for_each(|((request, to), _)| to.send(request.refused(&unknown)));
            self.proposed = None;
            match term {
                Some(_) => self.sessions.activate(self.io.now(), self.controller.image(), self.io.random_u64()),
                None => self.sessions.resign(),
            }
        }
        let applied = self.image().offset;
        self.proposed.take_if(|index| *index as i64 <= applied);
        if self.proposed.is_none() || planted!(RepliesBeforeCommit) {
            self.waiting.drain(..).for_each(|((_, to), reply)| to.send(reply));
        }
    }

    /// Decides what is due and what is asked, unless an entry is under way. `propose` gives the index of the entry that it makes.
    pub(super) async fn decide(
        &mut self,
        cluster_id: Uuid,
        asked: &mut VecDeque<Asked>,
        propose: impl FnOnce(Vec<u8>) -> u64,
    ) {
        if self.proposed.is_some() {
            return self.sessions.make_up_for_pause(self.io.now());
        }
        let due = self.sessions.look(self.io.now(), self.controller.image());
        if self.term.is_none() {
            self.registrations.clear();
            return turn_away(asked);
        }
        let first = self.controller.found(|| cluster_id);
        let mut draft = Draft { controller: self.controller.with(&first), data: encode_all(&first).into() };
        if let Some(request) = due {
            match self.add(&mut draft, &request).await {
                Some(ControllerReply::Pending(Ok(pending))) => self.sessions.on_pending(pending),
                other => tracing::error!("brokers cannot be fenced or unfenced: {other:?}"),
            }
        }
        self.admit(&mut draft).await;
        while self.waiting.len() < MAX_REQUESTS_PER_COMMIT
            && let Some((request, _)) = asked.front()
            && let Some(reply) = self.add(&mut draft, request).await
        {
            self.waiting.extend(asked.pop_front().zip(Some(reply)));
        }
        // Also a reply without records has its entry: else one that is deposed would confirm what a successor has changed.
        self.proposed = (!draft.data.is_empty() || !self.waiting.is_empty()).then(|| propose(draft.data));
    }

    /// A broker learns that it is registered from the metadata.
    async fn admit(&mut self, draft: &mut Draft) {
        for (id, (registration, echo)) in std::mem::take(&mut self.registrations) {
            let why = match self.sessions.admit(self.io.now(), draft.controller.image(), &registration, echo) {
                Admission::Later => None,
                Admission::Duplicate => Some(format!("Another process is broker {id}, and its lease has not run out.")),
                Admission::Now => match self.add(draft, &ControllerRequest::JoinCluster(registration)).await {
                    Some(ControllerReply::JoinCluster(Err(refusal))) => refusal.message,
                    _ => None,
                },
            };
            self.turned_away.extend(why.map(|why| (id, why)));
        }
    }

    /// Decides a request on the draft; `None` if it has to wait for the next.
    async fn add(&self, draft: &mut Draft, request: &ControllerRequest) -> Option<ControllerReply> {
        let (io, pace) = (&self.io, Pace::new(&self.io));
        let Decision { records, reply, after } = draft.controller.handle(request, &mut || io.random_u64(), &pace).await;
        let bytes = encode_all(&records);
        if bytes.len() > ENTRY_BYTES {
            return Some(request.refused(&too_many_changes()));
        }
        (draft.data.len() + bytes.len() <= ENTRY_BYTES).then(|| {
            draft.data.extend_from_slice(&bytes);
            draft.controller = after;
            reply
        })
    }
}
