//! Model of the rounds that copy a group's offset, with two mirrored partitions.
//!
//! A consumer on the source copies each record of the *input* partition to the *output* partition, in one transaction
//! with its offset. The transaction's markers reach the output and the group in either order.
//!
//! # Rules
//!
//! - **M13** A round gets a term, reads the group's offset, *confirms that its term is still the newest*, and then
//!   reads the high watermarks. *It reads them with ListOffsets, which a new source leader rejects until its high
//!   watermark is current.* An offset with an older term than the stored one is rejected.
//! - **M14** The offset is stored only when the last stable offset of both partitions has reached those high
//!   watermarks. *A leader gives that offset only if no failover has sealed its partition.*
//! - **M15** The offset replaces only a missing or mirrored offset.
//!
//! # Abstractions
//!
//! Each round has its own term, and rounds overlap freely. A round may not know of a failover. The mirrored partitions
//! are their committed ends. The model has no promotion and no group members.

use stateright::{Model, Property};

use crate::{Run, Size};

/// The number of input records. The output has a record and a marker for each.
const RECORDS: u8 = 2;

pub mod bug {
    crate::bugs! {
        0 STORE_EARLY "offsets-stored-early" "M14: the offset waits only for the input partition";
        1 BY_WATERMARK "offsets-by-watermark" "M14: the local high watermark replaces the last stable offset";
        2 AFTER_FAILOVER "offsets-after-failover" "M14: the last stable offset of a sealed partition counts";
        3 WATERMARKS_FIRST "watermarks-before-offsets" "M13: a round reads the high watermarks first";
        4 STALE_WATERMARK "round-on-old-watermark" "M13: a round accepts the old high watermark of a new source leader";
        5 OLD_TERM "old-term-accepted" "M13: an offset of an older term replaces the stored one";
        6 TERM_UNCONFIRMED "term-not-confirmed" "M13: a round does not confirm its term after reading the offset";
        7 OVERWRITE_LOCAL "local-commit-overwritten" "M15: a mirrored offset replaces a local commit";
    }
}
use bug::*;

#[derive(Clone, Copy)]
pub struct Cfg {
    name: &'static str,
    bugs: u64,
}

#[derive(Clone, Copy, Debug, Default, Hash, PartialEq)]
struct Round {
    offset: Option<u8>,
    is_confirmed: bool,
    /// The high watermark of the output. That of the input is `RECORDS`.
    watermark: Option<u8>,
    is_reached: bool,
}

#[derive(Clone, Copy, Debug, Default, Hash, PartialEq)]
pub struct State {
    source_offset: u8,
    /// Even offsets hold records, and odd offsets hold their commit markers.
    source_output: u8,
    input: u8,
    output: u8,
    has_failed_over: bool,
    /// Indexed by term.
    rounds: [Round; 2],
    terms: usize,
    stored_offset: u8,
    stored_term: usize,
    is_local_commit: bool,
    has_rewound: bool,
    has_replaced_local_commit: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Action {
    WriteOutput,
    CommitOffset,
    CopyInput,
    CopyOutput,
    Failover,
    CommitLocally,
    BeginRound,
    ReadOffset(usize),
    Confirm(usize),
    ReadWatermark(usize, u8),
    Compare(usize),
    Store(usize),
}

impl Cfg {
    fn has(&self, bug: u64) -> bool {
        self.bugs & bug != 0
    }

