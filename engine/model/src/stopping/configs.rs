//! The runs of the stopping model and their limits.

use super::bug::*;
use super::state::{Acks, Budget};
use crate::Size;

#[derive(Clone, Copy)]
pub struct Cfg {
    pub(super) name: &'static str,
    pub(super) size: Size,
    /// One bit per replica. Replica 0 is the first leader.
    pub(super) replicas: u8,
    /// The initial ISR.
    pub(super) isr: u8,
    /// The replicas that are down at first.
    pub(super) down: u8,
    pub(super) min_isr: u32,
    pub(super) budget: Budget,
    pub(super) acks: &'static [Acks],
    /// Whether an announcement that has failed may commit later.
    pub(super) has_late_announcements: bool,
    /// Whether G8 uses the image check, in place of a repeated notice.
    pub(super) checks_image: bool,
    /// Whether sending a response is a step of its own.
    pub(super) has_slow_responses: bool,
    /// Whether to check the liveness properties in every state.
    pub(super) liveness: bool,
    pub(super) bugs: u64,
}

impl Cfg {
    pub(super) fn has(&self, bug: u64) -> bool {
        self.bugs & bug != 0
    }

    pub(super) fn is_below_min(&self, set: u8) -> bool {
        set.count_ones() < self.min_isr
    }
}

pub fn all() -> Vec<Cfg> {
    let base = Budget { batches: 1, stops: 2, ..Budget::default() };
    let two = Cfg {
        name: "stopping-rf2",
        size: Size::Quick,
        replicas: 0b011,
        isr: 0b011,
        down: 0,
        min_isr: 2,
        budget: Budget { stops: 3, restarts: 1, moves: 1, ..base },
        acks: &[Acks::One, Acks::All],
        has_late_announcements: false,
        checks_image: false,
        has_slow_responses: false,
        liveness: false,
        bugs: 0,
    };
    let two_min1 = Cfg { name: "stopping-rf2-min1", min_isr: 1, ..two };
    let joining = Cfg { name: "stopping-rf2-joining", isr: 0b001, ..two };
    let restarting = Cfg { name: "stopping-rf2-returning", down: 0b010, ..joining };
    let live = Cfg {
        name: "stopping-rf2-live",
        budget: Budget { restarts: 1, ..base },
        has_late_announcements: true,
        liveness: true,
        ..two
    };
    let responses =
        Cfg { name: "stopping-responses", has_slow_responses: true, budget: Budget { batches: 2, ..base }, ..live };
    let faults =
        Cfg { name: "stopping-rf2-faults", budget: Budget { stops: 1, restarts: 1, faults: 2, ..base }, ..live };
    let three = Cfg {
        name: "stopping-rf3",
        replicas: 0b111,
        isr: 0b111,
        size: Size::Long,
        budget: Budget { stops: 3, ..base },
        ..two
    };
    let pair = Cfg { name: "stopping-rf3-pair", size: Size::Quick, budget: base, ..three };
    let three_faults = Cfg {
        name: "stopping-rf3-faults",
        isr: 0b011,
        budget: Budget { stops: 0, restarts: 1, faults: 3, ..base },
        ..pair
    };
    let moving = Cfg {
        name: "stopping-rf3-moving",
        min_isr: 3,
        budget: Budget { stops: 1, moves: 1, ..base },
        liveness: true,
        ..pair
    };
    let returning = Cfg {
        name: "stopping-rf3-returning",
        isr: 0b011,
        down: 0b100,
        budget: Budget { restarts: 1, ..moving.budget },
        ..moving
    };
    let with = |bugs, cfg| {
        let liveness = [NO_LATE_FLAG, CLEAR_EARLY, KEEP_FLAG, AWAIT_EXITED, IMAGE_CHECK_ENDS].contains(&bugs);
        Cfg { name: ALL.iter().find(|bug| bug.0 == bugs).unwrap().1, size: Size::Quick, bugs, liveness, ..cfg }
    };
    vec![
        two,
        two_min1,
        responses,
        live,
        faults,
        joining,
        restarting,
        Cfg { name: "stopping-rf2-joining-min1", isr: 0b001, ..two_min1 },
        Cfg { name: "stopping-image-rf2", checks_image: true, ..two },
        Cfg { name: "stopping-image-joining", checks_image: true, ..joining },
        Cfg { name: "stopping-image-returning", checks_image: true, liveness: false, ..returning },
        three,
        pair,
        Cfg { name: "stopping-rf3-live", size: Size::Long, liveness: true, ..pair },
        Cfg { name: "stopping-rf3-pair-min1", min_isr: 1, ..pair },
        three_faults,
        moving,
        Cfg { name: "stopping-rf3-joining", size: Size::Long, isr: 0b011, min_isr: 3, ..pair },
        returning,
        Cfg {
            name: "stopping-rf3-returning-3",
            size: Size::Endless,
            min_isr: 2,
            budget: Budget { stops: 3, restarts: 1, ..base },
            liveness: false,
            ..returning
        },
        Cfg {
            name: "stopping-rf3-returning-2",
            size: Size::Long,
            min_isr: 2,
            budget: Budget { restarts: 1, ..base },
            liveness: false,
            ..returning
        },
        Cfg {
            name: "stopping-rf2-twice",
            size: Size::Long,
            budget: Budget { batches: 2, restarts: 2, ..two.budget },
            ..two
        },
        Cfg { name: "stopping-rf3-min1", min_isr: 1, ..three },
        Cfg { name: "stopping-rf3-min3", min_isr: 3, ..three },
        with(IGNORE_NOTICE, two),
        with(COUNT_SINGLY, three),
        with(APPEND_ALL, two),
        with(NO_FLAG, two),
        with(NO_LATE_FLAG, faults),
        with(CLEAR_EARLY, live),
        with(KEEP_FLAG, faults),
        with(ELECT_STALE, two),
        with(SUCCEED_STALE, faults),
        with(UNCLEAN_ANY, three_faults),
        with(CONFIRM_AT_ONCE, two),
        with(AWAIT_SENDER, three),
        with(NO_FINAL, two_min1),
        with(ONLY_IN_ISR, Cfg { isr: 0b001, ..two_min1 }),
        with(UNLESS_REMOVED, two_min1),
        with(APPEND_AFTER_FINAL, two_min1),
        with(JOIN_AFTER_NOTICE, joining),
        with(DROP_RESPONSES, responses),
        with(FINAL_TO_LEADER, Cfg { min_isr: 1, ..three }),
        with(NOTICE_TO_LEADER, moving),
        with(NOTICE_ONCE, joining),
        with(IMAGE_CHECK_ENDS, Cfg { checks_image: true, ..joining }),
        with(AWAIT_EXITED, Cfg { min_isr: 3, ..three }),
        with(JOIN_BESIDE_NOTICE, returning),
        with(JOIN_BEHIND, restarting),
        with(JOIN_STOPPING, restarting),
        with(STALE_FLAG, joining),
    ]
}
