//! Reads and writes the binary form with `apache-avro`.
//!
//! The library gets a reduced schema that has the same binary form: numbers in place of names, and no defaults,
//! properties or logical types. A map becomes an array of entries, because the library keeps a map in a hash table,
//! which would give equal values different bytes. As a branch of a union, that array is the only field of a record,
//! since a union cannot have two arrays.

use std::collections::BTreeSet;
use std::error::Error as _;

use apache_avro::error::Details;
use apache_avro::reader::datum::GenericDatumReader;
use apache_avro::schema::{ResolvedSchema, Schema};
use apache_avro::types::Value;
use apache_avro::writer::datum::GenericDatumWriter;
use serde_json::Value as Reduced;

use super::graph::{Graph, Kind, NodeId};
use crate::{Error, MAX_DEPTH};

/// The most memory that the tree of one value may take. An item or a field takes 56 to 90 bytes.
pub(super) const MAX_VALUE_MEMORY: usize = 32 << 20;

/// The library counts up to four levels for one level of JSON: for a map, the union, the record, the array, the entry.
const MAX_LIBRARY_DEPTH: usize = 4 * (MAX_DEPTH + 1);

#[derive(Debug)]
pub(super) struct Codec {
    /// A record with a field for each definition of a named type. Its last field has the root's type.
    definitions: Schema,
}

impl Codec {
    pub(super) fn new(graph: &Graph) -> Result<Self, Error> {
        // Both limits are global, and only the first call sets them.
        apache_avro::util::max_allocation_bytes(MAX_VALUE_MEMORY);
        apache_avro::util::max_decode_recursion_depth(MAX_LIBRARY_DEPTH);
        let mut reducer = Reducer { graph, defined: BTreeSet::new() };
        let named: BTreeSet<_> = graph.names.values().copied().collect();
        let types = named.into_iter().chain([graph.root]).map(|id| reducer.node(id)).collect();
        Ok(Self { definitions: Schema::parse(reduced_record("Definitions".to_owned(), types)).map_err(explain)? })
    }

    fn root(&self) -> Result<(&Schema, ResolvedSchema<'_>), Error> {
        let Schema::Record(record) = &self.definitions else { unreachable!("`new` builds a record") };
        let root = &record.fields.last().expect("`new` adds the root").schema;
        Ok((root, ResolvedSchema::new(&self.definitions).map_err(explain)?))
    }

    pub(super) fn read(&self, mut data: &[u8]) -> Result<Value, Error> {
        let (root, names) = self.root()?;
        let reader = GenericDatumReader::builder(root).resolved_writer_schemata(names).build().map_err(explain)?;
        let value = corelog_avro::read_value(&reader, &mut data).map_err(explain)?;
        match data.len() {
            0 => Ok(value),
            left => Err(Error(format!("the data continues for {left} bytes after the end of the value"))),
        }
    }

    /// `value` must be a value of the reduced schema.
    pub(super) fn write(&self, value: &Value) -> Result<Vec<u8>, Error> {
        let (root, names) = self.root()?;
        let writer = GenericDatumWriter::builder(root).resolved_schemata(names).validate(false).build();
        writer.and_then(|writer| corelog_avro::write_value(&writer, value)).map_err(explain)
    }
}

/// Returns a record of the reduced schema.
pub(super) fn record(fields: impl IntoIterator<Item = Value>) -> Value {
    Value::Record(fields.into_iter().enumerate().map(|(position, value)| (member_name(position), value)).collect())
}

pub(super) fn too_deep() -> String {
    format!("the value is nested deeper than {MAX_DEPTH} levels")
}

pub(super) fn too_large() -> String {
    format!("the value needs more than {} MiB of memory", MAX_VALUE_MEMORY >> 20)
}

fn explain(error: apache_avro::Error) -> Error {
    let details = error.details();
    Error(match details {
        Details::DecodeRecursionLimit { .. } => too_deep(),
        Details::MemoryAllocation { .. } | Details::IntegerOverflow => {
            format!("the data has an invalid length, or {}", too_large())
        }
        _ if details.source().is_some_and(|source| source.is::<std::io::Error>()) => {
            "the data ends before the value is complete".to_owned()
        }
        _ => format!("the data does not match the schema: {details}"),
    })
}

/// The name of a field or a symbol in the reduced schema.
fn member_name(position: usize) -> String {
    format!("m{position}")
}

fn object<const N: usize>(members: [(&str, Reduced); N]) -> Reduced {
    members.into_iter().collect()
}

fn reduced_record(name: String, types: Vec<Reduced>) -> Reduced {
    let field = |(position, schema)| object([("name", member_name(position).into()), ("type", schema)]);
    let fields = types.into_iter().enumerate().map(field).collect();
    object([("type", "record".into()), ("name", name.into()), ("fields", fields)])
}

struct Reducer<'a> {
    graph: &'a Graph,
    defined: BTreeSet<NodeId>,
}

impl Reducer<'_> {
    fn node(&mut self, id: NodeId) -> Reduced {
        let graph = self.graph;
        let name = format!("T{id}");
        if graph[id].named.is_some() && !self.defined.insert(id) {
            return name.into();
        }
        match &graph[id].kind {
            Kind::Array(items) => object([("type", "array".into()), ("items", self.node(*items))]),
            Kind::Map(values) => {
                let entry = reduced_record(name, vec!["string".into(), self.node(*values)]);
                object([("type", "array".into()), ("items", entry)])
            }
            Kind::Union(branches) => {
                let reduce = |branch: &NodeId| match graph[*branch].kind {
                    Kind::Map(_) => reduced_record(format!("Branch{branch}"), vec![self.node(*branch)]),
                    _ => self.node(*branch),
                };
                branches.iter().map(reduce).collect()
            }
            Kind::Record(record) => {
                reduced_record(name, record.fields.iter().map(|field| self.node(field.node)).collect())
            }
            Kind::Enum(enumeration) => {
                let symbols = (0..enumeration.symbols.len()).map(member_name).collect();
                object([("type", "enum".into()), ("name", name.into()), ("symbols", symbols)])
            }
            Kind::Fixed(size) => object([("type", "fixed".into()), ("name", name.into()), ("size", (*size).into())]),
            primitive => primitive.keyword().into(),
        }
    }
}
