//! Decoding and encoding.

use proptest::prelude::{any, prop, proptest};

use super::{assert_fails, chain, exponential, field, json, record, schema};
use crate::avro::with_large_stack;
use crate::{MAX_DEPTH, Schema};

fn long(number: i64) -> Vec<u8> {
    schema("'long'").encode(&number.to_string(), None).expect("a long")
}

fn logical(base: &str, name: &str) -> String {
    format!("{{'type':'{base}','logicalType':'{name}'}}")
}

fn encode(text: &str, value: &str) -> Result<Vec<u8>, crate::Error> {
    schema(text).encode(&json(value), None)
}

#[track_caller]
fn assert_converts(text: &str, value: &str, data: &[u8]) {
    assert_eq!(schema(text).decode(data), Ok(json(value)));
    assert_eq!(encode(text, value).as_deref(), Ok(data));
}

const DECIMAL: &str = "{'type':'bytes','logicalType':'decimal','precision':5,'scale':2}";
const MAP: &str = "{'type':'map','values':'int'}";

#[test]
fn plain_types() {
    assert_converts("'null'", "null", &[]);
    assert_converts("'boolean'", "true", &[1]);
    assert_converts("'int'", "-65", &[0x81, 1]);
    assert_converts("'long'", "9223372036854775807", &[0xfe, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 1]);
    assert_converts("'float'", "0.1", &0.1_f32.to_le_bytes());
    assert_converts("'float'", "'-Infinity'", &f32::NEG_INFINITY.to_le_bytes());
    assert_converts("'double'", "1e300", &1e300_f64.to_le_bytes());
    assert_converts("'double'", "'NaN'", &f64::NAN.to_le_bytes());
    assert_converts("'string'", "'ä\\n'", &[6, 0xc3, 0xa4, b'\n']);
    assert_converts("'bytes'", "'/wA='", &[4, 0xff, 0]);
    assert_converts("{'type':'fixed','name':'F','size':2}", "'/wA='", &[0xff, 0]);
    assert_converts("{'type':'enum','name':'É','symbols':['A','Ö']}", "'Ö'", &[2]);
    assert_converts("{'type':'array','items':'int'}", "[1,2]", &[4, 2, 4, 0]);
    assert_converts(MAP, "{'z':1,'a':2}", &[4, 2, b'z', 2, 2, b'a', 4, 0]);
    assert_converts(&record("R", &[field("z", "'int'"), field("a", MAP)].join(",")), "{'z':1,'a':{}}", &[2, 0]);
    // A block with a negative count also has its size in bytes.
    assert_eq!(schema(MAP).decode(&[1, 6, 2, b'z', 2, 2, 2, b'a', 4, 0]), Ok(json("{'z':1,'a':2}")));
}

#[test]
fn logical_types() {
    assert_converts(DECIMAL, "'123.45'", &[4, 0x30, 0x39]);
    assert_converts(DECIMAL, "'-0.05'", &[2, 0xfb]);
    assert_converts(DECIMAL, "'0.00'", &[2, 0]);
    assert_converts("{'type':'fixed','name':'F','size':2,'logicalType':'decimal','precision':4}", "'-2'", &[255, 254]);
    assert_converts(&logical("bytes", "decimal"), "'AQ=='", &[2, 1]);
    let uuid = "{'type':'fixed','name':'F','size':16,'logicalType':'uuid'}";
    assert_converts(uuid, "'abababab-abab-abab-abab-abababababab'", &[0xab; 16]);
    assert_converts(&logical("string", "uuid"), "'x'", &[2, b'x']);
    for (base, name, value, number) in [
        ("int", "date", "'1969-12-31'", -1),
        ("int", "date", "2147483647", i64::from(i32::MAX)),
        ("int", "time-millis", "'01:00:00.001'", 3_600_001),
        ("int", "time-millis", "86400000", 86_400_000),
        ("long", "time-micros", "'00:00:00.000001'", 1),
        ("long", "timestamp-millis", "'2023-11-14T22:13:20Z'", 1_700_000_000_000),
        ("long", "timestamp-millis", "'+10000-01-01T00:00:00Z'", 253_402_300_800_000),
        ("long", "timestamp-micros", "'1969-12-31T23:59:59.999999Z'", -1),
        ("long", "timestamp-nanos", "'1677-09-21T00:12:43.145224192Z'", i64::MIN),
        ("long", "local-timestamp-millis", "'1970-01-01T00:00:00.001'", 1),
        ("long", "date", "1", 1),
    ] {
        assert_converts(&logical(base, name), value, &long(number));
    }
    assert_eq!(encode(&logical("long", "timestamp-millis"), "'1970-01-01T01:00:00+01:00'"), Ok(long(0)));
    assert_eq!(encode(DECIMAL, "1.234500e2"), encode(DECIMAL, "'123.45'"));
    for value in ["'1.234'", "'1000'", "1e2000000000", "'-'", "'1_0'"] {
        assert_fails(encode(DECIMAL, value), "expected a decimal with precision 5 and scale 2");
    }
    assert_fails(encode(&logical("int", "time-millis"), "'00:00:00.0001'"), "expected a time");
}

