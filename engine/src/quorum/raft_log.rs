//! What a member of the quorum keeps on its disk: who it is, its founding, its vote, and Raft's entries.
//!
//! All of it is notes, appended to the two mirrors of a [`MetadataLog`]: an entry of an index that there is already stands for a cut
//! there. So nothing is written over, and a vote is as safe from damage as an entry. The invariant: every prefix of the notes is a
//! state that Raft may start from. All entries are in memory; there are no snapshots yet.

use std::io;
use std::path::Path;

use bytes::Bytes;
use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};

use super::founding::{Founding, Identity};
use crate::io::Io;
use crate::io::fault::despite_lacks;
use crate::link::field::{Encoder, Field, variants};
use crate::log::metadata_log::{MAX_BATCH_BYTES, MetadataLog};
use crate::protocol::Uuid;

/// The most that an entry holds, in bytes.
pub(super) const ENTRY_BYTES: usize = MAX_BATCH_BYTES - 1024;

/// One thing that is kept.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Note {
    /// The first of all (rule F0 of the model `founding`).
    Identity(Identity),
    Founding(Founding),
    /// A process has the directory.
    Started(Uuid),
    /// The metadata has its registration: those before it are of no interest any more.
    Registered(Uuid),
    /// Term, vote, and an index that is committed and among the notes before.
    Vote(u64, u64, u64),
    Entry(Entry),
}
variants!(Note {
    1 => Identity(identity),
    2 => Founding(founding),
    3 => Started(incarnation),
    4 => Registered(incarnation),
    5 => Vote(term, vote, commit),
    6 => Entry(entry),
});

impl Field for Entry {
    fn put(&self, out: &mut Encoder) {
        assert!(self.context.is_empty() && self.get_entry_type() == Default::default(), "voters do not change yet");
        ((self.term, self.index), self.data.clone()).put(out);
    }

    fn get(bytes: &mut Bytes) -> Option<Entry> {
        let ((term, index), data) = Field::get(bytes)?;
        Some(Entry { term, index, data, ..Entry::default() })
    }
}

/// What the notes say together. All of it is durable.
#[derive(Debug, Default)]
pub(super) struct Kept {
    pub identity: Option<Identity>,
    pub founding: Option<Founding>,
    /// The last process that is known to be registered, and all since.
    pub incarnations: Vec<Uuid>,
    hard_state: HardState,
    /// From index 1 on.
    entries: Vec<Entry>,
}

impl Kept {
    /// `None` if no member writes that after what it has.
    fn add(&mut self, note: Note) -> Option<()> {
        match note {
            Note::Identity(identity) => self.identity.replace(identity).is_none().then_some(())?,
            Note::Founding(founding) => self.founding.replace(founding).is_none().then_some(())?,
            Note::Started(incarnation) => self.incarnations.push(incarnation),
            Note::Registered(incarnation) => self.incarnations = vec![incarnation],
            Note::Vote(term, vote, commit) => {
                (term >= self.hard_state.term && commit <= self.entries.len() as u64).then_some(())?;
                let commit = commit.max(self.hard_state.commit);
                self.hard_state = HardState { term, vote, commit, ..HardState::default() };
            }
            Note::Entry(entry) => {
                let may_stand = self.hard_state.commit + 1..=self.entries.len() as u64 + 1;
                (may_stand.contains(&entry.index) && entry.term <= self.hard_state.term).then_some(())?;
                self.entries.truncate(entry.index as usize - 1);
                self.entries.push(entry);
            }
        }
        Some(())
    }
}

/// A directory's id in Raft: so a new disk is a new peer, whatever its node's id is.
pub(super) fn quorum_id(directory_id: Uuid) -> u64 {
    u64::from_be_bytes(*directory_id.0.first_chunk().expect("it has 16 bytes")).max(1)
}

/// See the module.
pub(super) struct RaftLog {
    io: Io,
    files: MetadataLog,
    kept: Kept,
}

