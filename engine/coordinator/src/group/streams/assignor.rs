//! The sticky task assignor (KIP-1071). It is a pure function of the members and the tasks.
//!
//! The members' numbers of active tasks differ by at most one. Within that limit, a task stays with its member. Failing
//! that, it goes to a process that has its state: first one with a standby, then the one with the newest state on disk.
//! The rest goes to the least loaded members. Each task with state then gets its standbys on other processes. A former
//! holder is preferred while it is not overloaded, and a process whose tags differ from those of all holders is
//! preferred to both.
//!
//! Invariants: each task is active on exactly one member. No process holds a task twice.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::{Role, TaskOffset, TaskSet, Tasks};

/// Kafka's name of this assignor.
pub(super) const NAME: &str = "sticky";
/// The number of least loaded processes among which a standby looks for one with other tags.
const MAX_CANDIDATES: usize = 32;

/// A member, with the information that the assignor needs about it.
pub(super) struct Thread<'g> {
    pub process_id: &'g str,
    /// The values of the tags in which the holders of a task should differ.
    pub tags: Vec<Option<&'g str>>,
    /// The previous target assignment.
    pub target: Option<&'g Tasks>,
    pub offsets: &'g [TaskOffset],
}

/// A subtopology, with the information that the assignor needs about it.
pub(super) struct Work {
    pub id: Arc<str>,
    pub tasks: i32,
    pub has_state: bool,
}

#[derive(Default)]
struct Task {
    subtopology: usize,
    partition: i32,
    /// The members that have held the task or have its state, best first. The first may have been its active member.
    former: Vec<usize>,
    has_former_active: bool,
    /// The members that hold the task now. The first is the active one.
    holders: Vec<usize>,
}

/// The members and processes, ordered by their numbers of tasks.
struct Loads {
    of_member: Vec<usize>,
    process_of: Vec<usize>,
    /// The tasks of each process, and its members as (tasks, member).
    processes: Vec<(usize, BTreeSet<(usize, usize)>)>,
    /// The values of [`Loads::rank`].
    ranks: BTreeSet<(usize, usize, usize)>,
}

impl Loads {
    fn new(threads: &[Thread<'_>]) -> Loads {
        let mut indexes = BTreeMap::new();
        let index_of = |thread: &Thread<'_>| {
            let next = indexes.len();
            *indexes.entry(thread.process_id.to_owned()).or_insert(next)
        };
        let process_of = Vec::from_iter(threads.iter().map(index_of));
        let mut processes = vec![(0, BTreeSet::new()); indexes.len()];
        process_of.iter().enumerate().for_each(|(member, process)| _ = processes[*process].1.insert((0, member)));
        let ranks = (0..processes.len()).map(|process| (0, 0, process)).collect();
        Loads { of_member: vec![0; threads.len()], process_of, processes, ranks }
    }

    /// Returns the least loaded member of a process.
    fn member_of(&self, process: usize) -> usize {
        self.processes[process].1.first().expect("a process has a member").1
    }

    /// Orders the processes by their least loaded member, and then by their mean load.
    fn rank(&self, process: usize) -> (usize, usize, usize) {
        let (tasks, members) = &self.processes[process];
        (self.of_member[self.member_of(process)], (tasks << 16) / members.len(), process)
    }

    /// Returns the least loaded member of each process, the best first.
    fn candidates(&self) -> impl Iterator<Item = usize> {
        self.ranks.iter().map(|(.., process)| self.member_of(*process))
    }

    /// Returns `member` if it has fewer than `limit` tasks, or else such a member of the same process.
    fn near(&self, member: usize, limit: usize) -> Option<usize> {
        [member, self.member_of(self.process_of[member])].into_iter().find(|it| self.of_member[*it] < limit)
    }

    fn give(&mut self, task: &mut Task, member: usize) {
        let process = self.process_of[member];
        self.ranks.remove(&self.rank(process));
        let (tasks, members) = &mut self.processes[process];
        members.remove(&(self.of_member[member], member));
        self.of_member[member] += 1;
        members.insert((self.of_member[member], member));
        *tasks += 1;
        self.ranks.insert(self.rank(process));
        task.holders.push(member);
    }
}

