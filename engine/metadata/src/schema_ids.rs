//! The schema ids that a cluster may have used. They outlive the topic `_schemas` (schema registry G11).

use engine_runtime::link::field::fields;
use wire::protocol::Uuid;

/// The ids that one reservation adds.
const BLOCK: i64 = 1_000;
/// No id from this one on is reserved. One high id from a mirror or a backup would otherwise use up all ids for ever.
pub const MAX_RESERVED_END: i64 = 1 << 30;

/// The reservation of the last topic `_schemas` that has made one. The default reserves nothing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SchemaIds {
    /// The id of that topic, or zero after a restore.
    pub topic_id: Uuid,
    /// The earlier topics have used only lower ids.
    pub start: i64,
    /// All topics have used only lower ids.
    pub end: i64,
}
fields!(SchemaIds { topic_id, start, end });

impl SchemaIds {
    /// Returns the reservation of the topic `topic_id`. That of a new topic is empty, and follows all earlier ones.
    pub fn of(self, topic_id: Uuid) -> SchemaIds {
        if topic_id == self.topic_id { self } else { SchemaIds { topic_id, start: self.end, end: self.end } }
    }

    /// Returns the reservation with enough blocks for the ids below `end`. Ids count from 1.
    pub fn extended_to(self, end: i64) -> SchemaIds {
        let blocks = (end.clamp(1, MAX_RESERVED_END) + BLOCK - 2) / BLOCK;
        SchemaIds { end: self.end.max(1 + blocks * BLOCK).min(MAX_RESERVED_END), ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reservation_grows_in_blocks_and_a_new_topic_starts_after_it() {
        let first = SchemaIds::default().of(Uuid([1; 16])).extended_to(2);
        let ends = [i64::MIN, 1_001, 1_002, i64::MAX].map(|end| first.extended_to(end).end);
        assert_eq!(ends, [1_001, 1_001, 2_001, MAX_RESERVED_END]);
        assert_eq!([1, 2].map(|byte| first.of(Uuid([byte; 16])).start), [0, 1_001]);
    }
}
