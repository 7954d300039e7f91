//! Joins the graphs of a reader and a writer, so that identical subschemas are one node.
//!
//! A value cannot both match and fail one node. That proves identical subschemas compatible at once, even if the
//! comparison knows nothing else about their keywords, as for two regular expressions.

use std::collections::{BTreeMap, BTreeSet};

use super::graph::{ANYTHING, Counted, Graph, Keyword, Kind, Node, NodeId};

/// The most edges that each of the two preparations visits. Beyond that, the comparison proves less.
const MAX_EDGE_VISITS: usize = 5_000_000;

/// The nodes of two schemas.
pub(super) struct Pair<'a> {
    pub(super) nodes: Vec<Node>,
    pub(super) reader: NodeId,
    pub(super) writer: NodeId,
    graphs: [&'a Graph; 2],
}

impl<'a> Pair<'a> {
    /// Joins two graphs.
    pub(super) fn new(reader: &'a Graph, writer: &'a Graph) -> Self {
        let offset = reader.nodes.len();
        let mut nodes = [reader.nodes.as_slice(), &writer.nodes].concat();
        nodes[offset..].iter_mut().flat_map(|node| &mut node.children).for_each(|child| *child += offset);
        approximate_unevaluated(&mut nodes);
        let merged = first_identical(&nodes).unwrap_or_else(|| (0..nodes.len()).collect());
        nodes.iter_mut().flat_map(|node| &mut node.children).for_each(|child| *child = merged[*child]);
        Self { nodes, reader: merged[reader.root], writer: merged[offset + writer.root], graphs: [reader, writer] }
    }

    /// Whether `text` matches a regular expression of either schema. `None` if that is unknown.
    pub(super) fn matches(&self, pattern: &str, text: &str) -> Option<bool> {
        self.graphs.iter().find_map(|graph| graph.patterns.get(pattern))?.matches(text)
    }
}

/// Maps each node to the first node that has the same keyword and, recursively, identical children.
///
/// This is partition refinement. Nodes with the same keyword start in one class. A class is split when the children
/// of its nodes are in different classes. Only the parents of the nodes that moved are examined again.
fn first_identical(nodes: &[Node]) -> Option<Vec<NodeId>> {
    let mut by_keyword = BTreeMap::new();
    let mut classes = Vec::new();
    let mut sizes = vec![0; nodes.len()];
    let mut parents = vec![Vec::new(); nodes.len()];
    for (id, node) in nodes.iter().enumerate() {
        classes.push(*by_keyword.entry(&node.keyword).or_insert(id));
        sizes[classes[id]] += 1;
        node.children.iter().for_each(|child| parents[*child].push(id));
    }
    let mut budget = MAX_EDGE_VISITS;
    let mut pending: BTreeSet<NodeId> = (0..nodes.len()).collect();
    while !pending.is_empty() {
        let mut splits: BTreeMap<usize, BTreeMap<Vec<usize>, Vec<NodeId>>> = BTreeMap::new();
        for id in std::mem::take(&mut pending) {
            budget = budget.checked_sub(1 + nodes[id].children.len() + parents[id].len())?;
            let children = nodes[id].children.iter().map(|child| classes[*child]).collect();
            splits.entry(classes[id]).or_default().entry(children).or_default().push(id);
        }
        for (class, groups) in splits {
            let mut groups: Vec<_> = groups.into_values().collect();
            // The nodes that were not examined stay in the class. If there are none, the largest group stays.
            if groups.iter().map(Vec::len).sum::<usize>() == sizes[class] {
                groups.swap_remove((0..groups.len()).max_by_key(|index| groups[*index].len())?);
            }
            for group in groups {
                for id in &group {
                    classes[*id] = sizes.len();
                    pending.extend(&parents[*id]);
                }
                sizes[class] -= group.len();
                sizes.push(group.len());
            }
        }
    }
    let mut first = vec![None; sizes.len()];
    Some(classes.iter().enumerate().map(|(id, class)| *first[*class].get_or_insert(id)).collect())
}

/// Gives each [`Keyword::Unevaluated`] its weaker and its stronger form. The two are equal unless the evaluated
/// properties or items depend on the value, as with `anyOf`.
fn approximate_unevaluated(nodes: &mut Vec<Node>) {
    let mut budget = MAX_EDGE_VISITS;
    for id in 0..nodes.len() {
        let Keyword::Unevaluated(kind) = nodes[id].keyword else { continue };
        for is_weaker in [true, false] {
            let child = nodes.len();
            nodes.push(approximation(nodes, id, kind, is_weaker, &mut budget));
            nodes[id].children.push(child);
        }
    }
}

/// Restates the node `id` as `additionalProperties` or `items`. The weaker form exempts each property or item that a
/// subschema may evaluate, and the stronger form only those that are always evaluated.
fn approximation(nodes: &[Node], id: NodeId, kind: Kind, is_weaker: bool, budget: &mut usize) -> Node {
    let always_true = Node { keyword: Keyword::AllOf, children: Vec::new() };
    let mut all_names = BTreeSet::new();
    let mut all_patterns = BTreeSet::new();
    let mut longest_prefix = 0;
    let mut visited = BTreeSet::new();
    let mut pending = vec![nodes[id].children[0]];
    while let Some(next) = pending.pop() {
        let node = &nodes[next];
        if !visited.insert(next) || !node.keyword.applies_to(kind) {
            continue;
        }
        *budget = budget.saturating_sub(1 + node.children.len());
        match &node.keyword {
            _ if *budget == 0 && is_weaker => return always_true,
            _ if *budget == 0 => break,
            _ if node.rest().is_some() || node.keyword == Keyword::Unevaluated(kind) => return always_true,
            Keyword::Count(_, Counted::Contains, _) if is_weaker => return always_true,
            Keyword::Items { prefix } => longest_prefix = longest_prefix.max(*prefix),
            Keyword::Properties { names, patterns } => {
                all_names.extend(names.iter().cloned());
                all_patterns.extend(patterns.iter().cloned());
            }
            Keyword::Not => {}
            Keyword::AllOf | Keyword::Unevaluated(_) => pending.extend(node.in_place_children()),
            _ if is_weaker => pending.extend(node.in_place_children()),
            _ => {}
        }
    }
    let mut children = vec![ANYTHING; longest_prefix + all_names.len() + all_patterns.len()];
    children.push(nodes[id].children[1]);
    let keyword = match kind {
        Kind::Array => Keyword::Items { prefix: longest_prefix },
        _ => Keyword::Properties { names: Vec::from_iter(all_names), patterns: Vec::from_iter(all_patterns) },
    };
    Node { keyword, children }
}
