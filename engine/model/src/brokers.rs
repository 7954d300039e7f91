//! Helpers of the models with up to three brokers. A set of brokers is a `u8` with one bit per broker.

pub const BROKERS: [u8; 3] = [0, 1, 2];

pub fn contains(set: u8, broker: u8) -> bool {
    set & 1 << broker != 0
}

pub fn members(set: u8) -> impl Iterator<Item = u8> {
    BROKERS.into_iter().filter(move |broker| contains(set, *broker))
}

pub fn set_of(is_member: impl Fn(u8) -> bool) -> u8 {
    BROKERS.into_iter().filter(|broker| is_member(*broker)).fold(0, |set, broker| set | 1 << broker)
}

/// Disables an action, by way of `?`, unless `condition` holds.
pub fn require(condition: bool) -> Option<()> {
    condition.then_some(())
}

/// Saturates, because the liveness properties ignore the budget.
pub fn spend(budget: &mut u8) {
    *budget = budget.saturating_sub(1);
}
