//! Checks the comparison and the translation against the `jsonschema` library, which reads the original schemas.

use std::cell::Cell;

use proptest::prelude::any;
use proptest::test_runner::{Config, RngSeed, TestRunner};
use serde_json::{Value, json};

use super::JsonSchema;
use crate::{Schema, Source};

// The alphabets are small, so that schemas overlap and values often match.
const NAMES: [&str; 4] = ["a", "b", "ab", ""];
const PATTERNS: [&str; 5] = ["^a", "^b", "b$", "^ab?", "^.$"];
const TYPES: [&str; 7] = ["object", "array", "string", "integer", "number", "boolean", "null"];
const DRAFTS: [&str; 2] = ["http://json-schema.org/draft-07/schema#", "https://json-schema.org/draft/2020-12/schema"];

/// Makes choices from a seed, by SplitMix64.
struct Generator {
    state: u64,
    is_draft_7: bool,
    /// The first keyword that is generated, and how many follow it. A narrow range makes keywords interact.
    keywords: (usize, usize),
}

impl Generator {
    fn below(&mut self, limit: usize) -> usize {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.state ^ (self.state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        ((mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb) >> 33) as usize % limit
    }

    fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.below(items.len())]
    }

    fn list(&mut self, min: usize, max: usize, item: &dyn Fn(&mut Self) -> Value) -> Value {
        (0..min + self.below(max - min + 1)).map(|_| item(self)).collect()
    }

    fn map(&mut self, keys: &[&str], max: usize, item: &dyn Fn(&mut Self) -> Value) -> Value {
        (0..self.below(max + 1)).map(|_| (self.pick(keys), item(self))).collect()
    }

    fn number(&mut self) -> Value {
        if self.below(3) == 0 { self.pick(&[-0.5, 0.5, 1.5, 0.25]).into() } else { self.pick(&[-1, 0, 1, 2, 3]).into() }
    }

    fn value(&mut self, depth: usize) -> Value {
        match self.below(if depth == 0 { 6 } else { 12 }) {
            0 => Value::Null,
            1 => self.pick(&[false, true]).into(),
            2 | 3 => self.number(),
            4 | 5 => self.pick(&["a", "b", "ab", "", "cbb"]).into(),
            6..9 => self.list(0, 3, &|it| it.value(depth - 1)),
            _ => self.map(&["a", "b", "ab", "", "c", "abb"], 4, &|it| it.value(depth - 1)),
        }
    }

    fn schema(&mut self, depth: usize) -> Value {
        match self.below(12) {
            0 | 1 => self.pick(&[false, false, true]).into(),
            2 => json!({"type": self.pick(&TYPES)}),
            _ if depth == 0 => json!({"type": self.pick(&TYPES)}),
            _ => (0..1 + self.below(3)).map(|_| self.keyword(depth - 1)).collect(),
        }
    }

    /// The schema of a property or an item, which may be recursive.
    fn part(&mut self, depth: usize) -> Value {
        if self.below(7) == 0 { json!({"$ref": self.pick(&["#", "#/$defs/shared"])}) } else { self.schema(depth) }
    }

    fn keyword(&mut self, depth: usize) -> (&'static str, Value) {
        let names = |it: &mut Self| Value::from(&NAMES[it.below(2)..2 + it.below(2)]);
        let index = if self.below(3) == 0 { 20 + self.below(7) } else { self.keywords.0 + self.below(self.keywords.1) };
        match index {
            0 => (self.pick(&["minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum"]), self.number()),
            1 => ("multipleOf", self.pick(&[0.5, 1.0, 1.5, 2.0]).into()),
            2 => (self.pick(&["minLength", "maxLength"]), self.below(3).into()),
            3 => ("pattern", self.pick(&PATTERNS).into()),
            4 => ("items", self.part(depth)),
            5 => (if self.is_draft_7 { "items" } else { "prefixItems" }, self.list(1, 2, &|it| it.part(depth))),
            6 => (if self.is_draft_7 { "additionalItems" } else { "unevaluatedItems" }, self.part(depth)),
            7 => (self.pick(&["minItems", "maxItems", "minContains", "maxContains"]), self.below(3).into()),
            8 => ("uniqueItems", true.into()),
            9 | 10 => ("contains", self.part(depth)),
            11 | 12 => ("properties", self.map(&NAMES, 3, &|it| it.part(depth))),
            13 => ("patternProperties", self.map(&PATTERNS, 2, &|it| it.part(depth))),
            14 => ("additionalProperties", self.part(depth)),
            15 => ("unevaluatedProperties", self.part(depth)),
            16 => ("required", names(self)),
            17 => (self.pick(&["minProperties", "maxProperties"]), self.below(3).into()),
            18 => ("propertyNames", json!({"pattern": self.pick(&PATTERNS), "maxLength": 1 + self.below(2)})),
            19 => match self.below(2) {
                0 => (if self.is_draft_7 { "dependencies" } else { "dependentRequired" }, self.map(&NAMES, 2, &names)),
                _ => {
                    let keyword = if self.is_draft_7 { "dependencies" } else { "dependentSchemas" };
                    (keyword, self.map(&NAMES, 2, &|it| it.schema(depth)))
                }
            },
            20 => ("type", TYPES[self.below(4)..4 + self.below(4)].into()),
            21 => ("enum", json!([self.value(1), "c", 7])),
            22 | 23 => (self.pick(&["allOf", "anyOf", "oneOf", "oneOf"]), self.list(1, 3, &|it| it.schema(depth))),
            24 => ("not", self.schema(depth)),
            25 => ("if", self.schema(depth)),
            _ => (self.pick(&["then", "else"]), self.schema(depth)),
        }
    }

    /// Adds, replaces or removes one keyword at any depth.
    fn mutate(&mut self, schema: &mut Value) {
        let Some(members) = schema.as_object_mut().filter(|it| !it.is_empty() && !it.contains_key("$ref")) else {
            return *schema = self.schema(1);
        };
        let key = members.keys().nth(self.below(members.len())).expect("the index is in range").clone();
        let mut subschemas: Vec<&mut Value> = match (key.as_str(), &mut members[&key]) {
            ("enum", _) => Vec::new(),
            ("$defs" | "properties" | "patternProperties" | "dependentSchemas", Value::Object(map)) => {
                map.values_mut().collect()
            }
            ("dependencies" | "dependentRequired", _) => Vec::new(),
            (_, Value::Array(items)) => items.iter_mut().filter(|it| !it.is_string()).collect(),
            (_, value) => Vec::from_iter(Some(value).filter(|it| it.is_object())),
        };
        if !subschemas.is_empty() && self.below(4) > 0 {
            let index = self.below(subschemas.len());
            self.mutate(subschemas[index]);
        } else if key != "$defs" && self.below(2) == 0 {
            members.remove(&key);
        } else {
            let (key, value) = self.keyword(1);
            members.insert(key.to_owned(), value);
        }
    }

    /// Two schemas that usually differ in only a few keywords.
    fn pair(&mut self) -> [Value; 2] {
        let root = |it: &mut Self| {
            let mut schema: Value = (0..1 + it.below(4)).map(|_| it.keyword(2)).collect();
            schema["$defs"] = json!({"shared": it.schema(2)});
            schema
        };
        let first = root(self);
        let mut second = if self.below(5) == 0 { root(self) } else { first.clone() };
        (0..1 + self.below(3)).for_each(|_| self.mutate(&mut second));
        [first, second].map(|mut schema| {
            schema["$schema"] = DRAFTS[usize::from(!self.is_draft_7)].into();
            schema
        })
    }
}

