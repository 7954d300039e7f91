//! Files that Confluent's registry accepts, and the libraries refuse.

use super::{assert_fails, assert_round_trip, parse, proto3, try_parse};
use crate::Schema;

#[test]
fn fields_may_have_similar_names() {
    for (first, second) in [("id", "_id"), ("username", "user_name"), ("address_1", "address1"), ("a", "A")] {
        for syntax in ["proto2", "proto3"] {
            let fields =
                format!("optional int32 {first} = 1; optional int32 {second} = 2 [(confluent.field_meta).doc = 'd'];");
            let schema = parse(&format!("syntax = '{syntax}'; message Envelope {{ message Value {{ {fields} }} }}"));
            let json = format!(r#"{{"{first}":5,"{second}":6}}"#);
            let record = schema.encode(&json, Some("Envelope.Value")).unwrap();
            assert_eq!(record, [4, 0, 0, 0x08, 5, 0x10, 6]);
            assert_eq!(schema.decode(&record).unwrap(), json);
            assert!(schema.text(true).contains(&format!(" {first} = 1;")), "{}", schema.text(true));
            assert_round_trip(&schema);
        }
    }
    assert_fails(try_parse("message A { optional int32 a = 1; optional int32 a = 2; }", &[]), "A.a");
}

#[test]
fn a_package_may_have_hyphens_and_leading_digits() {
    for package in ["my-db.public.orders", "db.public.2024_orders", "2024", "a-b"] {
        let schema = parse(&format!(
            "/* é */ package /* é */ {package}; message B {{}} message A {{ map<string, .{package}.B> package = 1;
             optional {package}.B b = 2; optional float f = 3 [default = -1.5e-3];
             optional string s = 4 [default = 'é-a.1b']; }}"
        ));
        let text = schema.text(true);
        assert!(text.contains(&format!("package {package};")) && text.contains("é-a.1b"), "{text}");
        assert_eq!(schema.encode(r#"{"b":{}}"#, Some(&format!("{package}.A"))).unwrap(), [2, 2, 0x12, 0]);
        assert_round_trip(&schema);
    }
    assert_fails(try_parse("package a-b;\nmessage A { optional int32 = 1; }", &[]), "<schema>:2:28");
}

#[test]
fn an_unresolved_option_is_kept_and_counts() {
    let with = |value: &str| {
        proto3(&format!(
            "option (owner).name = 'é'; option unknown = 1; enum E {{ X = 0 [(label) = -1]; }}
             message A {{ string a = 1 [(pii) = {value}, deprecated = true, (confluent.field_meta).doc = 'd']; }}"
        ))
    };
    for value in ["true", "-1.5", "{ a: 1, b: ['x\\n', 'é'], c { d: -2.0 } }"] {
        assert_round_trip(&with(value));
        assert_ne!(with(value).identity(true), with("false").identity(true));
    }
    let text = with("true").text(true);
    assert!(text.contains(r#"[deprecated = true, (confluent.field_meta) = { doc: "d" }, (pii) = true]"#), "{text}");
    assert_fails(try_parse("message A { repeated int32 a = 1 [packed = 5]; }", &[]), "packed");
    let extended = parse("option (x) = 1; message A { extensions 1; } extend A { optional int32 e = 1; }");
    assert_eq!(extended.decode(&[0, 0x08, 1]).unwrap(), r#"{"[e]":1}"#);
}

#[test]
fn a_reference_need_not_have_the_name_of_its_import() {
    let references = [
        ("unit", "option (x) = 1; message Unit {}"),
        ("money", "import 'shop/unit.proto'; message Money { optional Unit unit = 1; }"),
    ];
    let text = "import 'shop/money.proto'; import 'unused.proto'; message A { optional Money money = 1; }";
    let schema = try_parse(text, &references).unwrap();
    assert_eq!(schema.decode(&[0, 0x0a, 2, 0x0a, 0]).unwrap(), r#"{"money":{"unit":{}}}"#);
    assert!(schema.text(true).contains("import \"shop/money.proto\";"));
    let serialized = try_parse(&schema.serialized(), &references).unwrap().text(false);
    assert!(serialized.contains("import \"money\";") && !serialized.contains(".proto"), "{serialized}");
    assert_fails(try_parse(text, &[]), "\"shop/money.proto\" was not found");
}
