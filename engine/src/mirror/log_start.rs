//! Delays the log start offset of a copy until a round has released it (M6).
//!
//! An application may delete its input as soon as it has committed it, as Kafka Streams does. If the copy followed at
//! once, a failover could leave the group before the log start, with neither that input nor its output. A restored
//! source may also delete records by an outdated retention (M26).
//!
//! A copy *needs the deletion* if it is short of space or must skip. It cannot reach the offsets of a round before, so
//! it waits only for a round that has found the source undamaged, and not for the group offsets.

use std::time::Duration;

use engine_metadata::{MetadataImage, features};
use engine_runtime::io::Instant;
use engine_runtime::version::Version;
use engine_storage::shard::MirroredLog;

use super::copier::{CopiedPartition, Copier};
use super::partition::Failure;

/// How long a log start offset of the source waits for a round.
const MAX_HOLD: Duration = Duration::from_mins(30);

/// The failure of a partition that may not skip yet.
pub(super) const DELETION_WAITS: Failure =
    Failure::Retry("the source has deleted all records of the copy, which stay until the source is found undamaged");

/// Returns how far the start of `log` may follow the source's now.
///
/// # Errors
/// If the next response would empty the log, and that is not allowed yet.
pub(super) fn allowed_start(
    copier: &Copier,
    partition: &mut CopiedPartition,
    log: &MirroredLog,
) -> Result<i64, Failure> {
    let mirroring = &copier.mirroring;
    let image = mirroring.image();
    let source_start = partition.copy.wanted_start().min(log.end);
    let empties_log = partition.copy.is_resuming() && log.start < log.end;
    let wanted = if empties_log { log.end } else { source_start };
    let needs_deletion = empties_log || log.is_short_of_space || log.has_too_many_segments;
    partition.report.needs_deletion.set(needs_deletion && wanted > log.start);
    let mut released = partition.copy.required_start(image.mirrors.position(partition.at.id)).max(log.start);
    if copier.has_diverged.get() {
        partition.start_hold.restart();
    } else if !needs_deletion || can_request_release(&image, mirroring.core.config().node_id) {
        released = released.max(partition.report.released_start.get());
    } else {
        released = wanted;
    }
    let allowed = partition.start_hold.allowed_start(mirroring.io().coarse_now(), wanted, released);
    if empties_log && allowed < wanted {
        return Err(DELETION_WAITS);
    }
    Ok(allowed.min(source_start))
}

/// Returns true if the broker `own` can tell the one that runs the rounds that it needs a release. Their messages
/// carry that from version 4 on.
fn can_request_release(image: &MetadataImage, own: i32) -> bool {
    let supports = |id: i32| features::max_version_of(image, id).is_none_or(|max| max >= Version::V4);
    features::version(image) >= Version::V4 || supports(own) && super::runner(image).is_none_or(supports)
}

#[derive(Debug, Default)]
pub(super) struct StartHold {
    /// The oldest start that still waits, and since when.
    waiting: Option<(i64, Instant)>,
    /// The last start that has waited for [`MAX_HOLD`].
    expired: i64,
}

impl StartHold {
    /// Starts the time limit again.
    fn restart(&mut self) {
        self.waiting = None;
    }

    /// Returns how far the log start may advance, if the source's is `wanted` and no group needs those below
    /// `released`.
    fn allowed_start(&mut self, now: Instant, wanted: i64, released: i64) -> i64 {
        if let Some((start, _)) =
            self.waiting.take_if(|(start, since)| *start <= released || now.since(*since) >= MAX_HOLD)
        {
            self.expired = start;
        }
        let allowed = wanted.min(released.max(self.expired));
        if allowed < wanted {
            self.waiting.get_or_insert((wanted, now));
        }
        allowed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_start_waits_for_a_round_or_for_the_time_limit() {
        let mut hold = StartHold::default();
        let began = Instant::default();
        assert_eq!(hold.allowed_start(began, 30, 0), 0);
        assert_eq!(hold.allowed_start(began, 40, 35), 35);
        assert_eq!(hold.allowed_start(began + MAX_HOLD / 2, 50, 35), 35);
        assert_eq!(hold.allowed_start(began + MAX_HOLD, 60, 35), 40);
        assert_eq!(hold.allowed_start(began + 2 * MAX_HOLD, 70, 35), 60);
        hold.restart();
        assert_eq!(hold.allowed_start(began + 3 * MAX_HOLD, 80, 35), 60);
    }
}
