//! Versions of Corelog's own formats: inter-node messages, metadata records, files and stored objects.
//!
//! A change of a released format needs a new [`Version`], which is used in two ways:
//!
//! - The cluster's *finalized version* is the level of the feature `corelog.version`. No node writes a record or file
//!   of a later version, or depends on a later message. Until an operator raises the level, any node can be rolled
//!   back.
//! - The two ends of an inter-node connection [negotiate](VersionOffer::negotiate) the version in which they encode
//!   messages.
//!
//! A build reads the stored data of every version, but runs only from [`Version::OLDEST_RUNNING`] on. The controller
//! raises a cluster that is below that version.
//!
//! Invariant: the formats of a released version never change. `engine/docs/formats.md` lists them and their tests.

use std::fmt;

/// The *format number*, which data directories, journals, checkpoints, metadata logs, inter-node frames, manifests and
/// backups carry. A build refuses all of them if they have another number.
///
/// The stored data of all versions has this number, so every build must read it.
pub const FORMAT: u16 = 13;

/// The error for an intact file whose format number is not [`FORMAT`]. Such a file must not be repaired or replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "it has format {0}, but this build of Corelog reads only format {FORMAT}. Run the build that wrote it, or start \
     this build on empty directories and copy the records with a Kafka client"
)]
pub struct OtherFormat(pub u16);

impl OtherFormat {
    /// Checks the format number of an intact file.
    ///
    /// # Errors
    /// If `found` is not [`FORMAT`].
    pub fn check(found: u16) -> Result<(), OtherFormat> {
        if found == FORMAT { Ok(()) } else { Err(OtherFormat(found)) }
    }
}

/// A version of Corelog's formats, as a level of the feature `corelog.version`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version(pub u8);

impl Version {
    /// The first version. The frame header has its encoding in every version.
    pub const V1: Version = Version(1);
    /// Adds degraded brokers, address ranges in ACLs and reserved schema ids.
    pub const V2: Version = Version(2);
    /// Adds handovers, and the receipts and marks of relaxed topics.
    pub const V3: Version = Version(3);
    /// `server/docs/upgrading.md` lists the additions of this version.
    pub const V4: Version = Version(4);

    /// The oldest version whose files, objects and metadata records this build reads. It never changes.
    pub const OLDEST_STORED: Version = Version::V1;
    /// The oldest version at which this build serves clients, and in which it exchanges messages with other nodes.
    pub const OLDEST_RUNNING: Version = Version::V3;
    /// The newest version of this build. A node uses it unless `corelog.version.max` names another.
    pub const LATEST: Version = Version::V4;
    /// The newest version that a release has frozen.
    pub const RELEASED: Version = Version::V4;

    /// A version that exists only in test builds, so that tests can upgrade a cluster. It adds a field to every
    /// inter-node message. A node supports it only if `corelog.version.max` names it.
    #[cfg(feature = "sim")]
    pub const NEXT: Version = Version(Version::LATEST.0 + 1);
    /// The highest value of `corelog.version.max` that takes effect: [`Version::LATEST`], or one more in test builds.
    pub const MAX: Version = Version(Version::LATEST.0 + cfg!(feature = "sim") as u8);

    /// Returns the version with the feature level `level`. A level outside 1 to 255 gives the nearest version.
    pub fn from_level(level: i16) -> Version {
        Version(level.clamp(1, u8::MAX.into()) as u8)
    }

    /// Returns this version as a level of the feature `corelog.version`.
    pub fn level(self) -> i16 {
        self.0.into()
    }

    /// Returns the versions from this one to `last`, oldest first.
    pub fn through(self, last: Version) -> impl Iterator<Item = Version> {
        (self.0..=last.0).map(Version)
    }
}

impl Default for Version {
    fn default() -> Version {
        Version::OLDEST_RUNNING
    }
}

impl fmt::Display for Version {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(out)
    }
}

/// The versions that one end of a connection accepts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct VersionOffer {
    /// The oldest accepted version: the finalized version, or [`Version::OLDEST_RUNNING`] if that is newer.
    pub min: Version,
    /// The newest accepted version.
    pub max: Version,
    /// The cluster's finalized version in the sender's metadata. Unlike `min`, it proves that a node with a lower `max`
    /// can never rejoin the cluster.
    pub finalized: Version,
}

impl VersionOffer {
    /// Returns the offer of a node that supports versions up to `max`, and whose metadata has the version `finalized`.
    pub fn new(finalized: Version, max: Version) -> VersionOffer {
        VersionOffer { min: finalized.max(Version::OLDEST_RUNNING), max, finalized }
    }

    /// Returns the newest version that both ends accept, or `None` if they have no version in common.
    pub fn negotiate(self, peer: VersionOffer) -> Option<Version> {
        Some(self.max.min(peer.max)).filter(|version| *version >= self.min.max(peer.min))
    }

    /// Encodes the offer as one byte each for `min`, `max` and `finalized`, and a zero byte.
    pub(crate) fn to_bits(self) -> u32 {
        u32::from_le_bytes([self.min.0, self.max.0, self.finalized.0, 0])
    }

    /// Reverses [`VersionOffer::to_bits`].
    pub(crate) fn from_bits(bits: u32) -> VersionOffer {
        let [min, max, finalized, _] = bits.to_le_bytes().map(Version);
        VersionOffer { min, max, finalized }
    }
}

/// The error of a node that does not support the finalized version of its cluster or data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "this node is too old for its cluster: the cluster has been upgraded to corelog.version {finalized}, but this node \
     supports versions up to {max}. An upgrade cannot be rolled back; install a newer release of Corelog on this node, \
     or raise corelog.version.max if that setting is in use"
)]
pub struct NodeTooOld {
    /// The cluster's finalized version.
    pub finalized: Version,
    /// The newest version that this node supports.
    pub max: Version,
}

impl NodeTooOld {
    /// Checks that a node with support up to `max` can run at the version `finalized`.
    ///
    /// # Errors
    /// If `finalized` is newer than `max`.
    pub fn check(finalized: Version, max: Version) -> Result<(), NodeTooOld> {
        if finalized > max { Err(NodeTooOld { finalized, max }) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn offer(finalized: u8, max: u8) -> VersionOffer {
        VersionOffer::new(Version(finalized), Version(max))
    }

    #[test]
    fn negotiation_picks_the_newest_common_version() {
        for (one, other, expected) in
            [(offer(1, 4), offer(1, 5), Some(4)), (offer(3, 3), offer(1, 4), Some(3)), (offer(4, 4), offer(3, 3), None)]
        {
            assert_eq!([one.negotiate(other), other.negotiate(one)], [expected.map(Version); 2]);
        }
    }

    #[test]
    fn a_node_below_the_oldest_running_version_gets_no_link_and_no_reason_to_exit() {
        let old = VersionOffer { min: Version::V2, max: Version::V2, finalized: Version::V2 };
        let own = offer(2, 4);
        assert_eq!([own.negotiate(old), old.negotiate(own)], [None; 2]);
        assert_eq!(NodeTooOld::check(own.finalized, old.max), Ok(()));
    }

    #[test]
    fn offers_round_trip() {
        assert_eq!(VersionOffer::from_bits(offer(2, 5).to_bits()), offer(2, 5));
    }
}
