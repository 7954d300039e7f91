//! Parsing, imports, printing and identity.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use prost_reflect::prost::Message;
use prost_reflect::prost_types::FileDescriptorProto;

use super::{assert_fails, assert_round_trip, parse, proto3, try_parse};
use crate::protobuf::{ProtobufSchema, builtin};
use crate::{Error, Schema};

/// Every construct of proto2, as the printer writes it.
const PRINTED_PROTO2: &str = r#"syntax = "proto2";
package shop;

import "google/protobuf/descriptor.proto";
import public "google/type/date.proto";
import weak "google/type/money.proto";

option java_package = "a\"b\\c\n\001é";
option optimize_for = CODE_SIZE;

message Order {
  option deprecated = true;
  reserved 20 to 29;
  reserved 15;
  reserved "old";
  required int64 id = 9 [default = -5, json_name = "ID", (.shop.marks) = 1, (.shop.marks) = 0];

  message Before {
  }
  map<string, .shop.Order.Before> by_name = 3;
  oneof payment {
    bytes token = 5 [default = "\000\377x"];
    group Card = 2 {
      optional double limit = 1 [default = -inf];
      optional float rate = 2 [default = 1e30];
    }
  }

  extend .shop.Order {
    repeated group Note = 100 {
    }
  }
  map<int32, .shop.Order.State> states = 1;
  optional .shop.Order.State state = 6 [default = DONE];
  repeated sint32 deltas = 7 [packed = true];
  extensions 50;
  extensions 60 to 60 [(.shop.limits) = {}];
  extensions 100 to max [(.shop.limits) = { low: -1.5, inner: { names: [{ key: 1, value: "a" }] } }];

  message After {
  }

  enum State {
    option allow_alias = true;
    reserved 7 to max;
    OPEN = 3;
    CLOSED = -1 [deprecated = true];
    DONE = -1;
  }
}

message Limits {
  optional double low = 1;
  optional .shop.Limits inner = 2;
  map<int32, string> names = 3;
}

extend .google.protobuf.FieldOptions {
  repeated int32 marks = 5000;
}

extend .google.protobuf.ExtensionRangeOptions {
  optional .shop.Limits limits = 5000;
}

service Orders {
  rpc Get (.shop.Order) returns (stream .shop.Order);
  rpc Put (stream .shop.Order) returns (.shop.Limits) {
    option idempotency_level = IDEMPOTENT;
  }
}
"#;

fn descriptor(schema: &ProtobufSchema) -> FileDescriptorProto {
    let bytes = BASE64_STANDARD.decode(schema.serialized()).expect("base64");
    FileDescriptorProto::decode(bytes.as_slice()).expect("a descriptor")
}

/// Parses the descriptor of `schema` after `change` was applied to it.
fn parse_changed(schema: &ProtobufSchema, change: fn(&mut FileDescriptorProto)) -> Result<ProtobufSchema, Error> {
    let mut proto = descriptor(schema);
    change(&mut proto);
    try_parse(&BASE64_STANDARD.encode(proto.encode_to_vec()), &[])
}

/// Parses a schema that imports the last of `count` files. `file` gives the text of the file with a number.
fn parse_chain(count: usize, file: impl Fn(usize) -> String) -> Result<ProtobufSchema, Error> {
    let mut files = vec![("0".to_owned(), "message First {}".to_owned())];
    files.extend((1..count).map(|number| (number.to_string(), file(number))));
    let references: Vec<_> = files.iter().map(|(name, text)| (name.as_str(), text.as_str())).collect();
    try_parse(&format!("import '{}'; message M {{ optional First first = 1; }}", count - 1), &references)
}

#[test]
fn a_descriptor_prints_with_everything_that_has_meaning() {
    let schema = parse(PRINTED_PROTO2);
    assert_eq!(parse(&schema.serialized()).text(false), PRINTED_PROTO2);
    assert_round_trip(&schema);
}

#[test]
fn text_keeps_its_comments_but_they_do_not_count() {
    let text = "\u{feff}// An order. {{{\nmessage  Order { /* don't */ required int32 id = 1; }";
    assert_eq!(parse(text).text(false), text);
    let plain = parse("syntax = 'proto2'; message Order { required int32 id = 1 [json_name = 'id']; }");
    assert_eq!(parse(text).identity(false), plain.identity(false));
}

