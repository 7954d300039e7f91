//! Parsing, printing and identity.

use super::{assert_fails, chain, exponential, field, json, parse_with, record, schema};
use crate::{MAX_DEPTH, Schema};

const ADDRESS: &str = "{'type':'record','name':'Address','namespace':'geo','fields':[{'name':'country','type':\
    {'type':'enum','name':'Country','symbols':['DE','FR']}}]}";

#[test]
fn text_in_the_form_of_java_is_unchanged() {
    for text in [
        "'string'",
        "[]",
        "['null',{'type':'string','avro.java.string':'String'}]",
        "{'type':'long','logicalType':'unknown','z':1,'a':{'y':1.50,'b':[12345678901234567890123,1e400]}}",
        "{'type':'bytes','logicalType':'decimal','precision':'many'}",
        "{'type':'int','logicalType':5}",
        "{'type':'error','name':'Größe','doc':'a // b \\' /*','fields':[],'aliases':['b','x.a']}",
        "{'type':'record','name':'Envelope','namespace':'db-1.shop','fields':[{'name':'before','type':['null',\
         {'type':'record','name':'Value','fields':[{'name':'at','type':{'type':'long','connect.version':1,\
         'connect.default':0},'doc':'d','default':0,'order':'ignore','aliases':['t'],'confluent:tags':['PII']}],\
         'connect.name':'v'}],'default':null},{'name':'after','type':['null','Value'],'default':null}]}",
        "{'type':'record','name':'A','namespace':'n','fields':[{'name':'a','type':{'type':'fixed','name':'A',\
         'namespace':'','size':0}},{'name':'b','type':'.A'},{'name':'c','type':['null','A']}]}",
        "{'type':'record','name':'int','namespace':'n','fields':[{'name':'a','type':['int','n.int']}]}",
        &record("InvalidDefaults", "{'name':'a','type':'int','default':null},{'name':'b','type':['null'],'default':1}"),
    ] {
        assert_eq!(schema(text).text(false), json(text));
        assert_eq!(schema(&schema(text).text(true)).identity(true), schema(text).identity(true));
    }
}

#[test]
fn other_spellings_have_the_same_text() {
    let user = "/* licence */ {'fields': [ // first\n {'type': {'type': 'int'}, 'order': 'ASCENDING', 'name': 'a', \
        'aliases': []}, {'name': 'b', 'type': {'type': 'fixed', 'namespace': 'n', 'name': 'F', 'size': 1, \
        'aliases': ['n.G']}}, {'name': 'c', 'type': {'type': 'n.F'}}], 'doc': null, 'name': 'x', 'name': 'n.R', \
        'type': 'record'}";
    let printed = "{'type':'record','name':'R','namespace':'n','fields':[{'name':'a','type':'int'},{'name':'b','type':\
        {'type':'fixed','name':'F','size':1,'aliases':['G']}},{'name':'c','type':'F'}]}";
    assert_eq!(schema(user).text(false), json(printed));
    assert_eq!(schema(user).identity(false), schema(printed).identity(false));
}

#[test]
fn identity_counts_content_but_not_spelling() {
    let identity = |attributes: &str, normalize| {
        schema(&record("R", &format!("{{'name':'a','type':'double',{attributes}}}"))).identity(normalize)
    };
    for (a, b) in [
        ("'default':1.50", "'default':1.5"),
        ("'default':1e3", "'default':1000.0"),
        ("'default':'0.1'", "'default':0.1"),
        ("'x':1,'y':{'a':1,'b':2}", "'y':{'b':2,'a':1},'x':1"),
        ("'doc':'\\u00e4'", "'doc':'ä'"),
    ] {
        assert_eq!(identity(a, false), identity(b, false), "{a}");
    }
    for (a, b) in [
        ("'default':1.5", "'default':1.6"),
        ("'x':9007199254740993", "'x':9007199254740992"),
        ("'x':[1,2]", "'x':[2,1]"),
        ("'x':1", "'x':'1'"),
        ("'doc':'a'", "'doc':'b'"),
        ("'aliases':['b']", "'aliases':['c']"),
        ("'order':'ignore'", "'order':'ascending'"),
    ] {
        assert_ne!(identity(a, true), identity(b, true), "{a}");
    }
    assert_ne!(identity("'aliases':['b','c']", false), identity("'aliases':['c','b']", false));
    assert_eq!(identity("'aliases':['b','c']", true), identity("'aliases':['c','b']", true));
    assert_eq!(schema("{'z':1.0,'type':'int','a':2}").text(true), json("{'type':'int','a':2,'z':1.0}"));
}

#[test]
fn invalid_schemas_are_explained() {
    for (text, error) in [
        ("", "invalid JSON"),
        ("'int' x", "invalid JSON"),
        ("'int' /*/", "comment has no end"),
        ("5", "found 5"),
        ("'record'", "the type record is unknown"),
        ("{'type':{'type':'int'}}", "must be a string"),
        ("{'type':'array'}", "\"items\" is missing"),
        ("['int',{'type':'int','logicalType':'date'}]", "contains int twice"),
        ("[['int']]", "another union"),
        ("{'type':'fixed','name':'F','size':-1}", "found -1"),
        ("{'type':'enum','name':'E','symbols':['A','A']}", "occurs twice"),
        ("{'type':'enum','name':'E','symbols':['A'],'default':'B'}", "not one of the symbols"),
        ("{'type':'record','name':'R'}", "\"fields\" is missing"),
        (&record("int", ""), "primitive"),
        (&record("1a", ""), "no digit first"),
        (&record(&format!("{}.R", "n".repeat(1_000)), ""), "the limit is 1000"),
        (&record("R", &field("a-b", "'int'")), "field R.a-b: the name"),
        (&record("n.R", &field("a", "'Other'")), "field R.a: the type n.Other is unknown"),
        (&record("R", &[field("a", "'int'"), field("a", "'long'")].join(",")), "two fields named a"),
        (&record("R", &field("a", &record("R", ""))), "inside itself"),
    ] {
        assert_fails(parse_with(text, &[]), error);
    }
}