#[test]
fn a_union_takes_the_branch_that_keeps_the_value() {
    assert_converts("['null','string']", "'x'", &[2, 2, b'x']);
    assert_converts("['double','int']", "1", &[2, 2]);
    assert_converts("['int','long']", "4294967296", &[vec![2], long(1 << 32)].concat());
    assert_converts("['float','double']", "0.123456789012", &[&[2][..], &0.123456789012_f64.to_le_bytes()].concat());
    let times = format!("[{},{}]", logical("long", "timestamp-millis"), logical("int", "time-millis"));
    assert_converts(&times, "-1", &[2, 1]);
    assert_converts("['bytes','string']", "'abcd'", b"\x02\x08abcd");
    let wider = record("A", &format!("{},{{'name':'y','type':'int','default':0}}", field("x", "'int'")));
    assert_converts(&format!("[{wider},{}]", record("B", &field("x", "'int'"))), "{'x':1}", &[2, 2]);
    let collections = format!("['int',{{'type':'array','items':'int'}},{MAP}]");
    assert_converts(&collections, "{'a':1}", b"\x04\x02\x02a\x02\x00");
    assert_converts(&collections, "{'map':{'int':1}}", b"\x04\x02\x06int\x02\x00");
    assert_eq!(encode(&collections, "{'int':1}"), Ok(vec![0, 2]));
    assert_eq!(encode("['int','long']", "{'long':1}"), Ok(vec![2, 2]));
    assert_eq!(encode(&format!("[{},{}]", record("A", ""), record("n.B", "")), "{'n.B':{}}"), Ok(vec![2]));
}

#[test]
fn missing_fields_take_their_defaults() {
    let with =
        |schema: &str, default: &str| record("R", &format!("{{'name':'a','type':{schema},'default':{default}}}"));
    assert_eq!(encode(&with("['null','int']", "null"), "{}"), Ok(vec![0]));
    assert_eq!(encode(&with("['double','int']", "0"), "{}"), Ok(vec![0; 9]));
    assert_eq!(encode(&with(DECIMAL, "'\\u00ff'"), "{}"), Ok(vec![2, 0xff]));
    assert_fails(
        encode(&with("'int'", "null"), "{}"),
        "R.a: the field is missing, and its default fails: expected int",
    );
    assert_fails(encode(&with("'R'", "{}"), "{}"), "deeper than 100");
}

#[test]
fn errors_name_the_field() {
    let items = format!("['null',{{'type':'array','items':{}}}]", record("Item", &field("count", "'int'")));
    let order = record("shop.Order", &field("items", &items));
    for (value, error) in [
        ("{'items':[{'count':1},{'count':'x'}]}", "Order.items[1].count: expected int, found \"x\""),
        ("{'items':[{'count':2147483648}]}", "Order.items[0].count: expected int"),
        ("{'items':[{}]}", "Order.items[0].count: the field is missing"),
        ("{'items':5}", "Order.items: expected one of [null, array], found 5"),
        ("{'item':null}", "Order: the schema has no field \"item\""),
    ] {
        assert_fails(encode(&order, value), error);
    }
    assert_fails(encode("'float'", "1e39"), "expected float");
    assert_fails(encode("{'type':'fixed','name':'F','size':2}", "'AQ=='"), "expected 2 bytes");
}