#[test]
fn every_difference_in_meaning_changes_the_identity() {
    let variants = [
        "message A { int32 a = 1; } message B {}",
        "message B {} message A { int32 a = 1; }",
        "message A { optional int32 a = 1; } message B {}",
        "message A { oneof o { int32 a = 1; } } message B {}",
        "message A { int32 a = 1 [json_name = 'b']; } message B {}",
        "message A { int32 a = 1 [(confluent.field_meta).doc = 'x']; } message B {}",
        "message A { int32 a = 1 [(confluent.field_meta).doc = 'y']; } message B {}",
        "message A { map<int32, int32> a = 1; message B {} }",
        "message A { message B {} map<int32, int32> a = 1; }",
        "message A { message B {} map<int32, int64> a = 1; }",
    ];
    let identities: std::collections::BTreeSet<_> = variants.iter().map(|it| proto3(it).identity(true)).collect();
    assert_eq!(identities.len(), variants.len());
    variants.iter().for_each(|it| assert_round_trip(&proto3(it)));
}

#[test]
fn the_layout_of_another_registry_does_not_change_the_identity() {
    let original = proto3("package p; message A { oneof o { int32 a = 1; } map<string, A> by_id = 2; }");
    let reformatted = proto3(
        "package p; message A { repeated .p.A.ByIdEntry by_id = 2; oneof o { int32 a = 1; }
         message ByIdEntry { option map_entry = true; string key = 1; .p.A value = 2; } }",
    );
    assert_eq!(original.identity(false), reformatted.identity(false));
}

#[test]
fn normalizing_sorts_imports_fields_and_enum_values() {
    let first = proto3(
        "import 'google/type/date.proto'; import 'google/type/color.proto';
         message A { int32 b = 2; int32 a = 1; } enum E { X = 0; Z = 2; Y = -1; }",
    );
    let second = proto3(
        "import 'google/type/color.proto'; import 'google/type/date.proto';
         message A { int32 a = 1; int32 b = 2; } enum E { X = 0; Y = -1; Z = 2; }",
    );
    assert_ne!(first.identity(false), second.identity(false));
    assert_eq!(first.identity(true), second.identity(true));
    assert_eq!(first.text(true), second.text(true));
    assert_round_trip(&first);
}

#[test]
fn a_generated_descriptor_equals_its_text() {
    let schema = proto3("package p; message A { optional string first_name = 1; map<string, A> others = 2; }");
    assert_eq!(descriptor(&schema).name(), "default");
    assert_eq!(descriptor(&schema).message_type[0].field[0].json_name(), "firstName");
    let generated = parse_changed(&schema, |file| {
        file.name = Some("shop/a.proto".to_owned());
        file.message_type[0].field.iter_mut().for_each(|it| it.json_name = None);
    });
    assert_eq!(generated.unwrap().identity(false), schema.identity(false));
}

#[test]
fn confluent_options_need_no_import_and_resolve_in_any_package() {
    let message = "package io.confluent.shop;
        message A { string a = 1 [(confluent.field_meta) = {tags: 'PII', params: [{key: 'k', value: 'v'}]}]; }";
    let schema = proto3(message);
    assert_eq!(schema.identity(false), proto3(&format!("import 'confluent/meta.proto'; {message}")).identity(false));
    let expected = r#"[(confluent.field_meta) = { params: [{ key: "k", value: "v" }], tags: ["PII"] }];"#;
    assert!(schema.text(true).contains(expected), "{}", schema.text(true));
    assert_round_trip(&schema);
}

#[test]
fn all_built_in_files_load_together() {
    let imports: String = builtin::FILES.iter().map(|(path, _)| format!("import '{path}.proto';")).collect();
    assert_round_trip(&proto3(&format!("{imports} message A {{ confluent.type.Decimal a = 1; }}")));
}

#[test]
fn a_reference_overrides_a_built_in_file_and_may_be_a_descriptor() {
    let text = "import 'google/type/date.proto'; message A { optional Own own = 1; }";
    assert_fails(try_parse(text, &[]), "<schema>:1:55: name 'Own' is not defined");
    try_parse(text, &[("google/type/date.proto", &parse("message Own {}").serialized())]).unwrap();
}

