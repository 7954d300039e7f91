//! Finds conflicts between the facts about an array.

use super::graph::{Counted, Keyword, Node};
use super::search::{Fact, Search, count_range};

impl<'a> Search<'a> {
    /// True if it is proven that no array satisfies `atoms`.
    pub(super) fn array_conflicts(&mut self, atoms: &[Fact<'a>]) -> bool {
        let keywords = self.keywords(atoms);
        let (mut min_length, max_length) = count_range(&keywords, Counted::Items);
        // The same facts apply to every item from this index on.
        let mut uniform_from = 0;
        // Each entry is a first index, a count and a fact. At least that many items from the index on satisfy the fact.
        let mut at_least = Vec::new();
        // Each entry is a count and a schema. At most that many items match the schema.
        let mut at_most = Vec::new();
        let mut failing_items = Vec::new();
        for &(holds, node) in &keywords {
            match node.keyword {
                Keyword::Items { prefix } => uniform_from = uniform_from.max(prefix),
                Keyword::UniqueItems if !holds => min_length = min_length.max(2),
                Keyword::Count(_, Counted::Contains, _) => match count_range(&[(holds, node)], Counted::Contains) {
                    (_, ..0) => return true,
                    (0, i128::MAX) => {}
                    (0, max) => at_most.push((max, node.children[0])),
                    (min, _) => at_least.push((0, min, Fact::Holds(node.children[0]))),
                },
                _ => {}
            }
        }
        for fact in atoms {
            let Fact::PartFails(id, index) = *fact else { continue };
            let node = self.node(id);
            if node.keyword == (Keyword::Items { prefix: index }) {
                at_least.push((index, 1, Fact::Fails(node.children[index])));
            } else {
                failing_items.push(index);
                min_length = min_length.max(index as i128 + 1);
                uniform_from = uniform_from.max(index + 1);
            }
        }
        min_length = at_least.iter().map(|(start, count, _)| *start as i128 + count).fold(min_length, i128::max);
        if min_length > max_length {
            return true;
        }
        // True if no item from `start` on can satisfy `facts`.
        let no_item = |search: &mut Self, start: usize, facts: &[Fact<'a>]| {
            let mut indexes = (start..=uniform_from.max(start)).take_while(|index| (*index as i128) < max_length);
            indexes.all(|index| search.item_is_impossible(atoms, index, facts))
        };
        let present = (0..=uniform_from).take_while(|index| (*index as i128) < min_length);
        if failing_items.into_iter().chain(present).any(|index| self.item_is_impossible(atoms, index, &[])) {
            return true;
        }
        at_least.iter().any(|(start, _, fact)| no_item(self, *start, &[*fact]))
            || at_most.iter().any(|&(max, schema)| {
                min_length > max && no_item(self, 0, &[Fact::Fails(schema)])
                    || at_least.iter().any(|it| it.1 > max && no_item(self, it.0, &[it.2, Fact::Fails(schema)]))
            })
    }

    fn item_is_impossible(&mut self, atoms: &[Fact<'a>], index: usize, more: &[Fact<'a>]) -> bool {
        self.spend(atoms.len());
        !self.is_exhausted() && self.is_impossible(&self.item_facts(atoms, index), more)
    }

    /// The facts about the item at `index` that follow from the `atoms` of an array that has the item.
    pub(super) fn item_facts(&self, atoms: &[Fact<'a>], index: usize) -> Vec<Fact<'a>> {
        let item_fact = |fact: &Fact<'a>| {
            let (Fact::Holds(id) | Fact::PartFails(id, _)) = *fact else { return None };
            let Node { keyword: Keyword::Items { prefix }, children } = self.node(id) else { return None };
            match *fact {
                Fact::PartFails(_, part) => (part == index && part < *prefix).then(|| Fact::Fails(children[part])),
                _ => children.get(index.min(*prefix)).copied().map(Fact::Holds),
            }
        };
        atoms.iter().filter_map(item_fact).collect()
    }
}
