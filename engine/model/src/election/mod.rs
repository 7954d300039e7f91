//! Model of the elections of one partition that may lose records: unclean ones, forced ones, and those after a restore.
//!
//! The *position* of a log is the epoch of its last record, and its end offset. A *contest* is a state without a leader
//! in which the controller waits for positions, although it might elect without them. The *flag* is that of the
//! `stopping` model, whose rules begin with G. Rules that begin with R are those of the `replication` model.
//!
//! # Rules
//!
//! - **N1** A replica whose image shows no leader adopts that leader epoch, which freezes its log (R4), and reports its
//!   position until its image shows the report. The controller stores the report with the broker's incarnation, if the
//!   leader epoch is current. A report of an earlier incarnation does not count. An election clears all reports.
//! - **N2** The newest log has the highest last epoch, and then the highest end.
//! - **N3** An unclean election waits until all unfenced replicas have reported, or for a timeout. It takes the newest
//!   log among the unfenced replicas that have reported. If an ELR member is unfenced, only those are candidates (G4),
//!   *and one of them wins even if none has reported*.
//! - **N4** A forced election with more than one candidate begins a leader epoch without a leader, keeps the ISR, and
//!   opens a contest. The candidates are the other unfenced replicas that a clean election may choose. The newest wins
//!   once all have reported. After a timeout, the newest that has reported wins, or else any clean winner. *No fencing
//!   or unfencing elects during a contest.* Outside a contest, a failover needs no report.
//! - **N5** A restore of all nodes empties the ISR and the ELR, *voids the reports*, and opens a contest. The newest
//!   log wins in an unclean election once every replica has reported *and that log's broker is unfenced*. Only the
//!   operator's unclean election (N3) ends the wait earlier.
//!
//! N2 has a limit, which the run `claim-newest-has-all-committed` shows. A leader commits the records of earlier epochs
//! without appending one of its own. Until it appends, a deposed leader's log can be newer and miss those records.
//!
//! The `properties` module defines the invariants, and `configs` the limits of each run.
//!
//! # Abstractions
//!
//! There are three replicas, and a record is its leader epoch. A follower receives, flushes and acknowledges a record
//! in one step, also from a deposed leader. A fenced broker keeps running. A restart includes the registration and the
//! unfencing, and may lose an uncommitted record. The current leader learns of ISR changes at once. A timeout may end
//! at any time. The flag is constant. A restore raises the leader epoch above that of every copy.
//!
//! # Limitations
//!
//! The model does not cover: marks (relaxed E4); lost disks; pending removals (R23); reassignments; a second restore.

mod configs;
mod properties;
mod spec;

use stateright::{Model, Property};

use crate::{Run, Size};
pub use configs::Cfg;
use spec::{Action, State};

pub mod bug {
    crate::bugs! {
        0 NOT_FROZEN "report-without-epoch" "N1: a replica reports without adopting the leader epoch";
        1 ANY_EPOCH "report-of-old-epoch" "N1: the controller stores a report of an earlier leader epoch";
        2 ANY_INCARNATION "report-of-old-incarnation" "N1: a report of an earlier incarnation counts";
        3 KEEP_REPORTS "reports-outlive-election" "N1: an election keeps the reports";
        4 LONGEST "longest-log-wins" "N2: the highest end wins, whatever the epochs";
        5 NO_WAIT "unclean-without-waiting" "N3: an unclean election takes the first replica that reports";
        6 SKIP_SILENT_ELR "unclean-skips-silent-elr" "N3: an ELR member comes first only if it has reported";
        7 FORCE_DIRECTLY "forced-without-contest" "N4: a forced election takes any candidate at once";
        8 FORCE_ANY "contest-admits-any-replica" "N4: a replica that is not electable may win a contest";
        9 FAILOVER_IN_CONTEST "failover-ends-contest" "N4: a fencing elects during a contest";
        10 NO_FALLBACK "contest-needs-a-report" "N4: a contest does not end without a candidate's report";
        11 KEEP_ISR "restore-keeps-isr" "N5: a restore keeps the ISR, and opens no contest";
        12 RESTORE_REPORTS "restore-keeps-reports" "N5: the reports in the restored metadata count";
        13 RESTORE_UNFENCED "restore-awaits-only-unfenced" "N5: the contest waits only for unfenced replicas";
        14 SKIP_FENCED "restore-skips-fenced-winner" "N5: the newest unfenced replica wins once all have reported";
        15 NEWEST_HAS_ALL "claim-newest-has-all-committed" "N2, too strong: the newest log is always complete";
    }
}

impl Model for Cfg {
    type State = State;
    type Action = Action;
    fn init_states(&self) -> Vec<State> {
        vec![self.init()]
    }
    fn actions(&self, s: &State, out: &mut Vec<Action>) {
        self.candidates(s, out)
    }
    fn next_state(&self, s: &State, action: Action) -> Option<State> {
        self.step(s, action)
    }
    fn properties(&self) -> Vec<Property<Self>> {
        properties::all(self)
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
        self.size
    }
    fn format_state(s: &State) -> String {
        s.to_string()
    }
    fn all() -> Vec<Cfg> {
        configs::all()
    }
}