#[test]
fn referenced_types_stay_references() {
    let customer = record("shop.Customer", &field("home", "'geo.Address'"));
    let union = "['shop.Customer','geo.Address','geo.Country']";
    let parsed = parse_with(union, &[ADDRESS, &customer]).unwrap();
    assert_eq!(parsed.text(false), json(union));
    assert_eq!(parsed.decode(&[0, 2]).unwrap(), json("{'home':{'country':'FR'}}"));
    assert_fails(parse_with(union, &[ADDRESS]), "shop.Customer is unknown");
    assert_fails(parse_with(union, &[&customer, ADDRESS]), "in the reference other: field Customer.home");
}

#[test]
fn a_type_may_be_defined_again_only_with_the_same_content() {
    let by_name = parse_with(&record("R", &field("c", "'geo.Country'")), &[ADDRESS, ADDRESS]).unwrap();
    let inline = record("R", &field("c", "{'type':'enum','name':'geo.Country','symbols':['DE','FR']}"));
    assert_eq!(parse_with(&inline, &[ADDRESS]).unwrap().identity(false), by_name.identity(false));
    assert_fails(parse_with(&inline.replace("FR", "IT"), &[ADDRESS]), "two different definitions");
    let list = record("List", &field("next", "['null','List']"));
    assert!(parse_with("'List'", &[&list, &list]).is_ok());
    assert_fails(parse_with("'List'", &[&list, &list.replace("null", "int")]), "two different definitions");
}

#[test]
fn nesting_is_limited() {
    let records = |n| (0..n).fold("'int'".to_owned(), |inner, n| record(&format!("R{n}"), &field("a", &inner)));
    assert_eq!(schema(&records(MAX_DEPTH)).text(false), json(&records(MAX_DEPTH)));
    assert_fails(parse_with(&records(MAX_DEPTH + 1), &[]), "deeper than 100");
    assert_fails(parse_with(&"[".repeat(1_000_000), &[]), "deeper than 400");
    assert_eq!(schema(&exponential(90, "")).text(false), json(&exponential(90, "")));
}

#[test]
fn the_inlined_form_has_the_identity_of_the_form_with_references() {
    let customer = |home: &str| record("Customer", &[field("home", home), field("born", "'geo.Country'")].join(","));
    let referring = parse_with(&customer("'geo.Address'"), &[ADDRESS]).unwrap();
    assert_eq!(referring.resolved().unwrap(), json(&customer(ADDRESS)));
    assert_eq!(referring.identity(false), schema(&customer(ADDRESS)).identity(false));
    assert_ne!(referring.identity(false), schema(&customer(&ADDRESS.replace("FR", "IT"))).identity(false));
    let deep = parse_with("'R5000'", &[&chain(5000, "'int'")]).unwrap();
    assert!(deep.identity(false).len() < 10_000);
    assert_fails(deep.resolved(), "deeper than 100");
}

#[test]
fn a_type_may_be_used_before_its_definition() {
    let root = |a: &str, b: &str| schema(&record("n.R", &[field("a", a), field("b", b)].join(",")));
    let outer = |inner: &str| record("o.Outer", &field("inner", inner));
    let inner = |name: &str, outer: &str| record(name, &field("outer", &format!("['null',{outer}]")));
    let late = root("'o.Inner'", &outer(&inner("Inner", "'Outer'")));
    assert_eq!(late.text(false), root(&inner("o.Inner", &outer("'Inner'")), "'o.Outer'").text(false));
    assert_eq!(late.decode(&[0, 0]).unwrap(), json("{'a':{'outer':null},'b':{'inner':{'outer':null}}}"));
    let links = (0..1000).map(|n| record(&format!("R{n}"), &field("next", &format!("'R{}'", (n + 1) % 1000))));
    assert_fails(parse_with(&format!("[{}]", Vec::from_iter(links).join(",")), &[]), "deeper than 100");
}

#[test]
fn invalid_defaults_and_names_are_flaws() {
    let flaws = |text: &str| String::from_iter(schema(text).flaws());
    for (kind, valid, invalid) in [
        ("'string'", "''", "null"),
        ("'int'", "-1", "2147483648"),
        ("'long'", "2147483648", "1.0"),
        ("'double'", "'NaN'", "'x'"),
        ("'boolean'", "true", "'true'"),
        ("['int','null']", "null", "'null'"),
        ("{'type':'array','items':'int'}", "[1]", "[null]"),
        ("{'type':'map','values':'int'}", "{}", "[]"),
        (ADDRESS, "{'country':'DE'}", "{}"),
    ] {
        let with = |default: &str| flaws(&record("R", &format!("{{'name':'b','type':{kind},'default':{default}}}")));
        assert_eq!(with(valid), "");
        assert!(with(invalid).starts_with("field R.b: the default is"), "{kind}");
    }
    assert!(flaws(&record("my-db.public.R", "")).contains("namespace \"my-db.public\""));
    assert!(flaws(&record("R", &field("größe", "'int'"))).contains("name \"größe\""));
    assert!(flaws("{'type':'fixed','name':'F','size':1,'aliases':['shop.a-b']}").contains("name \"a-b\""));
    assert_eq!(flaws(&exponential(90, "")), "");
}
