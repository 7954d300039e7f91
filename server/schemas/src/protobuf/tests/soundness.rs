//! A property test: a reader that is called compatible decodes every value of the writer, and loses none of its fields.

use std::cell::Cell;

use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::test_runner::{Config, RngSeed, TestRunner};
use serde_json::{Value, json};

use super::{assert_round_trip, parse};
use crate::Schema;

/// The types of fields. `A` and `B` are the two messages of each schema, and `E` is its enum.
const TYPES: &[&str] =
    &["int32", "uint64", "bool", "E", "sint64", "fixed32", "sfixed32", "float", "double", "string", "bytes", "A", "B"];

const FIELDS_PER_MESSAGE: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Shape {
    Absent,
    Optional,
    Required,
    Repeated,
    Packed,
    Map,
    Group,
    Oneof(&'static str),
}

#[derive(Clone, Copy, Debug)]
struct Slot {
    shape: Shape,
    kind: &'static str,
}

impl Slot {
    /// Replaces the combinations that are invalid, or that have no finite value.
    fn shape(self, is_proto3: bool) -> Shape {
        match (self.shape, self.kind) {
            (Shape::Required | Shape::Group, _) if is_proto3 => Shape::Optional,
            (Shape::Required, "A" | "B") => Shape::Optional,
            (Shape::Packed, "A" | "B" | "string" | "bytes") => Shape::Repeated,
            (shape, _) => shape,
        }
    }
}

/// A schema. The slots are the fields of `A` and then those of `B`; the position gives the number and the name.
#[derive(Clone, Debug)]
struct Model {
    is_proto3: bool,
    slots: Vec<Slot>,
}

impl Model {
    fn fields(&self, message: &str) -> impl Iterator<Item = (usize, Shape, &'static str)> {
        let slots = self.slots.iter().skip(if message == "A" { 0 } else { FIELDS_PER_MESSAGE });
        (1..=FIELDS_PER_MESSAGE).zip(slots).map(|(number, slot)| (number, slot.shape(self.is_proto3), slot.kind))
    }

    fn text(&self) -> String {
        let syntax = if self.is_proto3 { "proto3" } else { "proto2" };
        format!("syntax = '{syntax}'; enum E {{ X = 0; Y = 1; }} {} {}", self.message("A"), self.message("B"))
    }

    fn message(&self, name: &str) -> String {
        let mut body = String::new();
        for (number, shape, kind) in self.fields(name) {
            let field = format!("f{number} = {number}");
            body += &match shape {
                Shape::Absent | Shape::Oneof(_) => continue,
                Shape::Optional => format!("optional {kind} {field};"),
                Shape::Required => format!("required {kind} {field};"),
                Shape::Repeated => format!("repeated {kind} {field};"),
                Shape::Packed => format!("repeated {kind} {field} [packed = true];"),
                Shape::Map => format!("map<int32, {kind}> {field};"),
                Shape::Group => format!("optional group F{number} = {number} {{ optional {kind} inner = 1; }}"),
            };
        }
        for oneof in ["p", "q"] {
            let members = self.fields(name).filter(|(_, shape, _)| *shape == Shape::Oneof(oneof));
            let members: String = members.map(|(number, _, kind)| format!("{kind} f{number} = {number};")).collect();
            if !members.is_empty() {
                body += &format!("oneof {oneof} {{ {members} }}");
            }
        }
        format!("message {name} {{ {body} }}")
    }

    /// Generates a value of the type `kind`. `choose` decides which fields are set.
    fn value(&self, kind: &str, depth: usize, choose: &mut impl FnMut() -> bool) -> Value {
        match kind {
            "A" | "B" => {}
            "bool" => return json!(true),
            "E" => return json!("Y"),
            "string" => return json!("text"),
            "bytes" => return json!(if choose() { "/w==" } else { "" }),
            _ => return json!(if choose() { 300 } else { 0 }),
        }
        let mut object = serde_json::Map::new();
        let mut oneofs = Vec::new();
        for (number, shape, kind) in self.fields(kind) {
            if shape != Shape::Required && (depth == 0 || !choose() || oneofs.contains(&shape)) {
                continue;
            }
            let mut inner = || self.value(kind, depth.saturating_sub(1), choose);
            let value = match shape {
                Shape::Absent => continue,
                Shape::Repeated | Shape::Packed => json!([inner(), inner()]),
                Shape::Map => json!({ "1": inner() }),
                Shape::Group => json!({ "inner": inner() }),
                Shape::Optional | Shape::Required | Shape::Oneof(_) => inner(),
            };
            oneofs.extend(matches!(shape, Shape::Oneof(_)).then_some(shape));
            object.insert(format!("f{number}"), value);
        }
        Value::Object(object)
    }
}

fn slot() -> impl Strategy<Value = Slot> {
    use Shape::{Absent, Group, Map, Oneof, Optional, Packed, Repeated, Required};
    let shapes = vec![Absent, Optional, Required, Repeated, Packed, Map, Group, Oneof("p"), Oneof("p"), Oneof("q")];
    (select(shapes), select(TYPES)).prop_map(|(shape, kind)| Slot { shape, kind })
}

/// A reader and a writer that differ in the shape or the type of one or two fields, and sometimes in the syntax.
fn pair() -> impl Strategy<Value = (Model, Model)> {
    let slots = prop::collection::vec(slot(), 2 * FIELDS_PER_MESSAGE);
    let changes = prop::collection::vec((any::<Index>(), slot(), any::<bool>()), 1..=2);
    (slots, changes, any::<bool>(), prop::bool::weighted(0.1)).prop_map(|(slots, changes, is_proto3, is_converted)| {
        let mut reader = Model { is_proto3: is_proto3 != is_converted, slots: slots.clone() };
        for (index, new, is_shape) in changes {
            let slot = index.get_mut(&mut reader.slots);
            *slot = if is_shape { Slot { shape: new.shape, ..*slot } } else { Slot { kind: new.kind, ..*slot } };
        }
        (reader, Model { is_proto3, slots })
    })
}

#[test]
#[ignore = "long"]
fn a_compatible_reader_decodes_every_value_of_the_writer() {
    let config = Config { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() };
    let cases = config.cases;
    let compatible = Cell::new(0);
    let failed = Cell::new(0);
    let choices = prop::collection::vec(prop::bool::weighted(0.75), 61);
    let result = TestRunner::new(config).run(&(pair(), choices), |((reader_model, writer_model), choices)| {
        let reader = parse(&reader_model.text());
        let writer = parse(&writer_model.text());
        assert_round_trip(&writer);
        let mut choices = choices.into_iter().cycle();
        let mut problems = Vec::new();
        for name in ["A", "B"].repeat(4) {
            let value = writer_model.value(name, 2, &mut || choices.next().unwrap());
            let data = writer.encode(&value.to_string(), Some(name)).unwrap();
            prop_assert_eq!(&writer.encode(&writer.decode(&data).unwrap(), Some(name)).unwrap(), &data);
            match reader.decode(&data) {
                Ok(json) => {
                    let known = reader_model.fields(name).filter(|(_, shape, _)| *shape != Shape::Absent);
                    let read: Value = serde_json::from_str(&json).unwrap();
                    let keys = known.map(|(number, _, _)| format!("f{number}"));
                    problems.extend(keys.filter(|key| value.get(key).is_some() && read.get(key).is_none()));
                }
                Err(error) => problems.push(error.0),
            }
        }
        let is_compatible = reader.incompatibilities(&writer).is_empty();
        prop_assert!(!is_compatible || problems.is_empty(), "{problems:?}");
        compatible.set(compatible.get() + u32::from(is_compatible));
        failed.set(failed.get() + u32::from(!problems.is_empty()));
        Ok(())
    });
    result.unwrap();
    let counts = format!("of {cases} pairs, {} were compatible and {} failed", compatible.get(), failed.get());
    assert!(compatible.get() > cases / 5 && failed.get() > cases / 5, "{counts}");
}
