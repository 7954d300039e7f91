//! Conversion between records and JSON.

use prost_reflect::prost::encoding::encode_varint;

use super::{assert_fails, parse, proto3};
use crate::Schema;
use crate::protobuf::ProtobufSchema;

fn special_types() -> ProtobufSchema {
    proto3(
        "import 'google/protobuf/any.proto'; import 'google/protobuf/struct.proto';
         import 'google/protobuf/timestamp.proto'; import 'google/protobuf/wrappers.proto';
         message M { google.protobuf.Any any = 1; google.protobuf.Timestamp time = 2;
             google.protobuf.Value json = 3; google.protobuf.Int64Value count = 4; }",
    )
}

/// Encodes a length-delimited field with a number below 16.
fn delimited(number: u8, content: &[u8]) -> Vec<u8> {
    let mut data = vec![number << 3 | 2];
    encode_varint(content.len() as u64, &mut data);
    [&data, content].concat()
}

fn record(message: &[u8]) -> Vec<u8> {
    [&[0], message].concat()
}

#[test]
fn fields_have_the_names_and_the_order_of_the_schema_and_show_defaults() {
    let schema = proto3(
        "message M { string last_name = 9; int64 id = 1; repeated bool flags = 2; optional int32 age = 3; M next = 4;
             E state = 5; map<int32, bytes> parts = 6; } enum E { NEW = 0; }",
    );
    let expected = r#"{"last_name":"","id":"150","flags":[],"state":"NEW","parts":{}}"#;
    assert_eq!(schema.decode(&[0, 0x08, 0x96, 0x01, 0x78, 0x01]).unwrap(), expected);
    assert_eq!(schema.encode(expected, None).unwrap(), [0, 0x08, 0x96, 0x01]);
    let json = r#"{"lastName": "é", "id": 1e3, "age": 0, "next": null, "state": 7, "parts": {"10": "_w", "9": ""}}"#;
    let expected = r#"{"last_name":"é","id":"1000","flags":[],"age":0,"state":7,"parts":{"9":"","10":"/w=="}}"#;
    assert_eq!(schema.decode(&schema.encode(json, None).unwrap()).unwrap(), expected);
}

