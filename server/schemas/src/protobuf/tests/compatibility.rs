//! The rules of schema registry G3.

use super::{parse, try_parse};
use crate::{MAX_INCOMPATIBILITIES, Schema};

/// The body of the reader's message, the body of the writer's message, and the broken rule or nothing.
const CASES: &[(&str, &str, &str)] = &[
    ("optional int32 a = 1;", "optional string b = 2;", ""),
    ("optional bool a = 1;", "optional uint64 b = 1;", ""),
    ("optional E a = 1; enum E { X = 0; }", "optional int32 a = 1;", ""),
    ("optional sint32 a = 1;", "optional int32 a = 1;", "FIELD_SCALAR_KIND_CHANGED"),
    ("optional float a = 1;", "optional fixed32 a = 1;", "FIELD_SCALAR_KIND_CHANGED"),
    ("optional bytes a = 1;", "repeated string a = 1;", ""),
    ("optional string a = 1;", "optional bytes a = 1;", "FIELD_SCALAR_KIND_CHANGED"),
    ("optional int32 a = 1;", "repeated int32 a = 1;", "FIELD_NUMERIC_LABEL_CHANGED"),
    ("repeated int32 a = 1;", "optional int32 a = 1;", "FIELD_NUMERIC_LABEL_CHANGED"),
    ("repeated M a = 1;", "optional M a = 1;", ""),
    ("optional M a = 1;", "optional bytes a = 1;", "FIELD_KIND_CHANGED"),
    ("optional group A = 1 {}", "optional A a = 1; message A {}", "FIELD_KIND_CHANGED"),
    ("optional N a = 1; message N {}", "optional M a = 1;", "FIELD_NAMED_TYPE_CHANGED"),
    ("map<int64, M> b = 1;", "map<int32, M> a = 1;", ""),
    ("map<int32, float> a = 1;", "map<int32, double> a = 1;", "FIELD_SCALAR_KIND_CHANGED"),
    ("repeated M a = 1;", "map<int32, M> a = 1;", "FIELD_KIND_CHANGED"),
    ("", "map<int32, M> a = 1;", ""),
    ("", "message N {}", "MESSAGE_REMOVED"),
    ("required int32 a = 1;", "", "REQUIRED_FIELD_ADDED"),
    ("required string a = 1;", "optional string a = 1;", "REQUIRED_FIELD_ADDED"),
    ("optional int32 a = 1;", "required int32 a = 1;", ""),
    ("", "required int32 a = 1;", "REQUIRED_FIELD_REMOVED"),
    ("required E a = 1; enum E { X = 0; }", "required E a = 1; enum E { X = 0; Y = 1; }", "ENUM_CONST_REMOVED"),
    ("required E a = 1; enum E { X = 0; Y = 1; }", "required E a = 1; enum E { X = 0; }", ""),
    ("oneof o { M a = 1; }", "oneof o { M a = 1; M b = 2; }", "ONEOF_FIELD_REMOVED"),
    ("oneof p { M a = 1; }", "oneof o { M a = 1; M b = 2; }", "ONEOF_FIELD_REMOVED"),
    ("", "oneof o { M a = 1; M b = 2; }", ""),
    ("oneof p { M a = 1; M b = 2; M c = 3; }", "oneof o { M a = 1; M b = 2; }", ""),
    ("oneof o { M a = 1; M b = 2; }", "optional M a = 1;", ""),
    ("oneof o { M a = 1; M b = 2; }", "optional M a = 1; optional M b = 2;", "MULTIPLE_FIELDS_MOVED_TO_ONEOF"),
    ("oneof o { M a = 1; M b = 2; }", "oneof o { M a = 1; } optional M b = 2;", "FIELD_MOVED_TO_EXISTING_ONEOF"),
    ("oneof o { M a = 1; M b = 2; }", "oneof o { M a = 1; } oneof p { M b = 2; }", "FIELD_MOVED_TO_EXISTING_ONEOF"),
    ("extensions 1; extend M { optional M a = 1; }", "optional int32 a = 1;", "FIELD_KIND_CHANGED"),
];

fn rules(reader: &str, writer: &str) -> String {
    parse(reader).incompatibilities(&parse(writer)).into_iter().map(|it| it.rule).collect()
}

#[test]
fn each_change_of_a_message_has_its_rule() {
    for (reader, writer, rule) in CASES {
        let found = rules(&format!("message M {{ {reader} }}"), &format!("message M {{ {writer} }}"));
        assert_eq!(found, *rule, "reader: {reader} writer: {writer}");
    }
}

#[test]
fn messages_may_move_but_the_package_may_not_change() {
    assert_eq!(rules("message B {} message A {}", "message A {}"), "");
    assert_eq!(rules("package a; message M {}", "package b; message M {}"), "PACKAGE_CHANGED");
}

#[test]
fn an_optional_field_of_proto3_is_not_a_oneof() {
    let writer = "syntax = 'proto3'; message M { optional int32 a = 1; optional int32 b = 2; }";
    let reader = "syntax = 'proto3'; message M { oneof o { int32 a = 1; int32 b = 2; } }";
    assert_eq!(rules(reader, writer), "MULTIPLE_FIELDS_MOVED_TO_ONEOF");
}

#[test]
fn imported_messages_are_compared_and_the_field_is_named() {
    let schema = |kind: &str| {
        let customer = format!("package crm; message Customer {{ optional {kind} email = 1; }}");
        try_parse("import 'c'; message Order { map<int32, crm.Customer> c = 1; }", &[("c", &customer)]).unwrap()
    };
    let found = schema("int32").incompatibilities(&schema("string"));
    assert_eq!(found.len(), 1);
    assert_eq!(found[0].path, "Customer.email");
    assert!(found[0].message.contains("Customer.email (number 1) is int32 in the reader's schema, but string"));
}

#[test]
fn long_cycles_with_exponentially_many_paths_are_compared() {
    let text = |kind: &str| -> String {
        let message = |number| {
            let next = (number + 1) % 1000;
            format!("message M{number} {{ optional M{next} a = 1; optional M{next} b = 2; optional {kind} c = 3; }}")
        };
        (0..1000).map(message).collect()
    };
    let writer = parse(&text("int32"));
    assert_eq!(writer.incompatibilities(&writer), []);
    assert_eq!(parse(&text("string")).incompatibilities(&writer).len(), MAX_INCOMPATIBILITIES);
}
