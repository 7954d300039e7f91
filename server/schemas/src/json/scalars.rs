//! Finds conflicts between the facts about a string, a number, a boolean or null.

use super::decimal::Decimal;
use super::graph::{Counted, Keyword, Kind, Node, Scalar, Side};
use super::search::{Fact, LOOKUP_STEPS, Search, count_range};

/// The widest range of integers that is checked value by value.
const MAX_LISTED_INTEGERS: i128 = 256;

impl<'a> Search<'a> {
    /// True if it is proven that no value of `kind` satisfies `atoms`.
    pub(super) fn scalar_conflicts(&mut self, kind: Kind, atoms: &[Fact<'a>]) -> bool {
        let keywords = self.keywords(atoms);
        if let Some(value) = self.listed_value(kind, atoms) {
            return value.is_none();
        }
        if kind == Kind::String {
            let (min, max) = count_range(&keywords, Counted::Length);
            return min > max || max == 0 && !self.may_satisfy(&Scalar::String(String::new()), &keywords);
        }
        self.divisors_conflict(kind, &keywords) || self.bounds_conflict(kind, &keywords)
    }

    /// If `atoms` limit the value to a list, returns the first value of the list that may satisfy them all.
    pub(super) fn listed_value(&mut self, kind: Kind, atoms: &[Fact<'a>]) -> Option<Option<Scalar>> {
        let keywords = self.keywords(atoms);
        let string = atoms.iter().find_map(|fact| if let Fact::Equals(text) = fact { Some(*text) } else { None });
        let enumeration = keywords.iter().find_map(|(holds, node)| match &node.keyword {
            Keyword::Enum(values) if *holds => Some(values),
            _ => None,
        });
        let mut first = |values: &mut dyn Iterator<Item = &Scalar>| {
            for value in values {
                self.spend(1);
                if value.kind() == kind && self.may_satisfy(value, &keywords) {
                    return Some(value.clone());
                }
            }
            None
        };
        match (string, enumeration, kind) {
            (Some(text), ..) => Some(first(&mut [Scalar::String(text.to_owned())].iter())),
            (_, Some(values), _) => Some(first(&mut values.iter())),
            (.., Kind::Null | Kind::Boolean) => {
                Some(first(&mut [Scalar::Null, Scalar::Boolean(false), Scalar::Boolean(true)].iter()))
            }
            _ => None,
        }
    }

    /// False if `value` certainly contradicts one of `keywords`.
    fn may_satisfy(&mut self, value: &Scalar, keywords: &[(bool, &'a Node)]) -> bool {
        self.is_exhausted() || keywords.iter().all(|(holds, node)| self.evaluate(&node.keyword, value) != Some(!holds))
    }

    fn evaluate(&mut self, keyword: &Keyword, value: &Scalar) -> Option<bool> {
        self.spend(LOOKUP_STEPS);
        match (keyword, value) {
            (Keyword::Enum(values), _) => Some(values.contains(value)),
            (Keyword::Bound { is_exclusive, limit, .. }, Scalar::Number(number)) if number == limit => {
                Some(!is_exclusive)
            }
            (Keyword::Bound { side, limit, .. }, Scalar::Number(number)) => {
                Some((number > limit) == (*side == Side::Min))
            }
            (Keyword::MultipleOf(divisor), Scalar::Number(number)) => number.is_multiple_of(divisor),
            (Keyword::Count(side, _, limit), Scalar::String(text)) => {
                let length = text.chars().count() as u64;
                Some(if *side == Side::Min { length >= *limit } else { length <= *limit })
            }
            (Keyword::Pattern(pattern), Scalar::String(text)) => self.matches(pattern, text),
            _ => None,
        }
    }

    fn divisors_conflict(&mut self, kind: Kind, keywords: &[(bool, &'a Node)]) -> bool {
        let one = Decimal::from_integer(1);
        let mut dividing = Vec::new();
        let mut not_dividing = Vec::new();
        if kind == Kind::Integer { &mut dividing } else { &mut not_dividing }.push(&one);
        for (holds, node) in keywords {
            if let Keyword::MultipleOf(divisor) = &node.keyword {
                if *holds { &mut dividing } else { &mut not_dividing }.push(divisor);
            }
        }
        self.spend(dividing.len() * not_dividing.len());
        !self.is_exhausted()
            && dividing.iter().any(|it| not_dividing.iter().any(|other| it.is_multiple_of(other) == Some(true)))
    }

    fn bounds_conflict(&mut self, kind: Kind, keywords: &[(bool, &'a Node)]) -> bool {
        let mut lower = Vec::new();
        let mut upper = Vec::new();
        for (holds, node) in keywords {
            if let Keyword::Bound { side, limit, .. } = &node.keyword {
                // A number that fails a minimum has a maximum. The checks of single values below cover exclusivity.
                if (*side == Side::Min) == *holds { &mut lower } else { &mut upper }.push(limit);
            }
        }
        let Some((min, max)) = lower.into_iter().max().zip(upper.into_iter().min()) else { return false };
        if min >= max {
            let only = Scalar::Number(min.clone());
            return min > max || only.kind() != kind || !self.may_satisfy(&only, keywords);
        }
        match (kind, min.floor(), max.floor()) {
            (Kind::Integer, Some(first), Some(last)) if last - first <= MAX_LISTED_INTEGERS => {
                !(first..=last).any(|value| self.may_satisfy(&Scalar::Number(Decimal::from_integer(value)), keywords))
            }
            _ => false,
        }
    }
}
