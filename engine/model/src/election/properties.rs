//! The invariants and liveness properties of the election model.

use stateright::Property;

use super::Cfg;
use super::spec::Action::*;
use super::spec::{Contest, State, WaitEnd};
use crate::brokers::{BROKERS, members};

pub fn all(cfg: &Cfg) -> Vec<Property<Cfg>> {
    let mut properties = vec![
        // The rivals are all candidates, or those that have reported if a timeout or the operator has ended the wait.
        // After a restore, all replicas are candidates.
        Property::always("no rival has a newer log than the winner", |_, s: &State| !s.has_passed_over_newer_log),
        // This needs the rival to have a record of the epoch that committed, or of a later one.
        Property::always("the winner has its rivals' committed records", |_, s: &State| {
            !s.has_passed_over_committed_record
        }),
        Property::always("no committed record is lost beside an electable replica", |_, s| leader_is_complete(s)),
    ];
    if cfg.liveness {
        properties.extend([
            Property::always("a leader is elected without a timeout when all return", is_elected_when_all_return),
            Property::always("a silent replica blocks no election", silent_replica_blocks_no_election),
        ]);
    }
    properties
}

/// Only an election without an unfenced ISR or ELR member shortens [`State::committed`].
fn leader_is_complete(s: &State) -> bool {
    s.metadata.leader.is_none_or(|leader| s.replicas[leader as usize].log.includes(&s.committed))
}

fn is_elected_when_all_return(cfg: &Cfg, s: &State) -> bool {
    is_elected(cfg, s, 0b111, WaitEnd::AllReported)
}

/// After a restore, that needs the operator. A forced election needs no report at all.
fn silent_replica_blocks_no_election(cfg: &Cfg, s: &State) -> bool {
    match s.metadata.contest {
        Some(Contest::Forced { .. }) if s.metadata.fenced == 0 => is_elected(cfg, s, 0, WaitEnd::Timeout),
        Some(Contest::Restore) => BROKERS.iter().all(|id| is_elected(cfg, s, 1 << id, WaitEnd::Operator)),
        _ => !cfg.has_unclean_elections || BROKERS.iter().all(|id| is_elected(cfg, s, 1 << id, WaitEnd::Timeout)),
    }
}

/// Returns true if the partition gets a leader once the brokers in `answering` have returned and reported.
fn is_elected(cfg: &Cfg, s: &State, answering: u8, wait_end: WaitEnd) -> bool {
    let reports = members(answering).flat_map(|id| [Restart(id, false), ApplyImage(id), StoreReport(id)]);
    let actions = reports.chain(BROKERS.map(|id| Elect(id, wait_end)));
    s.metadata.leader.is_some()
        || actions.fold(*s, |s, action| cfg.step(&s, action).unwrap_or(s)).metadata.leader.is_some()
}
