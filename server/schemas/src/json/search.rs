//! Proves that no value satisfies a set of facts.
//!
//! A reader accepts every value of a writer exactly if no value matches the writer's schema and fails the reader's.
//! The same question decides whether the branches of a `oneOf` overlap, and it covers `not` and `if`.
//!
//! The search is a tableau. For each kind of value, it breaks the facts down to single keywords, and tries each
//! alternative of a fact such as "`anyOf` holds". It must find a conflict in every case. A conflict may rest on a
//! smaller goal: no value satisfies the facts about one property or item.
//!
//! Invariants:
//! - A conflict is always real. Ignoring a fact or giving up can only turn "compatible" into "not proven".
//! - A goal that recurs during its own proof is assumed to be impossible. It recurs for a part of the value, so
//!   this is induction on the size of the value. If the proof fails, the results that used it are discarded.

use std::collections::{BTreeMap, BTreeSet};

use super::graph::{ANYTHING, Counted, Keyword, Kind, Node, NodeId, Side};
use super::merge::Pair;

/// The budget of one search. It lasts about a second without optimization.
const MAX_STEPS: usize = 6_000_000;

/// The steps that a lookup in a set or a map costs. Reading one element of a list costs one step.
pub(super) const LOOKUP_STEPS: usize = 5;

/// The most nested goals and cases. It keeps the stack below 2 MiB without optimization.
const MAX_NESTING: usize = 200;

/// A statement about one value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fact<'a> {
    Holds(NodeId),
    Fails(NodeId),
    /// A property or an item fails the child with this index of a [`Keyword::Properties`] or a [`Keyword::Items`].
    PartFails(NodeId, usize),
    /// Every child fails, except perhaps the child with this index.
    ChildrenFail(NodeId, Option<usize>),
    /// At least two children hold.
    TwoHold(NodeId),
    /// A child after this index holds.
    LaterHolds(NodeId, usize),
    HasKind(Kind),
    /// The value is this string.
    Equals(&'a str),
}

/// One case of the search: a kind of value, and facts that all apply.
pub(super) struct Case<'a> {
    pub(super) kind: Kind,
    /// The facts about single keywords of this kind.
    pub(super) atoms: Vec<Fact<'a>>,
    /// The facts that have alternatives.
    choices: Vec<Fact<'a>>,
    known: BTreeSet<Fact<'a>>,
    /// The facts of `known`, in the order in which they were added.
    trail: Vec<Fact<'a>>,
}

impl Case<'_> {
    fn mark(&self) -> [usize; 3] {
        [self.atoms.len(), self.choices.len(), self.trail.len()]
    }

    /// Removes the facts that were added after [`Case::mark`].
    fn undo(&mut self, [atoms, choices, trail]: [usize; 3]) {
        self.atoms.truncate(atoms);
        self.choices.truncate(choices);
        for fact in self.trail.drain(trail..) {
            self.known.remove(&fact);
        }
    }
}

/// The facts of which one set must apply.
type Alternatives<'a> = Vec<Vec<Fact<'a>>>;

#[derive(Clone, Copy, PartialEq)]
enum Status {
    InProgress,
    /// In progress, and used by another proof.
    Assumed,
    Impossible,
    NotProven,
}

/// The state of one comparison.
pub(super) struct Search<'a> {
    pub(super) pair: &'a Pair<'a>,
    goals: BTreeMap<Vec<Fact<'a>>, Status>,
    /// The goals that are impossible, in the order of their proofs.
    proven: Vec<Vec<Fact<'a>>>,
    steps: usize,
    nesting: usize,
}

impl<'a> Search<'a> {
    /// Starts with a full budget.
    pub(super) fn new(pair: &'a Pair<'a>) -> Self {
        Self { pair, goals: BTreeMap::new(), proven: Vec::new(), steps: 0, nesting: 0 }
    }