#[test]
fn imports_never_come_from_the_file_system() {
    for path in ["Cargo.toml", "src/lib.rs", "google/protobuf/missing.proto"] {
        assert_fails(try_parse(&format!("import '{path}'; message A {{ optional B b = 1; }}"), &[]), "add a reference");
    }
}

#[test]
fn cyclic_and_deep_imports_are_refused() {
    assert_fails(try_parse("import 'a';", &[("a", "import 'b';"), ("b", "import 'a';")]), "a -> b -> a");
    assert_fails(parse_chain(1000, |number| format!("import public '{}';", number - 1)), "deeper than 100");
}

#[test]
fn public_imports_are_transitive_and_take_polynomial_time() {
    parse_chain(100, |number| format!("import public '{}';", number - 1)).unwrap();
    parse_chain(60, |number| (0..number).map(|it| format!("import public '{it}';")).collect()).unwrap();
    assert_fails(parse_chain(2, |_| "import '0';".to_owned()), "First");
}

#[test]
fn invalid_text_is_refused_with_the_reason() {
    assert_fails(try_parse(" ", &[]), "empty");
    assert_fails(try_parse("invalid", &[]), "expected .proto text or a file descriptor");
    assert_fails(try_parse("message A {\n optional int32 = 1; }", &[]), "<schema>:2:17");
    assert_fails(try_parse("// New.\nedition = \"2023\"; message A {}", &[]), "editions are not supported");
    assert_fails(try_parse("enum E {}", &[]), "no values");
    assert_fails(try_parse("message A { option map_entry = true; }", &[]), "map entry A");
}

#[test]
fn deep_text_is_refused() {
    let prefix = "import 'google/protobuf/descriptor.proto'; message A { optional A a = 1; }
        extend google.protobuf.FileOptions { optional A a = 5000; }";
    let texts = [
        "message A {".repeat(50_000),
        format!("{prefix} option (a) = {{ {} {} }};", "a < # >\n".repeat(50_000), ">".repeat(50_000)),
        format!("{prefix} option (a){} = {{}};", ".a".repeat(50_000)),
    ];
    texts.iter().for_each(|text| assert_fails(try_parse(text, &[]), "deeper than 100"));
}

#[test]
fn hostile_descriptors_are_refused() {
    let schema = proto3("message A { map<string, int32> a = 1; } enum E { X = 0; }");
    let refused = |change, reason| assert_fails(parse_changed(&schema, change), reason);
    refused(|it| it.syntax = Some("editions".to_owned()), "editions are not supported");
    refused(|it| it.syntax = Some("proto4".to_owned()), "proto4");
    refused(|it| it.message_type[0].name = Some("B {} message A".to_owned()), "found the name");
    refused(|it| it.message_type[0].nested_type[0].field.clear(), "map entry");
    refused(|it| it.message_type[0].nested_type[0].field[0].r#type = Some(1), "map entry");
    refused(|it| it.message_type[0].field[0].oneof_index = Some(7), "oneof");
    refused(|it| it.message_type[0].field[0].label = Some(2), "no equivalent .proto text");
    refused(|it| it.enum_type[0].value.clear(), "no values");
    let nest = |file: &mut FileDescriptorProto| {
        for _ in 0..150 {
            let inner = file.message_type.clone();
            file.message_type[0].nested_type = inner;
        }
    };
    refused(nest, "invalid descriptor");
}

#[test]
fn a_corrupt_descriptor_is_refused_or_prints_as_valid_text() {
    let bytes = BASE64_STANDARD.decode(parse(&PRINTED_PROTO2.replace("import weak", "//")).serialized()).unwrap();
    let mut accepted = 0;
    for position in (0..bytes.len()).step_by(13) {
        let mut corrupt = bytes.clone();
        corrupt[position] ^= 1 << (position % 4);
        if let Ok(schema) = try_parse(&BASE64_STANDARD.encode(corrupt), &[]) {
            assert_eq!(parse(&schema.text(true)).identity(true), schema.identity(true));
            accepted += 1;
        }
    }
    assert!(accepted > 5, "only {accepted} descriptors were accepted");
}
