//! Schema resolution.

use super::{chain, exponential, field, parse_with, record, schema};
use crate::{MAX_INCOMPATIBILITIES, Schema};

/// Returns the rule and the path of each incompatibility.
fn check(reader: &str, writer: &str) -> Vec<String> {
    let found = schema(reader).incompatibilities(&schema(writer));
    found.into_iter().map(|it| format!("{} {}", it.rule, it.path)).collect()
}

#[test]
fn only_the_promotions_of_the_specification_are_allowed() {
    let primitives = ["null", "boolean", "int", "long", "float", "double", "bytes", "string"];
    let mut allowed = Vec::new();
    for writer in primitives {
        let can_read = |reader: &&str| check(&format!("'{reader}'"), &format!("'{writer}'")).is_empty();
        allowed.push(primitives.into_iter().filter(can_read).collect::<Vec<_>>().join(" "));
    }
    let numbers = ["int long float double", "long float double", "float double", "double"];
    assert_eq!(allowed, [&["null", "boolean"][..], &numbers, &["bytes string"; 2]].concat());
    assert!(check("{'type':'long','logicalType':'time-micros'}", "{'type':'int','logicalType':'date'}").is_empty());
}

#[test]
fn fields_match_by_name_or_by_an_alias_of_the_reader() {
    let old = record("R", &field("a", "'int'"));
    let renamed = record("R", "{'name':'b','type':'long','aliases':['a','b']}");
    assert!(check(&renamed, &old).is_empty());
    assert!(check(&renamed, &renamed).is_empty());
    assert_eq!(check(&old, &renamed), ["READER_FIELD_MISSING_DEFAULT_VALUE R.a"]);
    assert!(check(&record("R", "{'name':'b','type':'int','default':0}"), &old).is_empty());
    let both = record("R", &[field("a", "'int'"), field("b", "'int'")].join(","));
    assert_eq!(check(&renamed, &both), ["AMBIGUOUS_FIELD_ALIAS R.b"]);
}

#[test]
fn types_match_by_simple_name_or_by_a_full_alias() {
    let aliased = |alias: &str| format!("{{'type':'record','name':'n.New','aliases':['{alias}'],'fields':[]}}");
    assert!(check(&record("a.R", ""), &record("b.R", "")).is_empty());
    assert!(check(&aliased("Old"), &record("n.Old", "")).is_empty());
    assert!(check(&format!("['null',{}]", aliased("m.Old")), &record("m.Old", "")).is_empty());
    assert_eq!(check(&aliased("Old"), &record("m.Old", "")), ["NAME_MISMATCH New"]);
    assert_eq!(check(&record("n.Old", ""), &aliased("Old")), ["NAME_MISMATCH Old"]);
}

#[test]
fn enums_and_fixed() {
    let enumeration = |rest: &str| format!("{{'type':'enum','name':'E','symbols':{rest}}}");
    assert!(check(&enumeration("['B','A']"), &enumeration("['A']")).is_empty());
    assert!(check(&enumeration("['A'],'default':'A'"), &enumeration("['A','B']")).is_empty());
    assert_eq!(check(&enumeration("['A']"), &enumeration("['A','B'],'default':'A'")), ["MISSING_ENUM_SYMBOLS E"]);
    let fixed = |size: u8| format!("{{'type':'fixed','name':'E','size':{size}}}");
    assert_eq!(check(&fixed(1), &fixed(2)), ["FIXED_SIZE_MISMATCH E"]);
    assert_eq!(check(&fixed(1), &enumeration("['A']")), ["TYPE_MISMATCH E"]);
}

#[test]
fn unions() {
    assert!(check("['null','long']", "'int'").is_empty());
    assert!(check("'double'", "['int','float']").is_empty());
    assert!(check("'int'", "[]").is_empty());
    assert_eq!(check("'int'", "['null','int']"), ["TYPE_MISMATCH value"]);
    assert_eq!(check("['null','int']", "['null','long']"), ["MISSING_UNION_BRANCH value"]);
    let two = format!("[{},{}]", record("a.R", &field("x", "'int'")), record("b.R", ""));
    assert!(check(&two, &record("R", "")).is_empty());
}

#[test]
fn a_refusal_names_the_field_inside_a_union() {
    let order = |fields: &str| {
        let customers = format!("{{'type':'array','items':['null',{}]}}", record("Customer", fields));
        record("shop.Order", &field("customers", &customers))
    };
    let reader = order(&field("email", "'string'"));
    assert_eq!(
        check(&reader, &order("")),
        ["MISSING_UNION_BRANCH Order.customers[]", "READER_FIELD_MISSING_DEFAULT_VALUE Order.customers[].email"]
    );
    assert!(schema(&reader).incompatibilities(&schema(&order("")))[1].message.contains("Order.customers[].email"));
}

#[test]
fn referenced_types_are_compared_by_content() {
    let with = |leaf: &str| parse_with("['Item']", &[&record("Item", &field("n", leaf))]).unwrap();
    assert!(with("'long'").incompatibilities(&with("'int'")).is_empty());
    assert_eq!(with("'int'").incompatibilities(&with("'long'"))[1].path, "value.n");
}

#[test]
fn recursive_types() {
    let list = |item: &str| record("List", &[field("next", "['null','List']"), field("item", item)].join(","));
    assert!(check(&list("'long'"), &list("'int'")).is_empty());
    assert_eq!(check(&list("'int'"), &list("'long'")), ["TYPE_MISMATCH List.item", "MISSING_UNION_BRANCH List.next"]);
}

/// The field `first` is readable through its second branch. `second` needs `a.Outer`, which is not readable.
#[test]
fn a_failed_recursive_type_also_fails_the_types_inside_it() {
    let root = |leaf: &str, other_branch: &str| {
        let inner = field("inner", &record("Inner", &field("outer", "['null','Outer']")));
        let outer = record("a.Outer", &[inner, field("leaf", leaf)].join(","));
        record("Root", &[field("first", &format!("[{outer}{other_branch}]")), field("second", "'a.Inner'")].join(","))
    };
    let reader = root("'int'", &format!(",{}", record("b.Outer", "")));
    assert_eq!(check(&reader, &root("'string'", ""))[1], "TYPE_MISMATCH Root.second.outer.leaf");
}

#[test]
#[ignore = "long"]
fn exponential_and_long_schemas_are_compared() {
    let wide = |leaf: &str| exponential(90, &field("x", leaf));
    assert!(check(&wide("'long'"), &wide("'int'")).is_empty());
    assert_eq!(check(&wide("'int'"), &wide("'long'")), [format!("TYPE_MISMATCH R90{}.x", ".a".repeat(90))]);
    assert!(check(&chain(10_000, "'long'"), &chain(10_000, "'int'")).is_empty());
    let writer = chain(10_000, "'long'").replace("unused", "other");
    assert_eq!(check(&chain(10_000, "'int'"), &writer), [format!("TYPE_MISMATCH Chain..{}.leaf", ".next".repeat(99))]);
}

#[test]
fn reports_and_work_are_limited() {
    let fields: Vec<_> = (0..50).map(|n| field(&format!("f{n}"), "'int'")).collect();
    assert_eq!(check(&record("R", &fields.join(",")), &record("R", "")).len(), MAX_INCOMPATIBILITIES);
    let namesakes: Vec<_> = (0..2_000).map(|n| record(&format!("n{n}.R"), "")).collect();
    let union = format!("[{}]", namesakes.join(","));
    assert_eq!(check(&union, &union), ["SCHEMA_TOO_COMPLEX value"]);
}
