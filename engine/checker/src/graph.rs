//! Cycle detection in directed graphs.
//!
//! Uses Tarjan's algorithm (SIAM J. Comput. 1972) with an explicit stack, because the paths in a history are long
//! enough to overflow the call stack.

use std::collections::{BTreeMap, BTreeSet};

/// A directed graph, as a map from each node to its successors.
pub(crate) type Graph = BTreeMap<u64, BTreeSet<u64>>;

/// The search state of a visited node.
struct Mark {
    /// The node's position in visiting order.
    index: usize,
    /// The low-link value: the lowest index on the stack that is reachable from this node.
    low: usize,
    on_stack: bool,
}

/// Returns the strongly connected components that contain a cycle, including self-loops.
pub(crate) fn cycles(graph: &Graph) -> Vec<BTreeSet<u64>> {
    let mut search = Search::default();
    for node in graph.keys() {
        if !search.marks.contains_key(node) {
            search.from(graph, *node);
        }
    }
    search.found
}

#[derive(Default)]
struct Search {
    marks: BTreeMap<u64, Mark>,
    stack: Vec<u64>,
    found: Vec<BTreeSet<u64>>,
}

impl Search {
    fn from(&mut self, graph: &Graph, root: u64) {
        let none = BTreeSet::new();
        let next = |node: u64| graph.get(&node).unwrap_or(&none).iter();
        self.visit(root);
        let mut path = vec![(root, next(root))];
        while let Some((node, edges)) = path.last_mut() {
            let node = *node;
            let Some(to) = edges.next().copied() else {
                path.pop();
                self.leave(graph, node, path.last().map(|(parent, _)| *parent));
                continue;
            };
            match self.marks.get(&to) {
                None => {
                    self.visit(to);
                    path.push((to, next(to)));
                }
                Some(mark) if mark.on_stack => {
                    let index = mark.index;
                    self.lower(node, index);
                }
                Some(_) => {}
            }
        }
    }

    fn visit(&mut self, node: u64) {
        let index = self.marks.len();
        self.marks.insert(node, Mark { index, low: index, on_stack: true });
        self.stack.push(node);
    }

    fn lower(&mut self, node: u64, low: usize) {
        let mark = self.marks.get_mut(&node).expect("every node on the search path has been visited");
        mark.low = mark.low.min(low);
    }

    /// Finishes `node` after all its edges have been explored. If it is the root of a component, pops the component off
    /// the stack.
    fn leave(&mut self, graph: &Graph, node: u64, parent: Option<u64>) {
        let Mark { index, low, .. } = self.marks[&node];
        if let Some(parent) = parent {
            self.lower(parent, low);
        }
        if low != index {
            return;
        }
        let mut component = BTreeSet::new();
        loop {
            let member = self.stack.pop().expect("a root is on the stack below its component");
            self.marks.get_mut(&member).expect("every node on the stack has been visited").on_stack = false;
            component.insert(member);
            if member == node {
                break;
            }
        }
        let to_itself = graph.get(&node).is_some_and(|edges| edges.contains(&node));
        if component.len() > 1 || to_itself {
            self.found.push(component);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cycles_of(edges: &[(u64, u64)]) -> Vec<Vec<u64>> {
        let mut graph = Graph::new();
        for (from, to) in edges {
            graph.entry(*from).or_default().insert(*to);
        }
        let mut found: Vec<Vec<u64>> = cycles(&graph).into_iter().map(|found| found.into_iter().collect()).collect();
        found.sort();
        found
    }

    #[test]
    fn finds_exactly_the_cycles() {
        assert_eq!(cycles_of(&[(1, 2), (2, 3), (1, 3), (4, 3)]), Vec::<Vec<u64>>::new());
        assert_eq!(cycles_of(&[(1, 1)]), [[1]]);
        assert_eq!(cycles_of(&[(1, 2), (2, 1), (2, 3), (3, 4), (4, 5), (5, 3)]), [vec![1, 2], vec![3, 4, 5]]);
        // Two cycles that share a node form one component, which excludes nodes that only lead in or out.
        assert_eq!(cycles_of(&[(0, 1), (1, 2), (2, 1), (2, 3), (3, 2), (3, 9)]), [[1, 2, 3]]);
    }

    #[test]
    fn long_chains_need_no_deep_stack() {
        let mut edges: Vec<_> = (0..100_000).map(|node| (node, node + 1)).collect();
        assert!(cycles_of(&edges).is_empty());
        edges.push((100_000, 0));
        assert_eq!(cycles_of(&edges)[0].len(), 100_001);
    }
}