#[test]
fn indexes_select_the_message() {
    let schema = proto3("package p; message A {} message B { map<int32, int32> m = 1; message C { int32 c = 1; } }");
    assert_eq!(schema.encode("{}", Some("p.B")).unwrap(), [2, 2]);
    assert_eq!(schema.encode(r#"{"c":1}"#, Some("B.C")).unwrap(), [4, 2, 2, 8, 1]);
    assert_eq!(schema.decode(&[2, 0]).unwrap(), "{}");
    assert_eq!(schema.decode(&[4, 2, 2, 8, 1]).unwrap(), r#"{"c":1}"#);
    assert_eq!(schema.decode(&[4, 2, 0, 8, 1]).unwrap(), r#"{"c":1}"#, "an index that does not count the map");
    assert_fails(schema.encode("{}", Some("C")), "p.A, p.B, p.B.C");
    assert_fails(schema.decode(&[2, 4]), "no message with the indexes [2]");
    for data in [&[1][..], &[2], &[2, 1], &[0xfe, 0xff, 0xff, 0xff, 0x0f]] {
        assert_fails(schema.decode(data), "message indexes");
    }
}

#[test]
fn a_record_without_indexes_is_the_first_message_if_it_has_only_its_fields() {
    let schema = proto3("message A { string name = 1; int32 age = 2; } message B { int32 b = 3; }");
    assert_eq!(schema.decode(b"\x0a\x03Ada\x10\x24").unwrap(), r#"{"name":"Ada","age":36}"#);
    assert_eq!(schema.decode(&[]).unwrap(), r#"{"name":"","age":0}"#);
    assert_fails(schema.decode(&[0x18, 1]), "message indexes");
    assert_fails(schema.decode(&[2, 8, 0x10, 1]), "no message with the indexes [4]");
}

#[test]
fn special_types_have_their_json_forms() {
    let schema = special_types();
    let values = [
        r#"{"time":"2024-02-29T12:00:00.500Z","count":"0"}"#,
        r#"{"time":{"seconds":"9223372036854775807","nanos":0}}"#,
        r#"{"json":{"a":[1.5,null,"x",true,{}],"b":[]}}"#,
        r#"{"json":null}"#,
        r#"{"any":{"@type":"example.com/M","count":"3"}}"#,
        r#"{"any":{"@type":"example.com/google.protobuf.Timestamp","value":"1970-01-01T00:00:00Z"}}"#,
        r#"{"any":{"@type":"example.com/Unknown","@bytes":"CAE="},"count":"3"}"#,
        r#"{"any":{"@type":"example.com/M","@bytes":"/w=="}}"#,
    ];
    for json in values {
        assert_eq!(schema.decode(&schema.encode(json, None).unwrap()).unwrap(), json);
    }
}

#[test]
fn groups_extensions_and_extreme_numbers_convert_in_both_directions() {
    let schema = parse(
        "message M { repeated group G = 1 { required uint64 u = 1; } repeated double d = 2; extensions 9; }
         extend M { optional float f = 9; }",
    );
    let json = r#"{"g":[{"u":"18446744073709551615"}],"d":["NaN","-Infinity",5e-324,-0.0],"[f]":0.1}"#;
    assert_eq!(schema.decode(&schema.encode(json, None).unwrap()).unwrap(), json);
    assert_fails(schema.decode(&[0, 0x0b, 0x0c]), "required field G.u");
}

#[test]
fn an_error_in_json_names_the_field() {
    let schema = parse(
        "message Order { repeated Line lines = 1; oneof o { int32 a = 2; float b = 3; } map<bool, E> m = 4; }
         message Line { required uint32 unit_price = 1; } enum E { X = 0; }",
    );
    let cases = [
        (r#"{"lines":[{"unit_price":1},{"unit_price":-1}]}"#, "Order.lines[1].unit_price: found -1, expected"),
        (r#"{"lines":[{}]}"#, "Order.lines[0].unit_price: the required field is missing"),
        (r#"{"lines":[{"unit_price":1,"unitPrice":1}]}"#, "other name"),
        (r#"{"lines":{}}"#, "Order.lines: found {}, expected an array"),
        (r#"{"line":[]}"#, "Order.line: Order has no such field"),
        (r#"{"a":1,"b":2}"#, "Order.b: another field of the oneof o"),
        (r#"{"a":1.5}"#, "Order.a: found 1.5"),
        (r#"{"b":1e39}"#, "Order.b: found 1e39"),
        (r#"{"m":{"yes":"X"}}"#, "Order.m[yes]: found yes"),
        (r#"{"m":{"true":1}}"#, "Order.m[true]: found 1"),
        ("{} {}", "invalid JSON"),
    ];
    cases.iter().for_each(|(json, reason)| assert_fails(schema.encode(json, None), reason));
}

#[test]
fn deep_values_are_refused() {
    let schema = proto3("message M { M m = 1; }");
    let json = |depth: usize| format!("{}{{}}{}", r#"{"m":"#.repeat(depth - 1), "}".repeat(depth - 1));
    let deepest = schema.encode(&json(100), None).unwrap();
    assert_eq!(schema.decode(&deepest).unwrap(), json(100));
    assert_fails(schema.encode(&json(101), None), "deeper than 100");
    assert_fails(schema.encode(&json(5000), None), "deeper than 100");
    assert_fails(schema.decode(&record(&delimited(1, &deepest[1..]))), "deeper than 100");
    assert_fails(schema.decode(&record(&[0x13; 100_000])), "recursion limit");
}

#[test]
fn nesting_through_any_counts() {
    let wrap = |inner: Vec<u8>, _| delimited(1, &[delimited(1, b"/M"), delimited(2, &inner)].concat());
    assert_fails(special_types().decode(&record(&(0..2000).fold(Vec::new(), wrap))), "deeper than 100");
}

#[test]
fn a_small_value_cannot_produce_unbounded_json() {
    let schema = proto3(&format!("message M {{ repeated M m = 1; int32 {} = 2; }}", "a".repeat(10_000)));
    assert_fails(schema.decode(&record(&[0x0a, 0].repeat(1000))), "bytes as JSON");
    assert_fails(schema.decode(&[0, 0x0a, 0xff, 0xff, 0xff, 0xff, 0x0f]), "not a valid M");
}