    /// A node of either schema.
    pub(super) fn node(&self, id: NodeId) -> &'a Node {
        &self.pair.nodes[id]
    }

    /// Charges work to the budget.
    pub(super) fn spend(&mut self, steps: usize) {
        self.steps += steps;
    }

    /// True once the budget is used up. No further goal is proven then.
    pub(super) fn is_exhausted(&self) -> bool {
        self.steps > MAX_STEPS
    }

    /// Whether `text` matches `pattern`. `None` if that is unknown.
    pub(super) fn matches(&mut self, pattern: &str, text: &str) -> Option<bool> {
        self.spend(4 * LOOKUP_STEPS + text.len());
        if self.is_exhausted() { None } else { self.pair.matches(pattern, text) }
    }

    /// True if it is proven that no value satisfies all of `facts` and `more`.
    pub(super) fn is_impossible(&mut self, facts: &[Fact<'a>], more: &[Fact<'a>]) -> bool {
        let mut goal = [facts, more].concat();
        goal.retain(|fact| *fact != Fact::Holds(ANYTHING));
        goal.sort_unstable();
        goal.dedup();
        self.spend(LOOKUP_STEPS * (2 + goal.len()));
        if let Some(status) = self.goals.get_mut(&goal) {
            if *status == Status::InProgress {
                *status = Status::Assumed;
            }
            return *status != Status::NotProven;
        }
        if self.is_exhausted() {
            return false;
        }
        // The goal is stored, so its cost also bounds the memory.
        self.spend(LOOKUP_STEPS * (20 + goal.len()));
        let earlier_proofs = self.proven.len();
        self.goals.insert(goal.clone(), Status::InProgress);
        if self.open_case(&goal).is_none() {
            self.goals.insert(goal.clone(), Status::Impossible);
            self.proven.push(goal);
            return true;
        }
        if self.goals.insert(goal, Status::NotProven) == Some(Status::Assumed) {
            for dependent in self.proven.drain(earlier_proofs..) {
                self.goals.remove(&dependent);
            }
        }
        false
    }

    /// Returns a case of `facts` in which no conflict was found.
    pub(super) fn open_case(&mut self, facts: &[Fact<'a>]) -> Option<Case<'a>> {
        Kind::ALL.into_iter().find_map(|kind| {
            let mut case =
                Case { kind, atoms: Vec::new(), choices: Vec::new(), known: BTreeSet::new(), trail: Vec::new() };
            (!self.refutes(&mut case, facts, Vec::new())).then_some(case)
        })
    }

    /// True if every way to decide `choices` conflicts with `case` and `facts`. Otherwise `case` is left as a case
    /// without a known conflict.
    fn refutes(&mut self, case: &mut Case<'a>, facts: &[Fact<'a>], mut choices: Vec<Fact<'a>>) -> bool {
        if self.nesting == MAX_NESTING {
            self.spend(MAX_STEPS);
        }
        if self.is_exhausted() {
            return false;
        }
        let mark = case.mark();
        self.nesting += 1;
        let is_refuted = !self.assume(case, facts) || {
            choices.extend(&case.choices[mark[1]..]);
            self.refutes_choices(case, choices)
        };
        self.nesting -= 1;
        if is_refuted {
            case.undo(mark);
        }
        is_refuted
    }

    /// Decides each choice that has only one alternative without a conflict, and then splits the case on another.
    fn refutes_choices(&mut self, case: &mut Case<'a>, mut choices: Vec<Fact<'a>>) -> bool {
        let mut undecided: Vec<(Fact<'a>, Alternatives<'a>)> = Vec::new();
        let mut has_new_facts = false;
        while let Some(choice) = choices.pop() {
            if self.is_exhausted() {
                return false;
            }
            let has_others = !choices.is_empty() || !undecided.is_empty();
            match self.remaining_alternatives(case, choice, has_others) {
                None => {}
                Some(alternatives) if alternatives.is_empty() => return true,
                Some(alternatives) if alternatives.len() == 1 => {
                    let earlier_choices = case.choices.len();
                    if !self.assume(case, &alternatives[0]) {
                        return true;
                    }
                    choices.extend(&case.choices[earlier_choices..]);
                    has_new_facts |= !undecided.is_empty();
                }
                Some(alternatives) => undecided.push((choice, alternatives)),
            }
            if choices.is_empty() && std::mem::take(&mut has_new_facts) {
                choices.extend(undecided.drain(..).rev().map(|(choice, _)| choice));
            }
        }
        // The order affects only the cost. A single failing schema is the reader's, whose keywords are best checked
        // one by one. Several are the branches of a union, which become easy once the writer's branch is chosen.
        let failing = undecided.iter().filter(|(choice, _)| !matches!(choice, Fact::Holds(_))).count();
        let rank = |(choice, alternatives): &(Fact<'a>, Alternatives<'a>)| match choice {
            Fact::Holds(id) if matches!(self.node(*id).keyword, Keyword::AnyOf | Keyword::OneOf) => {
                (1, alternatives.len())
            }
            Fact::Holds(_) => (3, 0),
            _ => (if failing == 1 { 0 } else { 2 }, alternatives.len()),
        };
        let Some(best) = (0..undecided.len()).min_by_key(|index| rank(&undecided[*index])) else { return false };
        let (_, alternatives) = undecided.remove(best);
        let others: Vec<_> = undecided.into_iter().rev().map(|(choice, _)| choice).collect();
        alternatives.iter().all(|facts| self.refutes(case, facts, others.clone()))
    }

    /// The alternatives of `choice` that have no immediate conflict. `None` if the case already implies the choice.
    fn remaining_alternatives(
        &mut self,
        case: &mut Case<'a>,
        choice: Fact<'a>,
        has_others: bool,
    ) -> Option<Alternatives<'a>> {
        if let Fact::Fails(id) = choice
            && has_others
            && !self.is_consistent_without(case, choice, Fact::Holds(id))
        {
            return None;
        }
        let mut alternatives = self.alternatives(case, choice);
        self.spend(LOOKUP_STEPS * alternatives.len());
        if alternatives.iter().any(|facts| facts.iter().all(|fact| case.known.contains(fact))) {
            return None;
        }
        alternatives.retain(|facts| match facts[..] {
            // Trying the other branches of a `oneOf` with each branch would take quadratic time.
            [branch, Fact::ChildrenFail(..)] => self.is_consistent(case, &[branch]),
            _ => self.is_consistent(case, facts),
        });
        Some(alternatives)
    }

    fn is_consistent(&mut self, case: &mut Case<'a>, facts: &[Fact<'a>]) -> bool {
        let mark = case.mark();
        let is_consistent = self.is_exhausted() || self.assume(case, facts);
        case.undo(mark);
        is_consistent
    }

    fn is_consistent_without(&mut self, case: &mut Case<'a>, omitted: Fact<'a>, fact: Fact<'a>) -> bool {
        case.known.remove(&omitted);
        let is_consistent = self.is_consistent(case, &[fact]);
        case.known.insert(omitted);
        is_consistent
    }

    /// Adds `facts` and their direct consequences to `case`. Returns false at a conflict.
    fn assume(&mut self, case: &mut Case<'a>, facts: &[Fact<'a>]) -> bool {
        let earlier_atoms = case.atoms.len();
        let mut pending: Vec<_> = facts.iter().rev().copied().collect();
        while let Some(fact) = pending.pop() {
            self.spend(LOOKUP_STEPS);
            if !case.known.insert(fact) {
                continue;
            }
            case.trail.push(fact);
            let is_consistent = match fact {
                Fact::Holds(id) => !case.known.contains(&Fact::Fails(id)) && self.expand(case, id, true, &mut pending),
                Fact::Fails(id) => !case.known.contains(&Fact::Holds(id)) && self.expand(case, id, false, &mut pending),
                Fact::HasKind(kind) => kind == case.kind,
                Fact::ChildrenFail(id, except) => {
                    let others = self.node(id).children.iter().enumerate().filter(|it| Some(it.0) != except);
                    pending.extend(others.map(|(_, child)| Fact::Fails(*child)));
                    true
                }
                Fact::TwoHold(_) | Fact::LaterHolds(..) => {
                    case.choices.push(fact);
                    true
                }
                Fact::PartFails(id, _) => {
                    case.atoms.push(fact);
                    self.node(id).keyword.applies_to(case.kind)
                }
                Fact::Equals(_) => {
                    case.atoms.push(fact);
                    case.kind == Kind::String
                }
            };
            if !is_consistent {
                return false;
            }
        }
        if case.atoms.len() == earlier_atoms {
            return true;
        }
        self.spend(case.atoms.len());
        !match case.kind {
            Kind::Object => self.object_conflicts(&case.atoms, earlier_atoms),
            Kind::Array => self.array_conflicts(&case.atoms),
            kind => self.scalar_conflicts(kind, &case.atoms),
        }
    }

    /// Breaks down the fact that a node holds or fails. Returns false if the kind of the value rules the fact out.
    fn expand(&self, case: &mut Case<'a>, id: NodeId, holds: bool, pending: &mut Vec<Fact<'a>>) -> bool {
        let Node { keyword, children } = self.node(id);
        let same = if holds { Fact::Holds } else { Fact::Fails };
        match (keyword, holds) {
            _ if !keyword.applies_to(case.kind) => return holds,
            (Keyword::Type(kinds), _) => return kinds.contains(&case.kind) == holds,
            (Keyword::Enum(_), _) if matches!(case.kind, Kind::Object | Kind::Array) => return !holds,
            (Keyword::AllOf, false) | (Keyword::AnyOf, true) if children.is_empty() => return false,
            (Keyword::AllOf | Keyword::AnyOf | Keyword::OneOf, _) if children.len() == 1 => {
                pending.push(same(children[0]));
            }
            (Keyword::AllOf, true) | (Keyword::AnyOf, false) => {
                pending.extend(children.iter().rev().copied().map(same))
            }
            (Keyword::Not, true) => pending.push(Fact::Fails(children[0])),
            (Keyword::Not, false) => pending.push(Fact::Holds(children[0])),
            (Keyword::Dependency(_), false) => pending.extend([Fact::Holds(children[0]), Fact::Fails(children[1])]),
            (Keyword::Unevaluated(_), true) => pending.extend([Fact::Holds(children[0]), Fact::Holds(children[2])]),
            (Keyword::AllOf | Keyword::AnyOf | Keyword::OneOf | Keyword::If | Keyword::Dependency(_), _)
            | (Keyword::Properties { .. } | Keyword::Items { .. } | Keyword::Unevaluated(_), false) => {
                case.choices.push(same(id));
            }
            _ => case.atoms.push(same(id)),
        }
        true
    }

    fn alternatives(&mut self, case: &Case<'a>, choice: Fact<'a>) -> Alternatives<'a> {
        use Fact::{ChildrenFail, Fails, Holds, LaterHolds, TwoHold};
        let (Holds(id) | Fails(id) | TwoHold(id) | LaterHolds(id, _)) = choice else { return vec![Vec::new()] };
        let Node { keyword, children } = self.node(id);
        let each = |facts: &dyn Fn(usize, Fact<'a>) -> Vec<Fact<'a>>, start: usize| {
            (start..children.len()).map(|index| facts(index, Holds(children[index]))).collect()
        };
        match (choice, keyword) {
            (TwoHold(_), _) => each(&|index, holds| vec![holds, LaterHolds(id, index)], 0),
            (LaterHolds(_, index), _) => each(&|_, holds| vec![holds], index + 1),
            (Holds(_), Keyword::AnyOf) => each(&|_, holds| vec![holds], 0),
            (Holds(_), Keyword::OneOf) => each(&|index, holds| vec![holds, ChildrenFail(id, Some(index))], 0),
            (Fails(_), Keyword::OneOf) => vec![vec![ChildrenFail(id, None)], vec![TwoHold(id)]],
            (_, Keyword::If) => {
                let same = if choice == Holds(id) { Holds } else { Fails };
                vec![vec![Holds(children[0]), same(children[1])], vec![Fails(children[0]), same(children[2])]]
            }
            (Holds(_), Keyword::Dependency(_)) => {
                vec![vec![Fails(children[0])], vec![Holds(children[0]), Holds(children[1])]]
            }
            _ => self.ways_to_fail(case, id),
        }
    }

    /// Lists the keywords, properties and items of which one must fail for the node `id` to fail.
    fn ways_to_fail(&mut self, case: &Case<'a>, id: NodeId) -> Alternatives<'a> {
        let mut ways = Vec::new();
        let mut visited = BTreeSet::new();
        let mut pending = vec![id];
        while let Some(id) = pending.pop() {
            self.spend(LOOKUP_STEPS);
            let Node { keyword, children } = self.node(id);
            match keyword {
                _ if !visited.insert(id) || case.known.contains(&Fact::Holds(id)) => {}
                Keyword::AllOf => pending.extend(children.iter().rev()),
                Keyword::Unevaluated(_) => pending.extend([children[3], children[0]]),
                Keyword::Properties { .. } | Keyword::Items { .. } => {
                    ways.extend((0..children.len()).map(|index| vec![Fact::PartFails(id, index)]));
                }
                _ => ways.push(vec![Fact::Fails(id)]),
            }
        }
        ways
    }

    /// The atoms that are about a whole keyword: whether the keyword holds, and its node.
    pub(super) fn keywords(&self, atoms: &[Fact<'a>]) -> Vec<(bool, &'a Node)> {
        let keyword = |fact: &Fact<'a>| match *fact {
            Fact::Holds(id) => Some((true, self.node(id))),
            Fact::Fails(id) => Some((false, self.node(id))),
            _ => None,
        };
        atoms.iter().filter_map(keyword).collect()
    }
}

/// The inclusive range of a count that `keywords` allow. It is empty if the first number is above the second.
pub(super) fn count_range(keywords: &[(bool, &Node)], counted: Counted) -> (i128, i128) {
    let mut min = 0;
    let mut max = i128::MAX;
    for (holds, node) in keywords {
        if let Keyword::Count(side, quantity, limit) = node.keyword
            && quantity == counted
        {
            let limit = i128::from(limit);
            match (side, holds) {
                (Side::Min, true) => min = min.max(limit),
                (Side::Max, false) => min = min.max(limit + 1),
                (Side::Max, true) => max = max.min(limit),
                (Side::Min, false) => max = max.min(limit - 1),
            }
        }
    }
    (min, max)
}