    /// M14.
    fn has_reached(&self, s: &State, watermark: u8) -> bool {
        let open_records = s.output % 2;
        let stable_end = match s.has_failed_over {
            // The abort marker and the reset marker take offsets.
            true if self.has(AFTER_FAILOVER) => s.output + open_records + 1,
            true => return false,
            false if self.has(BY_WATERMARK) => s.output,
            false => s.output - open_records,
        };
        s.input == RECORDS && (stable_end >= watermark || self.has(STORE_EARLY))
    }
}

impl Model for Cfg {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, s: &State, out: &mut Vec<Action>) {
        let mut add = |is_enabled: bool, action| out.extend(is_enabled.then_some(action));
        add(s.source_output < (2 * s.source_offset + 2).min(2 * RECORDS), Action::WriteOutput);
        add(s.source_output > 2 * s.source_offset, Action::CommitOffset);
        add(!s.has_failed_over && s.input < RECORDS, Action::CopyInput);
        add(!s.has_failed_over && s.output < s.source_output, Action::CopyOutput);
        add(!s.has_failed_over, Action::Failover);
        add(s.has_failed_over && !s.is_local_commit, Action::CommitLocally);
        add(s.terms < s.rounds.len(), Action::BeginRound);
        for (term, round) in s.rounds[..s.terms].iter().enumerate() {
            let is_newest = term + 1 == s.terms || self.has(TERM_UNCONFIRMED);
            let may_read_watermark = round.watermark.is_none() && (round.is_confirmed || self.has(WATERMARKS_FIRST));
            let min_watermark = if self.has(STALE_WATERMARK) { 0 } else { s.source_output };
            add(round.offset.is_none(), Action::ReadOffset(term));
            add(round.offset.is_some() && !round.is_confirmed && is_newest, Action::Confirm(term));
            for watermark in min_watermark..=s.source_output {
                add(may_read_watermark, Action::ReadWatermark(term, watermark));
            }
            add(round.watermark.is_some_and(|watermark| self.has_reached(s, watermark)), Action::Compare(term));
            let may_replace =
                (term >= s.stored_term || self.has(OLD_TERM)) && (!s.is_local_commit || self.has(OVERWRITE_LOCAL));
            add(round.is_confirmed && round.is_reached && may_replace, Action::Store(term));
        }
    }

    fn next_state(&self, before: &State, action: Action) -> Option<State> {
        let mut s = *before;
        match action {
            Action::WriteOutput => s.source_output += 1,
            Action::CommitOffset => s.source_offset += 1,
            Action::CopyInput => s.input += 1,
            Action::CopyOutput => s.output += 1,
            Action::Failover => s.has_failed_over = true,
            Action::CommitLocally => s.is_local_commit = true,
            Action::BeginRound => s.terms += 1,
            Action::ReadOffset(term) => s.rounds[term].offset = Some(s.source_offset),
            Action::Confirm(term) => s.rounds[term].is_confirmed = true,
            Action::ReadWatermark(term, watermark) => s.rounds[term].watermark = Some(watermark),
            Action::Compare(term) => s.rounds[term].is_reached = true,
            Action::Store(term) => {
                let offset = s.rounds[term].offset?;
                s.has_rewound |= offset < s.stored_offset;
                s.has_replaced_local_commit |= s.is_local_commit;
                s.stored_offset = offset;
                s.stored_term = term;
            }
        }
        (s != *before).then_some(s)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            // A failover aborts the output record whose marker was not copied.
            Property::always("no output is lost", |_, s: &State| {
                !s.has_failed_over || s.stored_offset <= s.input.min(s.output / 2)
            }),
            Property::always("the group never rewinds", |_, s: &State| !s.has_rewound),
            Property::always("local commits are kept", |_, s: &State| !s.has_replaced_local_commit),
        ]
    }
}

impl Run for Cfg {
    fn name(&self) -> &'static str {
        self.name
    }
    fn planted(&self) -> bool {
        self.bugs != 0
    }
    fn size(&self) -> Size {
        Size::Quick
    }
    fn format_state(s: &State) -> String {
        format!("{s:?}")
    }
    fn all() -> Vec<Cfg> {
        let planted = ALL.iter().map(|&(bugs, name, _)| Cfg { name, bugs });
        [Cfg { name: "mirror-pipeline", bugs: 0 }].into_iter().chain(planted).collect()
    }
}
