//! Examples for parsing, printing, comparing and converting.

use serde_json::{Value, json};

use super::JsonSchema;
use crate::{Error, MAX_DECODED_BYTES, MAX_DEPTH, MAX_INCOMPATIBILITIES, Referenced, Schema, Source};

const DRAFT_2020: &str = "https://json-schema.org/draft/2020-12/schema";

fn try_parse(text: &str, references: &[(&str, &str)]) -> Result<JsonSchema, Error> {
    let references = references.iter().map(|&(name, text)| Referenced { name: name.into(), text: text.into() });
    JsonSchema::parse(&Source { text: text.to_owned(), references: references.collect() })
}

fn parse(text: &str) -> JsonSchema {
    try_parse(text, &[]).unwrap_or_else(|error| panic!("{text:.300}: {error}"))
}

fn parse_error(text: &str) -> String {
    try_parse(text, &[]).map(drop).expect_err(text).0
}

/// Each incompatibility as its rule and its path.
fn compare(writer: &Value, reader: &Value) -> Vec<String> {
    let found = parse(&reader.to_string()).incompatibilities(&parse(&writer.to_string()));
    found.iter().map(|it| format!("{} {}", it.rule, it.path)).collect()
}

/// Checks rows of a narrow schema, a wider schema, and the incompatibility of the narrow schema as the reader.
fn assert_widens(draft: &str, rows: &str) {
    for row in rows.split(';').filter(|row| !row.trim().is_empty()) {
        let mut values = serde_json::Deserializer::from_str(row).into_iter::<Value>();
        let [narrow, wide] = [(); 2].map(|()| {
            let mut schema = values.next().expect(row).expect(row);
            schema["$schema"] = draft.into();
            schema
        });
        assert_eq!(compare(&narrow, &wide), [""; 0], "{row}");
        assert_eq!(compare(&wide, &narrow).join(", "), row[values.byte_offset()..].trim(), "{row}");
    }
}

fn closed(properties: Value) -> Value {
    json!({"type": "object", "properties": properties, "additionalProperties": false})
}

