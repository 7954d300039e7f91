//! Instantiates the recursive reader and writer of `apache-avro` in a crate that every profile optimizes.
//!
//! A generic function has the optimization level of the crate that calls it. Without optimization, these two functions
//! need more stack for a deeply nested value than the 8 MiB that the memory budget counts for a schema worker.

use apache_avro::AvroResult;
use apache_avro::reader::datum::GenericDatumReader;
use apache_avro::types::Value;
use apache_avro::writer::datum::GenericDatumWriter;

/// Reads one value in Avro's binary form, and advances `data` past it.
///
/// # Errors
/// If the data does not match the reader's schema, or exceeds the library's limits on depth and memory.
#[inline(never)]
pub fn read_value(reader: &GenericDatumReader<'_>, data: &mut &[u8]) -> AvroResult<Value> {
    reader.read_value(data)
}

/// Returns `value` in Avro's binary form.
///
/// # Errors
/// If the value does not match the writer's schema.
#[inline(never)]
pub fn write_value(writer: &GenericDatumWriter<'_>, value: &Value) -> AvroResult<Vec<u8>> {
    let mut data = Vec::new();
    writer.write_value_ref(&mut data, value)?;
    Ok(data)
}
