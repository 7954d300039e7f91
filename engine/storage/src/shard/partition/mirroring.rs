//! How a partition that is or has been mirrored differs from others (`engine/docs/mirroring.md`).

use engine_metadata::mirrors::Seal;

use crate::log::Log;

/// The mirroring state of one replica.
pub(in crate::shard) struct MirrorRole {
    /// `None` while the partition follows its source.
    pub seal: Option<Seal>,
    /// True if the log had the reset marker of the seal's cut when this replica last became leader or saw a new cut.
    pub is_writable: bool,
}

impl MirrorRole {
    /// An unclean election can lose the reset marker. The new leader must then seal the log again (M17).
    pub(super) fn new(seal: Option<Seal>, log: &Log) -> MirrorRole {
        let is_writable = seal.and_then(|seal| seal.cut).is_some_and(|cut| {
            let epoch = log.leader_epochs().epoch_of(cut.reset_offset);
            cut.reset_offset < log.log_end_offset() && epoch.is_none_or(|epoch| epoch == cut.reset_epoch)
        });
        MirrorRole { seal, is_writable }
    }

    /// Returns false if the log has no reset marker at or above `offset`. The marker of the cut is the last one.
    pub(in crate::shard) fn may_have_reset_marker_from(&self, offset: i64) -> bool {
        let cut = self.seal.and_then(|seal| seal.cut).filter(|_| self.is_writable);
        cut.is_none_or(|cut| offset <= cut.reset_offset)
    }

    /// Returns the offset at which a sealed log stops being a copy.
    pub(in crate::shard) fn cut(&self, log: &Log) -> Option<i64> {
        let seal = self.seal?;
        let first_own = log.leader_epochs().starts().iter().find(|(epoch, _)| *epoch >= seal.epoch);
        let start = first_own.map_or(log.log_end_offset(), |(_, start)| *start);
        Some(seal.cut.map_or(start, |cut| cut.offset.min(start)))
    }

    /// Returns the end offset of `epoch`, unless the log's own epochs decide it. A consumer may have the epoch from the
    /// source, whose epochs the log does not know (M23).
    pub(in crate::shard) fn epoch_end(&self, log: &Log, epoch: i32) -> Option<i64> {
        if planted!(MirrorLooksUpSourceEpoch) {
            return None;
        }
        match self.seal {
            _ if epoch < 0 => None,
            None | Some(Seal { cut: None, .. }) => Some(i64::MAX),
            Some(seal) if epoch < seal.epoch => self.cut(log).map(|cut| cut.max(log.earliest_offset())),
            Some(_) => None,
        }
    }
}