#[test]
fn text_keeps_key_order_and_numbers() {
    let schema = parse(r#" { "title": "\u0041 \" b", "maximum": 1.50e30, "default": [ {"b": -0.0, "a": null} ] } "#);
    assert_eq!(schema.text(false), r#"{"title":"A \" b","maximum":1.50e30,"default":[{"b":-0.0,"a":null}]}"#);
    assert_eq!(schema.text(true), r#"{"default":[{"a":null,"b":-0.0}],"maximum":1.50e30,"title":"A \" b"}"#);
}

#[test]
fn identity_ignores_spelling_but_not_values() {
    let identity = |text: &str, normalize| parse(text).identity(normalize);
    let first = r#"{"title":"A","enum":[100,0.05,0,-1.5]}"#;
    assert_eq!(identity(first, false), identity(r#"{ "title":"\u0041", "enum":[1.0E+2,5e-2,-0.0,-15e-1] }"#, false));
    let reordered = r#"{"enum":[100,0.05,0,-1.5],"title":"A"}"#;
    assert_ne!(identity(first, false), identity(reordered, false));
    assert_eq!(identity(first, true), identity(reordered, true));
    assert_ne!(identity(first, true), identity(&first.replace('A', "B"), true));
    assert_ne!(identity(first, true), identity(&first.replace("0.05", "0.050000000000000000001"), true));
}

#[test]
fn an_invalid_schema_is_refused_with_its_place() {
    for (text, expected) in [
        (r#"{"type":"#, "not valid JSON"),
        ("[]", "an array at #; expected a schema"),
        (r#"{"properties":{"a":{"type":"text"}}}"#, r#""text" at #/properties/a/type"#),
        (r#"{"items":[{"minLength":-1}]}"#, "-1 at #/items/0/minLength"),
        (r#"{"multipleOf":0}"#, "a positive number"),
        (r#"{"required":true}"#, "expected an array"),
        (r#"{"pattern":"("}"#, "regular expression"),
        (r##"{"$ref":"#"}"##, "refers to itself"),
        (r##"{"items":{"anyOf":[{"not":{"$ref":"#/items"}}]}}"##, "#/items refers to itself"),
    ] {
        assert!(parse_error(text).contains(expected), "{}", parse_error(text));
    }
}

#[test]
fn the_schemas_of_common_generators_are_accepted() {
    let schema = parse(
        r##"{"$schema":"http://example.com/custom","$id":"my schema","connect.index":1,"confluent:tags":["PII"],
        "required":["a","a"],"examples":1,"definitions":{"a b/c":{"type":"string","format":"unknown"}},
        "properties":{"a":{"$id":"/properties/a","items":{"$ref":"#/definitions/a%20b~1c"}},
        "b":{"$id":"#/properties/b","format":"email","pattern":"^[\\w\\-\\.]+\\@?(?!x)\\p{L}*$"},
        "c":{"$ref":"#/$defs/a b~1c"}}}"##,
    );
    assert!(schema.encode(r#"{"a":["x"],"b":"no-email","c":""}"#, None).is_ok());
    assert!(schema.encode(r#"{"a":[1]}"#, None).is_err());
}

#[test]
fn a_hyphen_next_to_a_class_is_no_range() {
    let schema = parse(r#"{"patternProperties":{"^[_-\\d]$":{"pattern":"^[\\w-\\.]+@[a-c]-\\d$"}}}"#);
    assert!(schema.encode(r#"{"-":"a-b.c@b-1"}"#, None).is_ok());
    assert!(schema.encode(r#"{"-":"a,b@b-1"}"#, None).is_err());
}

#[test]
fn a_ref_is_never_loaded() {
    let file = format!("file://{}/Cargo.toml", env!("CARGO_MANIFEST_DIR"));
    for target in [&file, "http://127.0.0.1:1/a.json", "a.json", "#/definitions/missing", "#missing"] {
        let error = parse_error(&json!({"items": {"$ref": target}}).to_string());
        assert!(error.contains(&format!("{target:?} at #/items was not found")), "{error}");
    }
}

#[test]
fn references_resolve_by_name_and_by_id() {
    let common = r##"{"$id":"http://b.example/c","allOf":[{"$ref":"#n"}],"$defs":{"n":{"$id":"#n","type":"null"}}}"##;
    for (id, target, name) in [
        ("", "c.json", "c.json"),
        ("", "./c.json#/$defs/n", "c.json"),
        ("", "http://b.example/c#n", "c.json"),
        ("urn:example:a", "com.example.C", "com.example.C"),
        ("http://a.example/x/a.json", "c.json", "c.json"),
        ("http://a.example/x/a.json", "../y/c.json", "http://a.example/y/c.json"),
        ("http://a.example/x/a.json", "http://a.example/x/c.json", "c.json"),
    ] {
        let schema = try_parse(&json!({"$id": id, "items": {"$ref": target}}).to_string(), &[(name, common)]).unwrap();
        assert!(schema.encode("[null]", None).is_ok() && schema.encode("[1]", None).is_err(), "{target}");
    }
    let with = |text| try_parse(r#"{"$ref":"d/b"}"#, &[("d/c", text), ("d/b", r#"{"items":{"$ref":"c"}}"#)]);
    let found = with(r#"{"type":"null"}"#).unwrap().incompatibilities(&with(r#"{"type":"string"}"#).unwrap());
    assert_eq!(found[0].path, "[]");
    assert!(with(r#"{"type":1}"#).unwrap_err().0.contains(r#"#/type of the reference "d/c""#));
}

#[test]
fn a_dynamic_ref_uses_the_outermost_anchor() {
    let tree = r##"{"$dynamicAnchor":"node","items":{"$dynamicRef":"#node"}}"##;
    let text = json!({"$schema": DRAFT_2020, "$dynamicAnchor": "node", "$ref": "tree", "maxItems": 1}).to_string();
    let schema = try_parse(&text, &[("tree", tree)]).unwrap();
    assert!(schema.encode("[[1]]", None).is_ok());
    assert!(schema.encode("[[1,2]]", None).is_err());
}

#[test]
fn the_draft_selects_the_keywords() {
    let accepts = |draft: &str, mut schema: Value, value: &str| {
        schema["$schema"] = draft.into();
        parse(&schema.to_string()).encode(value, None).is_ok()
    };
    for schema in [json!({"prefixItems": [false]}), json!({"$ref": "#/$defs/a", "maxItems": 0, "$defs": {"a": {}}})] {
        assert!(accepts("unknown", schema.clone(), "[1]"));
        assert!(!accepts(DRAFT_2020, schema, "[1]"));
    }
    assert!(accepts("http://json-schema.org/draft-04/schema#", json!({"const": 1}), "2"));
}

#[test]
fn scalars_widen() {
    let rows = r#"
        {"type":"integer"} {"type":"number"} TYPE_NARROWED (root);
        {"type":"string"} {"type":["string","null"]} TYPE_NARROWED (root);
        {"enum":["a"]} {"enum":["b","a"]} ENUM_ARRAY_NARROWED (root);
        {"const":1.0} {"type":"integer","minimum":1} ENUM_ARRAY_NARROWED (root);
        {"const":{"a":[1]}} {"enum":[{"a":[1]},{"a":[2]}]} ENUM_ARRAY_NARROWED (root);
        {"type":"boolean"} {"enum":[true,false,null]} TYPE_NARROWED (root);
        {"enum":["ab"]} {"pattern":"^a","maxLength":2} ENUM_ARRAY_NARROWED (root);
        {"maximum":9223372036854775806} {"maximum":9223372036854775807} MAXIMUM_DECREASED (root);
        {"minimum":-1,"exclusiveMinimum":true} {"minimum":-1} EXCLUSIVE_MINIMUM_ADDED (root);
        {"type":"integer","exclusiveMinimum":0} {"type":"integer","minimum":1};
        {"multipleOf":0.3} {"multipleOf":0.1} MULTIPLE_OF_EXPANDED (root);
        {"minLength":2} {"minLength":1} MIN_LENGTH_INCREASED (root);
        {"pattern":"a","maxLength":1} {"pattern":"a"} MAX_LENGTH_ADDED (root);
        {"pattern":"a"} {} PATTERN_ADDED (root);
        {"format":"email"} {"format":"date"};"#;
    assert_widens("", rows);
}

#[test]
fn arrays_widen() {
    let rows = r#"
        {"items":{"type":"integer"}} {"items":{"type":"number"}} TYPE_NARROWED [];
        {"prefixItems":[{},{"type":"null"}]} {"prefixItems":[{}]} ITEM_ADDED_TO_OPEN_CONTENT_MODEL [1];
        {"prefixItems":[{}],"items":false} {"prefixItems":[{},{}],"items":false}
            ITEM_REMOVED_FROM_CLOSED_CONTENT_MODEL [1];
        {"prefixItems":[{}],"unevaluatedItems":false} {"maxItems":1};
        {"maxItems":1} {"uniqueItems":true} MAX_ITEMS_ADDED (root);
        {"uniqueItems":true} {} UNIQUE_ITEMS_ADDED (root);
        {"contains":{"const":1}} {"contains":{"type":"number"}} CONTAINS_CHANGED (root);
        {"contains":{"const":1},"maxContains":1} {"contains":{"const":1},"maxContains":2}
            MAX_CONTAINS_DECREASED (root);"#;
    assert_widens(DRAFT_2020, rows);
}

#[test]
fn objects_widen() {
    let rows = r#"
        {"properties":{"a":{"type":"null"}}} {} PROPERTY_ADDED_TO_OPEN_CONTENT_MODEL a;
        {"properties":{"a":{"title":"A"}}} {};
        {"additionalProperties":false} {"properties":{"a":{"type":"null"}},"additionalProperties":false}
            PROPERTY_REMOVED_FROM_CLOSED_CONTENT_MODEL a;
        {"additionalProperties":false} {} ADDITIONAL_PROPERTIES_REMOVED (root);
        {"additionalProperties":{"maximum":1}} {"additionalProperties":{"maximum":2}} MAXIMUM_DECREASED *;
        {"properties":{"a":{"required":["b"]}}} {"properties":{"a":{}}} REQUIRED_ATTRIBUTE_ADDED a.b;
        {"patternProperties":{"^a":{"type":"null"}},"additionalProperties":false}
            {"patternProperties":{"^a":{"type":"null"},"^b":{"type":"string"}},"additionalProperties":false}
            ADDITIONAL_PROPERTIES_REMOVED (root);
        {"required":["a","b"]} {"minProperties":2} REQUIRED_ATTRIBUTE_ADDED a, REQUIRED_ATTRIBUTE_ADDED b;
        {"dependentRequired":{"a":["b","c"]}} {"dependencies":{"a":["b"]}} DEPENDENCY_ARRAY_ADDED (root);
        {"dependentSchemas":{"a":{"maxProperties":1}}} {"dependentSchemas":{"a":{"maxProperties":2}}}
            DEPENDENCY_SCHEMA_ADDED (root);
        {"propertyNames":{"maxLength":1}} {"propertyNames":{"maxLength":2}} PROPERTY_NAMES_NARROWED (root);
        {"allOf":[{"properties":{"a":{}}}],"unevaluatedProperties":false}
            {"allOf":[{"properties":{"a":{},"b":{"type":"null"}}}],"unevaluatedProperties":false}
            UNEVALUATED_PROPERTIES_NARROWED (root);"#;
    assert_widens(DRAFT_2020, rows);
}

#[test]
fn combinations_widen() {
    let rows = r#"
        {"type":"string"} {"oneOf":[{"type":"null"},{"type":"string"}]} TYPE_NARROWED (root);
        {"type":["null","string"]} {"oneOf":[{"type":"null"},{"type":"string"}]};
        {"oneOf":[{"type":"null"},{"type":"integer"}]} {"oneOf":[{"type":"number"},{"type":"null"}]}
            SUM_TYPE_NARROWED (root);
        {"oneOf":[{"type":"integer"},{"type":"number"}]} {"type":"number"} COMBINED_TYPE_SUBSCHEMAS_CHANGED (root);
        {"oneOf":[{"pattern":"a"},{"pattern":"b"}]} {"oneOf":[{"pattern":"b"},{"pattern":"a"}]};
        {"allOf":[{"minimum":1},{"maximum":2}]} {"minimum":1} MAXIMUM_ADDED (root);
        {"not":{"type":"number"}} {"not":{"type":"integer"}} NOT_TYPE_EXTENDED (root);
        {"if":{"pattern":"a"},"then":{"maxLength":1}} {"if":{"pattern":"a"},"then":{"maxLength":2}}
            CONDITION_CHANGED (root);"#;
    assert_widens("", rows);
}

#[test]
fn an_open_object_is_refused_with_the_remedy() {
    let found = parse(r#"{"properties":{"email":{"type":"string"}}}"#).incompatibilities(&parse("{}"));
    assert!(found[0].message.contains(r#""email""#) && found[0].message.contains(r#""additionalProperties": false"#));
}

#[test]
fn a_nullable_field_evolves_and_a_refusal_names_its_field() {
    let order = |line: Value| {
        let nullable = |schema: Value| json!({"oneOf": [{"type": "null"}, schema]});
        closed(json!({"lines": nullable(json!({"type": "array", "items": nullable(closed(line))}))}))
    };
    let old = order(json!({"price": {"type": "integer"}}));
    let new = order(json!({"price": {"type": "number"}, "tax": {"type": "number"}}));
    assert_eq!(compare(&old, &new), [""; 0]);
    let expected = ["TYPE_NARROWED lines[].price", "PROPERTY_REMOVED_FROM_CLOSED_CONTENT_MODEL lines[].tax"];
    assert_eq!(compare(&new, &old), expected);
    let error = parse(&old.to_string()).encode(r#"{"lines":[null,{"price":"1"}]}"#, None).unwrap_err();
    assert!(error.0.contains("the field /lines/1/price"), "{error}");
}

#[test]
fn a_large_union_with_a_discriminator_evolves() {
    let events = |count: usize, kind: &str, required: &[&str]| {
        let event = |index: usize| {
            let mut properties: Value = (0..20).map(|it| (format!("f{index}_{it}"), json!({"type": kind}))).collect();
            properties["tag"] = json!({"const": index});
            json!({"type": "object", "properties": properties, "required": required})
        };
        json!({"oneOf": (0..count).map(event).collect::<Value>()})
    };
    assert_eq!(compare(&events(60, "integer", &["tag"]), &events(61, "number", &["tag"])), [""; 0]);
    assert_eq!(
        compare(&events(61, "integer", &["tag"]), &events(60, "number", &["tag"])),
        ["SUM_TYPE_NARROWED (root)"]
    );
    assert_eq!(compare(&events(60, "number", &["tag"]), &events(60, "integer", &["tag"]))[0], "TYPE_NARROWED f0_0");
    assert_eq!(compare(&events(1, "null", &[]), &events(2, "null", &[])), ["COMBINED_TYPE_SUBSCHEMAS_CHANGED (root)"]);
}

#[test]
#[ignore = "long"]
fn wide_schemas_are_compared_within_the_budget() {
    let wide = |kind: &str| {
        let names: Vec<_> = (0..1_000).map(|index| format!("f{index}")).collect();
        let field = |index: usize| json!({"oneOf": [{"type": "null"}, {"type": kind, "maximum": index}]});
        let mut schema = closed(names.iter().enumerate().map(|(index, name)| (name.clone(), field(index))).collect());
        schema["required"] = names.into();
        schema
    };
    assert_eq!(compare(&wide("integer"), &wide("number")), [""; 0]);
    assert_eq!(compare(&wide("number"), &wide("integer")).len(), MAX_INCOMPATIBILITIES);
    let codes = |count: usize| json!({"oneOf": (0..count).map(|code| json!({"const": code})).collect::<Value>()});
    assert_eq!(compare(&codes(500), &codes(501)), [""; 0]);
    let rules = |limit: usize| {
        let rule = |it: usize| json!({"if": {"required": [it.to_string()]}, "then": {"maxProperties": limit + it}});
        json!({"allOf": (0..40).map(rule).collect::<Value>()})
    };
    assert_eq!(compare(&rules(50), &rules(51)), [""; 0]);
}

#[test]
fn recursive_schemas_are_compared() {
    let tree = |kind: &str| closed(json!({"children": {"items": {"$ref": "#"}}, "value": {"type": kind}}));
    assert_eq!(compare(&tree("integer"), &tree("number")), [""; 0]);
    assert_eq!(compare(&tree("number"), &tree("integer")), ["TYPE_NARROWED children[].value", "TYPE_NARROWED value"]);
}

#[test]
fn a_failed_assumption_is_not_remembered() {
    // Comparing `a` proves `b` on the assumption that `a` is compatible. That is wrong, but the union tolerates it.
    let schema = |kind: &str, first: Value| {
        let a = json!({"properties": {"next": {"$ref": "#/$defs/b"}, "value": {"type": kind}}});
        let b = json!({"properties": {"next": {"$ref": "#/$defs/a"}}});
        let second = json!({"anyOf": [{"properties": {"y": {"$ref": "#/$defs/b"}}}, false]});
        json!({"$defs": {"a": a, "b": b}, "allOf": [first, second]})
    };
    let first = json!({"properties": {"x": {"$ref": "#/$defs/a"}}});
    let any = json!({"properties": {"x": {"title": "anything"}}});
    for tolerant in [json!({"anyOf": [any, first]}), json!({"anyOf": [first, any]})] {
        assert!(!compare(&schema("number", first.clone()), &schema("integer", tolerant)).is_empty());
    }
}

#[test]
fn patterns_that_may_overlap_are_not_taken_as_disjoint() {
    for (pattern, is_disjoint) in [("^ab", true), ("^ab?", false), ("^ab{0}", false), ("^b|c", false), ("c$", false)] {
        let writer = json!({"patternProperties": {pattern: {}}, "additionalProperties": false});
        let reader = json!({"patternProperties": {"^ac": false}});
        assert_eq!(compare(&writer, &reader).is_empty(), is_disjoint, "{pattern}");
    }
}

#[test]
fn a_branch_evaluates_a_property_only_if_it_matches() {
    let schema = |kind: &str| {
        let branches = json!([{"properties": {"a": {"type": kind}}}, {}]);
        json!({"$schema": DRAFT_2020, "anyOf": branches, "unevaluatedProperties": false})
    };
    assert!(!compare(&schema("number"), &schema("integer")).is_empty());
    assert!(!compare(&schema("number"), &json!({"additionalProperties": false})).is_empty());
    assert_eq!(compare(&schema("number"), &json!({"properties": {"b": false}})), [""; 0]);
}

/// A schema with `length` definitions. Each is `link` applied to a `$ref` to the next one.
fn chain(length: usize, link: fn(Value) -> Value, last: &str) -> Value {
    let definition = |index: usize| (index.to_string(), link(json!({"$ref": format!("#/$defs/{}", index + 1)})));
    let mut definitions: Value = (0..length).map(definition).collect();
    definitions[length.to_string()] = json!({"type": last});
    json!({"$ref": "#/$defs/0", "$defs": definitions})
}

#[test]
fn exponential_expansions_are_compared_once() {
    let links: [fn(Value) -> Value; 2] =
        [|next| json!({"properties": {"a": next, "b": next}}), |next| json!({"allOf": [next, next]})];
    for link in links {
        assert_eq!(compare(&chain(60, link, "integer"), &chain(60, link, "number")), [""; 0]);
        assert!(compare(&chain(60, link, "number"), &chain(60, link, "integer"))[0].starts_with("TYPE_NARROWED"));
    }
}

#[test]
fn a_hard_comparison_ends_as_incompatible() {
    // Thirteen pigeons do not fit into twelve holes, so the writer accepts no object. Proving that is exponential.
    let sits = |pigeon: usize, hole: usize| format!("{pigeon}-{hole}");
    let mut rules = vec![json!({"type": "object"})];
    for pigeon in 0..13 {
        rules.push(json!({"anyOf": (0..12).map(|hole| json!({"required": [sits(pigeon, hole)]})).collect::<Value>()}));
        for (other, hole) in (0..pigeon).flat_map(|other| (0..12).map(move |hole| (other, hole))) {
            rules.push(json!({"not": {"required": [sits(pigeon, hole), sits(other, hole)]}}));
        }
    }
    let pigeons = json!({"allOf": rules});
    assert_eq!(compare(&pigeons, &json!(false)), ["SCHEMA_TOO_COMPLEX (root)"]);
    assert_eq!(compare(&pigeons, &pigeons), [""; 0]);
}

#[test]
fn depth_is_limited() {
    let nested = |depth: usize| format!("{}true{}", r#"{"items":"#.repeat(depth), "}".repeat(depth));
    assert!(parse(&nested(MAX_DEPTH)).encode("[[]]", None).is_ok());
    assert!(parse_error(&nested(MAX_DEPTH + 1)).contains("nested deeper"));
    assert!(parse_error(&nested(100_000)).contains("nested deeper"));
    let deep = |last| chain(50, |next| json!({"oneOf": [{"type": "null"}, closed(json!({"a": next}))]}), last);
    assert_eq!(compare(&deep("integer"), &deep("number")), [""; 0]);
    assert_eq!(compare(&deep("number"), &deep("integer")).len(), 1);
    let long = |last| chain(5_000, |next| json!({"items": next}), last);
    assert_eq!(compare(&long("integer"), &long("integer")), [""; 0]);
    assert_eq!(compare(&long("number"), &long("integer")), ["SCHEMA_TOO_COMPLEX (root)"]);
}

#[test]
fn decode_checks_only_the_syntax_and_the_limits() {
    let schema = parse("false");
    let decoded = schema.decode(br#" {"b" : [1.10, 1e999 ], "a":"x \\" } "#).unwrap();
    assert_eq!(decoded, r#"{"b":[1.10,1e999],"a":"x \\"}"#);
    let deep = "[".repeat(MAX_DEPTH + 1) + &"]".repeat(MAX_DEPTH + 1);
    let long = format!("\"{}\"", "x".repeat(MAX_DECODED_BYTES));
    for data in [&b""[..], b"{} {}", b"[1,]", b"\"\xff\"", deep.as_bytes(), long.as_bytes()] {
        assert!(schema.decode(data).is_err());
    }
}

#[test]
fn encode_validates_what_it_returns() {
    let schema = parse(r#"{"properties":{"a":{"type":"number"}},"required":["a"]}"#);
    assert_eq!(schema.encode(r#"{ "b": 1.10, "a": "x", "a": 2 }"#, None).unwrap(), br#"{"b":1.10,"a":2}"#);
    assert!(schema.encode(r#"{"a":"x"}"#, None).unwrap_err().0.contains("the field /a"));
    assert!(schema.encode("{}", None).unwrap_err().0.contains(r#""a" is a required"#));
}