impl RaftLog {
    /// Opens the one in `directory`, which is made if it is absent.
    ///
    /// # Errors
    /// A sentence for the operator.
    pub(super) async fn open(io: &Io, directory: &Path) -> io::Result<RaftLog> {
        let (files, recovered) = MetadataLog::open(io, directory).await.map_err(io::Error::other)?;
        recovered.repairs.iter().for_each(|repair| tracing::warn!("{repair}"));
        let mut kept = Kept::default();
        for mut batch in recovered.batches {
            let read = (0..batch.count).try_for_each(|_| kept.add(Note::get(&mut batch.payload)?));
            if read.is_none() || !batch.payload.is_empty() {
                let why = format!("{} holds what this version of Corelog does not know", directory.display());
                return Err(io::Error::new(io::ErrorKind::InvalidData, why));
            }
        }
        Ok(RaftLog { io: io.clone(), files, kept })
    }

    /// What it holds.
    pub(super) fn kept(&self) -> &Kept {
        &self.kept
    }

    /// Makes the notes durable, in their order. A lack is waited out.
    ///
    /// # Errors
    /// The disk has failed: only a restart can tell what is on it.
    pub(super) async fn keep(&mut self, notes: Vec<Note>) -> io::Result<()> {
        let (mut count, mut payload) = (0, Vec::new());
        for note in &notes {
            let mut bytes = Encoder::default();
            note.put(&mut bytes);
            let bytes = bytes.finish().concat();
            if payload.len() + bytes.len() > MAX_BATCH_BYTES {
                self.append(std::mem::take(&mut count), std::mem::take(&mut payload).into()).await?;
            }
            payload.extend(bytes);
            count += 1;
        }
        self.append(count, payload.into()).await?;
        notes.into_iter().for_each(|note| self.kept.add(note).expect("a start takes what is written"));
        Ok(())
    }

    /// What Raft wants to have kept. The vote comes first, so that no entry is ever of a later term than it.
    pub(super) async fn keep_of_raft(&mut self, state: &HardState, entries: &[Entry]) -> io::Result<()> {
        let unchanged = entries.first().map_or(self.kept.entries.len() as u64, |first| first.index - 1);
        let vote = Note::Vote(state.term, state.vote, state.commit.min(unchanged));
        self.keep([vote].into_iter().chain(entries.iter().cloned().map(Note::Entry)).collect()).await
    }

    async fn append(&mut self, count: u32, payload: Bytes) -> io::Result<()> {
        let append = async || self.files.append(0, count, payload.clone()).await;
        despite_lacks(&self.io, "this voter, which cannot write its log,", append).await.map(drop)
    }
}

impl Storage for RaftLog {
    fn initial_state(&self) -> raft::Result<RaftState> {
        let founding = self.kept.founding.as_ref().expect("F4: Raft starts from a founding");
        let voters = founding.voters.values().copied().map(quorum_id).collect();
        Ok(RaftState::new(self.kept.hard_state.clone(), ConfState { voters, ..ConfState::default() }))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        most: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        let (most_bytes, mut bytes) = (most.into().unwrap_or(u64::MAX), 0);
        let fits = |entry: &&Entry| {
            bytes += size_of::<Entry>() as u64 + entry.data.len() as u64;
            entry.index == low || bytes <= most_bytes
        };
        Ok(self.kept.entries[low as usize - 1..high as usize - 1].iter().take_while(fits).cloned().collect())
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        let term = (index as usize).checked_sub(1).map_or(Some(0), |at| Some(self.kept.entries.get(at)?.term));
        term.ok_or(raft::Error::Store(StorageError::Unavailable))
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.kept.entries.len() as u64)
    }

    fn snapshot(&self, _: u64, _: u64) -> raft::Result<Snapshot> {
        unreachable!("no entry is given up, and so nobody needs one")
    }
}
