//! Counts of what a simulated machine does, for the model of scale. They have no effect on the simulation.

/// The totals of one machine over all its processes.
#[derive(Debug, Clone, Default)]
pub struct Activity {
    /// For each core, its task polls plus the work that its tasks have reported. A unit is about a microsecond.
    pub work: Vec<u64>,
    /// The messages between its cores.
    pub messages: u64,
    /// The messages for which the receiving core was waiting. Each wakes a real core that has nothing else to do.
    pub wake_ups: u64,
    /// The writes to sockets.
    pub sends: u64,
    /// The attempts to open a connection.
    pub connects: u64,
}

impl Activity {
    pub(super) fn add_work(&mut self, core: usize, work: usize) {
        if self.work.len() <= core {
            self.work.resize(core + 1, 0);
        }
        self.work[core] += work as u64;
    }
}