#[test]
fn a_compatible_reader_accepts_every_value_of_the_writer() {
    let config = Config { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() };
    let cases = config.cases as usize;
    let compatible = Cell::new(0);
    let accepted = Cell::new(0);
    let refuted = Cell::new(0);
    let check = |state: u64| {
        let keywords = [(0, 4), (4, 7), (11, 9), (11, 5), (0, 20)][(state % 5) as usize];
        let mut generator = Generator { state, is_draft_7: state.is_multiple_of(3), keywords };
        let texts = generator.pair();
        let values: Vec<_> = (0..200).map(|index| generator.value(1 + index % 3)).collect();
        let source = |schema: &Value| Source { text: schema.to_string(), references: Vec::new() };
        let schemas = texts.each_ref().map(|text| JsonSchema::parse(&source(text)).unwrap());
        let verdicts = texts.each_ref().map(|text| {
            let validator = jsonschema::validator_for(text).unwrap();
            values.iter().map(|value| validator.is_valid(value)).collect::<Vec<_>>()
        });
        for (value, is_valid) in values.iter().zip(&verdicts[0]).take(30) {
            assert_eq!(schemas[0].encode(&value.to_string(), None).is_ok(), *is_valid, "{} with {value}", texts[0]);
        }
        for (writer, reader) in [(0, 1), (1, 0)] {
            let refused = (0..values.len()).find(|index| verdicts[writer][*index] && !verdicts[reader][*index]);
            let refused = refused.map(|index| values[index].to_string());
            refuted.set(refuted.get() + usize::from(refused.is_some()));
            if schemas[reader].incompatibilities(&schemas[writer]).is_empty() {
                assert_eq!(refused, None, "writer {}, reader {}", texts[writer], texts[reader]);
                // Only a pair whose schemas accept different values shows that the comparison proves anything.
                if verdicts[0] != verdicts[1] {
                    compatible.set(compatible.get() + 1);
                    accepted.set(accepted.get() + verdicts[writer].iter().filter(|it| **it).count());
                }
            }
        }
        Ok(())
    };
    TestRunner::new(config).run(&any::<u64>(), check).unwrap();
    let [compatible, accepted, refuted] = [compatible, accepted, refuted].map(Cell::into_inner);
    println!("{cases} cases: {compatible} compatible and different, {accepted} values, {refuted} counterexamples");
    assert!(compatible > cases / 4 && refuted > cases / 4 && accepted > 50 * compatible);
}