/// Returns the target assignment of each of `threads`.
pub(super) fn assign(threads: &[Thread<'_>], work: &[Work], standby_replicas: usize) -> Vec<Tasks> {
    let mut targets = vec![Tasks::new(); threads.len()];
    if threads.is_empty() {
        return targets;
    }
    let mut tasks = list(threads, work);
    let mut loads = Loads::new(threads);
    assign_active(&mut tasks, &mut loads);
    let standbys = standby_replicas.min(loads.processes.len() - 1);
    let stateful = tasks.iter().filter(|task| work[task.subtopology].has_state).count();
    let limit = (tasks.len() + stateful * standbys).div_ceil(threads.len());
    // Former holders come first, before other standbys can fill them.
    for keeps_only in [true, false] {
        for task in tasks.iter_mut().filter(|task| work[task.subtopology].has_state) {
            while task.holders.len() <= standbys {
                let member = choose_standby(task, threads, &loads, limit);
                if keeps_only && !task.former.iter().any(|it| loads.process_of[*it] == loads.process_of[member]) {
                    break;
                }
                loads.give(task, member);
            }
        }
    }
    for Task { subtopology, partition, holders, .. } in tasks {
        for (index, member) in holders.into_iter().enumerate() {
            let role = if index == 0 { Role::Active } else { Role::Standby };
            targets[member]
                .entry(TaskSet { role, subtopology: work[subtopology].id.clone() })
                .or_default()
                .insert(partition);
        }
    }
    targets
}

/// Lists all tasks with their former holders, by subtopology and partition.
fn list(threads: &[Thread<'_>], work: &[Work]) -> Vec<Task> {
    let mut tasks = Vec::new();
    let mut starts = Vec::new();
    for (subtopology, it) in work.iter().enumerate() {
        starts.push(tasks.len());
        tasks.extend((0..it.tasks).map(|partition| Task { subtopology, partition, ..Task::default() }));
    }
    let position = |subtopology: usize, partition: i32| {
        (0..work.get(subtopology)?.tasks).contains(&partition).then(|| starts[subtopology] + partition as usize)
    };
    let mut claims = Vec::new();
    for (member, thread) in threads.iter().enumerate() {
        for (set, partitions) in thread.target.into_iter().flatten() {
            let Ok(subtopology) = work.binary_search_by(|it| it.id.cmp(&set.subtopology)) else { continue };
            claims.extend(partitions.iter().filter_map(|it| Some((position(subtopology, *it)?, set.role, 0, member))));
        }
        // The bitwise complement puts the highest offset first.
        let on_disk =
            |it: &TaskOffset| Some((position(it.subtopology, it.partition)?, Role::Warmup, !it.offset, member));
        claims.extend(thread.offsets.iter().filter_map(on_disk));
    }
    claims.sort_unstable();
    for (position, role, _, member) in claims {
        let task = &mut tasks[position];
        task.has_former_active |= role == Role::Active;
        task.former.extend((task.former.len() < MAX_CANDIDATES).then_some(member));
    }
    tasks
}

fn assign_active(tasks: &mut [Task], loads: &mut Loads) {
    let members = loads.of_member.len();
    let quota = tasks.len() / members;
    // This many members get one task more than `quota`.
    let mut surplus = tasks.len() % members;
    // An overloaded member then keeps some tasks of each subtopology.
    tasks.sort_by_key(|task| (task.partition, task.subtopology));
    for keeps_active in [true, false] {
        for task in tasks.iter_mut().filter(|task| task.holders.is_empty()) {
            let limit = quota + usize::from(surplus > 0);
            let found = match keeps_active {
                true => {
                    task.former.first().copied().filter(|it| task.has_former_active && loads.of_member[*it] < limit)
                }
                false => task.former.iter().find_map(|member| loads.near(*member, limit)),
            };
            if let Some(member) = found {
                surplus -= usize::from(loads.of_member[member] == quota);
                loads.give(task, member);
            }
        }
    }
    // The least loaded members take turns, which spreads each subtopology.
    tasks.sort_by_key(|task| (task.subtopology, task.partition));
    for task in tasks.iter_mut().filter(|task| task.holders.is_empty()) {
        let member = loads.candidates().next().expect("the group has a member");
        loads.give(task, member);
    }
}

/// Chooses the member for a further standby of `task`. Some process must be without the task.
fn choose_standby(task: &Task, threads: &[Thread<'_>], loads: &Loads, limit: usize) -> usize {
    let is_free =
        |member: &usize| task.holders.iter().all(|holder| loads.process_of[*holder] != loads.process_of[*member]);
    let shared_tags = |member: &usize| {
        let pairs = task.holders.iter().flat_map(|holder| threads[*holder].tags.iter().zip(&threads[*member].tags));
        pairs.filter(|(held, own)| held == own).count()
    };
    let wanted = if threads[0].tags.is_empty() { 1 } else { MAX_CANDIDATES };
    let former = task.former.iter().filter_map(|member| loads.near(*member, limit)).filter(is_free);
    let all = former.chain(loads.candidates().filter(is_free).take(wanted));
    all.min_by_key(shared_tags).expect("there are more processes than holders")
}

#[cfg(test)]
mod tests {
    use super::*;

    const PROCESSES: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

    fn work(counts: &[i32]) -> Vec<Work> {
        let one = |(index, tasks): (usize, &i32)| Work {
            id: index.to_string().into(),
            tasks: *tasks,
            has_state: index % 2 == 0,
        };
        counts.iter().enumerate().map(one).collect()
    }

    fn threads<'g>(processes: &[usize], targets: &'g [Tasks]) -> Vec<Thread<'g>> {
        let thread = |(index, process): (usize, &usize)| Thread {
            process_id: PROCESSES[*process],
            tags: Vec::new(),
            target: targets.get(index),
            offsets: &[],
        };
        processes.iter().enumerate().map(thread).collect()
    }

    fn held(target: &Tasks, role: Role) -> BTreeSet<(Arc<str>, i32)> {
        let sets = target.iter().filter(|(set, _)| set.role == role);
        sets.flat_map(|(set, all)| all.iter().map(|it| (set.subtopology.clone(), *it))).collect()
    }

    #[test]
    fn random_groups_get_balanced_complete_and_sticky_assignments() {
        let mut state = 7_u64;
        let mut below = |bound: usize| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (state >> 33) as usize % bound
        };
        for _ in 0..300 {
            let work = work(&Vec::from_iter((0..=below(4)).map(|_| 1 + below(12) as i32)));
            let standbys = below(3);
            let mut processes = Vec::new();
            let mut before = Vec::new();
            for _ in 0..8 {
                let joins = processes.len() < 2 || below(3) > 0;
                if joins {
                    processes.push(below(PROCESSES.len()));
                } else {
                    let leaving = below(processes.len());
                    processes.remove(leaving);
                    before.remove(leaving);
                }
                let after = assign(&threads(&processes, &before), &work, standbys);
                let counts = Vec::from_iter(after.iter().map(|it| held(it, Role::Active).len()));
                assert!(counts.iter().max().unwrap() - counts.iter().min().unwrap() <= 1, "{after:?}");
                let copies = 1 + standbys.min(BTreeSet::from_iter(&processes).len() - 1);
                for (it, partition) in work.iter().flat_map(|it| (0..it.tasks).map(move |partition| (it, partition))) {
                    let holders = |role| {
                        let holds = |member: &usize| held(&after[*member], role).contains(&(it.id.clone(), partition));
                        Vec::from_iter((0..after.len()).filter(holds).map(|member| processes[member]))
                    };
                    let all = [holders(Role::Active), holders(Role::Standby)];
                    assert_eq!(all.each_ref().map(Vec::len), [1, if it.has_state { copies - 1 } else { 0 }]);
                    assert_eq!(BTreeSet::from_iter(all.concat()).len(), all.concat().len(), "{after:?}");
                }
                for (old, new) in before.iter().zip(&after) {
                    let [old, new] = [old, new].map(|it| held(it, Role::Active));
                    assert!(if joins { new.is_subset(&old) } else { old.is_subset(&new) }, "{before:?} {after:?}");
                }
                before = after;
            }
        }
    }

    #[test]
    fn a_task_goes_to_its_standby_or_to_the_newest_state() {
        let work = work(&[3]);
        let first = assign(&threads(&[0, 1, 2], &[]), &work, 1);
        let lost = held(&first[2], Role::Active);
        let heir = first.iter().position(|it| held(it, Role::Standby).is_superset(&lost)).unwrap();
        assert!(held(&assign(&threads(&[0, 1], &first), &work, 1)[heir], Role::Active).is_superset(&lost));

        let offsets = [5, 9, 7].map(|offset| [TaskOffset { subtopology: 0, partition: 0, offset }]);
        let mut restarted = threads(&[0, 1, 2], &[]);
        restarted.iter_mut().zip(&offsets).for_each(|(thread, offsets)| thread.offsets = offsets);
        assert!(held(&assign(&restarted, &work, 0)[1], Role::Active).contains(&("0".into(), 0)));
    }

    #[test]
    fn a_standby_is_in_another_zone() {
        let zones = ["x", "x", "x", "y"];
        let mut all = threads(&[0, 1, 2, 3], &[]);
        all.iter_mut().zip(zones).for_each(|(thread, zone)| thread.tags = vec![Some(zone)]);
        let targets = assign(&all, &work(&[8]), 1);
        assert_eq!(held(&targets[3], Role::Active).len() + held(&targets[3], Role::Standby).len(), 8);
    }
}