#[test]
fn invalid_and_hostile_data_is_refused() {
    with_large_stack(|| {
        assert_fails(schema("'int'").decode(&[2, 0]), "continues for 1 bytes");
        assert_fails(schema("'string'").decode(&[4, b'a']), "ends before");
        assert_fails(schema("['null','int']").decode(&[]), "ends before");
        assert_fails(schema("['null','int']").decode(&[4]), "does not match");
        assert_fails(schema("'string'").decode(&[2, 0xff]), "does not match");
        assert_fails(schema("'bytes'").decode(&long(1 << 40)), "32 MiB");
        let nulls = schema("{'type':'array','items':'null'}");
        assert_fails(nulls.decode(&long(1 << 60)), "32 MiB");
        assert_fails(nulls.decode(&long(100_000).repeat(1_000)), "32 MiB");
        assert_fails(schema(&record("R", &field("a", "'R'"))).decode(&[]), "deeper than 100");
        assert_fails(schema(&chain(2_000, "'int'")).decode(&[0, 0]), "deeper than 100");
        assert_fails(schema(&exponential(60, "")).decode(&[]), "32 MiB");
        assert_fails(schema(DECIMAL).decode(&[long(1 << 20), vec![1; 1 << 20]].concat()), "more than 1000 digits");
        let long_names = format!("{{'type':'array','items':{}}}", record("R", &field(&"a".repeat(900), "'null'")));
        assert_fails(schema(&long_names).decode(&[long(10_000), vec![0]].concat()), "4 MiB as JSON");
    });
}

#[test]
fn hostile_json_is_refused() {
    with_large_stack(|| {
        assert_fails(encode(&exponential(60, ""), "{}"), "32 MiB");
        let huge = "{'type':'fixed','name':'F','size':2000000000,'logicalType':'decimal','precision':1}";
        assert_fails(encode(huge, "1"), "32 MiB");
        // Both branches fit at every level, until the innermost value fails.
        let twins = record("A", &field("x", &format!("['A',{}]", record("B", &field("x", "['A','B']")))));
        assert_fails(encode(&twins, &format!("{}1{}", "{'x':".repeat(60), "}".repeat(60))), "32 MiB");
    });
}

#[test]
fn values_nest_up_to_the_limit() {
    with_large_stack(|| {
        let nested = |start: &str, depth| format!("{}null{}", start.repeat(depth), "}".repeat(depth));
        let list = record("List", &field("a", "['null','List']"));
        assert_converts(&list, &nested("{'a':", MAX_DEPTH), &[vec![2; MAX_DEPTH - 1], vec![0]].concat());
        assert_fails(schema(&list).decode(&[vec![2; MAX_DEPTH], vec![0]].concat()), "deeper than 100");
        assert_fails(encode(&list, &nested("{'a':", MAX_DEPTH + 1)), "deeper than 100");
        let maps = format!("{}'null'{}", "{'type':'map','values':".repeat(MAX_DEPTH), "}".repeat(MAX_DEPTH));
        assert_converts(
            &maps,
            &nested("{'a':", MAX_DEPTH),
            &[b"\x02\x02a".repeat(MAX_DEPTH), vec![0; MAX_DEPTH]].concat(),
        );
    });
}

proptest! {
    #[test]
    fn every_time_converts_in_both_directions(number in any::<i64>(), shift in 0..64) {
        for name in ["time-micros", "timestamp-millis", "timestamp-nanos", "local-timestamp-micros"] {
            let parsed = schema(&logical("long", name));
            let data = long(number >> shift);
            assert_eq!(parsed.encode(&parsed.decode(&data).unwrap(), None), Ok(data));
        }
    }

    #[test]
    fn every_decimal_converts_in_both_directions(data in prop::collection::vec(any::<u8>(), 20), scale in 0..50) {
        let fixed = "'type':'fixed','name':'F','size':20,'logicalType':'decimal','precision':50";
        let parsed = schema(&format!("{{{fixed},'scale':{scale}}}"));
        assert_eq!(parsed.encode(&parsed.decode(&data).unwrap(), None), Ok(data));
    }
}
