//! The invariants and liveness properties of the stopping model.
//!
//! A liveness property continues a state in a fixed fair order, without new stops or faults, until nothing changes.

use stateright::{Model, Property};

use super::Action::{self, Broker, Controller};
use super::BrokerAction::*;
use super::Cfg;
use super::ControllerAction::*;
use super::state::{Acks, Answer, Batch, Phase, State};
use crate::brokers::members;

/// Ends a continuation in which the leader repeats a request forever.
const MAX_ROUNDS: usize = 20;

pub fn all(cfg: &Cfg) -> Vec<Property<Cfg>> {
    let mut properties = vec![
        Property::always("no acknowledged record is lost", no_acknowledged_record_is_lost),
        Property::always("no failed batch survives", no_failed_batch_survives),
    ];
    if cfg.liveness {
        properties.extend([
            Property::always("stops end without a quorum", stops_end_without_quorum),
            Property::always("acks=1 is accepted with a quorum", acks_one_is_accepted_with_quorum),
            Property::always("an unflagged ELR gets every acknowledged record", unflagged_elr_is_complete),
            Property::always("an electable replica leads when all return", leader_is_elected),
        ]);
    }
    properties
}

fn batches_with(s: &State, answer: Answer) -> impl Iterator<Item = (u8, Batch)> {
    (0..).zip(s.batches).filter_map(move |(index, batch)| Some((index, batch.filter(|it| it.answer == answer)?)))
}

/// Returns the leader, or else the replicas that would lead if they returned first.
fn next_leaders(cfg: &Cfg, s: &State) -> impl Iterator<Item = u8> {
    members(s.metadata.leader.map_or(cfg.cleanly_electable(&s.metadata), |leader| 1 << leader))
}

/// After a fault, this covers `acks=all`, and the `acks=1` records of a leader that is alone in an ISR below its
/// minimum. A lost disk or an unclean election excuses `acks=1`. Only an unclean election without an unfenced ELR
/// member excuses `acks=all`.
fn no_acknowledged_record_is_lost(cfg: &Cfg, s: &State) -> bool {
    batches_with(s, Answer::Acknowledged)
        .filter(|(_, it)| !it.is_excused && (!s.has_had_fault || it.acks == Acks::All || it.is_sole_copy))
        .all(|(index, _)| next_leaders(cfg, s).all(|id| s.broker(id).records().contains(&index)))
}

/// Without a fault, a retry writes no duplicate.
fn no_failed_batch_survives(cfg: &Cfg, s: &State) -> bool {
    s.has_had_fault
        || batches_with(s, Answer::Failed)
            .all(|(index, _)| next_leaders(cfg, s).all(|id| !s.broker(id).records().contains(&index)))
}

/// Without a fault, no stop needs its time limit, although no broker gets another image.
fn stops_end_without_quorum(cfg: &Cfg, s: &State) -> bool {
    let end = settle(cfg, s, |_, id| [SendResponses, Advance].map(|action| Broker(id, action)).into());
    s.has_had_fault || end.brokers.iter().all(|it| matches!(it.phase, Phase::Running | Phase::Down))
}

/// A leader that is not stopping accepts `acks=1`, however small the ISR, and while its followers' stops last.
fn acks_one_is_accepted_with_quorum(cfg: &Cfg, s: &State) -> bool {
    let end = settle(cfg, s, |s, id| [with_quorum(s, id), vec![Controller(CommitFlag(true))]].concat());
    let leader = end.metadata.leader.filter(|id| end.broker(*id).phase == Phase::Running);
    leader.is_none_or(|id| cfg.next_state(&end, Broker(id, Append(Acks::One))).is_some())
}

/// Without another batch, the leader protects the records that it acknowledged before a follower crashed.
fn unflagged_elr_is_complete(cfg: &Cfg, s: &State) -> bool {
    let end = settle(cfg, s, with_quorum);
    let Some(leader) = end.metadata.leader.filter(|_| !end.metadata.has_stale_elr) else { return true };
    // A broker that has led before knows nothing of its earlier acknowledgements.
    end.metadata.leader_epoch > 0
        || batches_with(&end, Answer::Acknowledged)
            .filter(|(_, batch)| batch.leader == leader)
            .all(|(index, _)| members(end.metadata.elr).all(|id| end.broker(id).records().contains(&index)))
}

fn leader_is_elected(cfg: &Cfg, s: &State) -> bool {
    let end = settle(cfg, s, |s, id| [with_quorum(s, id), vec![Broker(id, Advance), Controller(Restart(id))]].concat());
    end.metadata.leader.is_some() || end.metadata.isr | end.metadata.elr == 0
}

/// Lists the steps of the controller for broker `id`. A broker that has asked to be fenced completes its stop.
fn with_quorum(s: &State, id: u8) -> Vec<Action> {
    let mut actions = Vec::from([Announce(id), Fence(id), Settle(id), CommitExpansion(id)].map(Controller));
    actions.extend([
        Broker(id, SendResponses),
        Broker(id, ApplyImage),
        Controller(CommitWithdrawal),
        Controller(CommitFlag(false)),
    ]);
    actions.extend((s.broker(id).phase >= Phase::Fencing).then_some(Broker(id, Advance)));
    actions
}

/// Replicates, and takes the steps that `actions` lists for each broker, until a round changes nothing or
/// [`MAX_ROUNDS`] have passed.
fn settle(cfg: &Cfg, s: &State, actions: impl Fn(&State, u8) -> Vec<Action>) -> State {
    let mut s = *s;
    for _ in 0..MAX_ROUNDS {
        let before = s;
        for id in members(cfg.replicas) {
            let followers = members(cfg.replicas & !(1 << id));
            let replication = followers.flat_map(|it| [ReceiveNotice(it), Replicate(it, 1)]).map(|it| Broker(id, it));
            for action in actions(&s, id).into_iter().chain(replication) {
                s = cfg.next_state(&s, action).unwrap_or(s);
            }
        }
        if s == before {
            break;
        }
    }
    s
}
