//! Gives new clients a turn between oversized requests.
//!
//! A request near the size limit leaves no memory for new connections, groups or producers, both while it waits for the
//! node's allowance and while it holds it. A queue of such requests would lock new clients out until it is empty. After
//! [`BLOCKED_CHECKS`], oversized requests that do not hold the allowance therefore leave its queue. They return once the
//! holders have finished and new clients have had the memory for [`FREE_CHECKS`]. A request that no longer fits beside
//! the new state is then rejected.

use engine_runtime::limits::MAX_OVERSIZED_TURN;

use crate::limits::REAPER_INTERVAL;

/// The number of consecutive checks without memory for new clients after which their turn begins.
const BLOCKED_CHECKS: u32 = 3;
/// The number of consecutive checks with memory for new clients after which their turn ends.
const FREE_CHECKS: u32 = 2;
/// The most checks in one turn. A request holds the allowance for less time, but a batch on a failing disk may not.
const MAX_TURN_CHECKS: u32 = (MAX_OVERSIZED_TURN.as_millis() / REAPER_INTERVAL.as_millis()) as u32 + 2 * FREE_CHECKS;

/// The state of the turn of new clients. One core updates it every [`REAPER_INTERVAL`].
#[derive(Debug, Clone, Copy)]
pub(super) enum NewClientsTurn {
    /// Oversized requests may claim the allowance.
    Inactive { blocked_checks: u32 },
    /// Oversized requests stay out of the queue.
    Active { checks: u32, free_checks: u32 },
}

impl NewClientsTurn {
    pub(super) const INITIAL: NewClientsTurn = NewClientsTurn::Inactive { blocked_checks: 0 };

    /// Records one check, at which new clients have no memory if `is_blocked`. Returns true if it is their turn.
    pub(super) fn update(&mut self, is_blocked: bool) -> bool {
        *self = match *self {
            Self::Inactive { .. } if !is_blocked => Self::INITIAL,
            Self::Inactive { blocked_checks } if blocked_checks + 1 < BLOCKED_CHECKS => {
                Self::Inactive { blocked_checks: blocked_checks + 1 }
            }
            Self::Inactive { .. } => Self::Active { checks: 0, free_checks: 0 },
            Self::Active { checks, free_checks } => {
                let free_checks = if is_blocked { 0 } else { free_checks + 1 };
                let is_over = free_checks == FREE_CHECKS || checks + 1 == MAX_TURN_CHECKS;
                if is_over { Self::INITIAL } else { Self::Active { checks: checks + 1, free_checks } }
            }
        };
        matches!(self, Self::Active { .. })
    }
}
