//! Writes requests and reads responses from the protocol's schema files, so that every API and every field takes part
//! without code of its own.

use std::collections::BTreeMap;

use wire::protocol::ApiKey;

use super::schema::{Field, Item, Message, Struct, Type, parse};
use super::values::{Place, Values};

/// The schemas of the APIs, and of the structures that clients embed in byte fields.
pub(super) struct Schemas {
    apis: Vec<Item>,
    embedded: Vec<Item>,
}

impl Schemas {
    pub(super) fn load() -> Schemas {
        Schemas {
            apis: parse(include_str!("../../../../engine/wire/src/protocol/schema/api.schema"), "api.schema"),
            embedded: parse(include_str!("../../../../engine/wire/src/protocol/schema/data.schema"), "data.schema"),
        }
    }

    fn api(&self, api: ApiKey) -> &Item {
        self.apis.iter().find(|item| item.key == Some(api.code())).expect("every API has a schema")
    }

    /// Returns the structure that a consumer stores in the byte field `name`.
    fn embedded(&self, name: &str) -> Option<&Item> {
        let wanted = match name {
            "Metadata" => "ConsumerProtocolSubscription",
            "Assignment" => "ConsumerProtocolAssignment",
            _ => return None,
        };
        self.embedded.iter().find(|item| item.name == wanted)
    }

    /// Returns the arrays of a request, including those of embedded structures.
    pub(super) fn arrays(&self, api: ApiKey, version: i16) -> Vec<&Field> {
        fn fields_of(item: &Item) -> impl Iterator<Item = &Field> {
            item.messages[0].structs.iter().flat_map(|it| &it.fields)
        }
        let own = Vec::from_iter(fields_of(self.api(api)).filter(|field| field.versions.contains(version)));
        let embedded = own.iter().filter_map(|field| self.embedded(&field.name)).flat_map(fields_of);
        own.iter().copied().chain(embedded).filter(|field| matches!(field.ty, Type::Array(_))).collect()
    }

    /// Returns the frame of a request.
    pub(super) fn write_request(&self, api: ApiKey, version: i16, values: &mut Values<'_>) -> Vec<u8> {
        let item = self.api(api);
        let mut writer = Writer { schemas: self, item, version, values, out: vec![0; 4] };
        let client_id = writer.values.client_id();
        for part in [api.code(), version, 0, 0, client_id.len() as i16] {
            writer.out.extend(part.to_be_bytes());
        }
        writer.out.extend(client_id.as_bytes());
        writer.write_no_tags();
        writer.write_struct(&item.messages[0].structs[0], Place::default());
        let size = writer.out.len() as u32 - 4;
        writer.out[..4].copy_from_slice(&size.to_be_bytes());
        writer.out
    }

    /// Reads as much of a response as `frame` holds. The frame has no length prefix.
    pub(super) fn read_response(&self, api: ApiKey, version: i16, frame: &[u8]) -> Response {
        let item = self.api(api);
        let message = &item.messages[1];
        let header_bytes = 4 + api.response_header_version(version) as usize;
        let mut reader = Reader {
            message,
            version,
            is_flexible: item.is_flexible(version),
            rest: &frame[header_bytes..],
            response: Response::default(),
        };
        let _is_complete = reader.read_struct(&message.structs[0], true);
        reader.response
    }
}

struct Writer<'w, 'v> {
    schemas: &'w Schemas,
    item: &'w Item,
    version: i16,
    values: &'w mut Values<'v>,
    out: Vec<u8>,
}

impl Writer<'_, '_> {
    fn write_no_tags(&mut self) {
        if self.item.is_flexible(self.version) {
            self.out.push(0);
        }
    }

    /// Encodes a length, or null as -1. `width` is its size in bytes in a version that is not flexible.
    fn length(&self, length: isize, width: usize) -> Vec<u8> {
        if !self.item.is_flexible(self.version) {
            return (length as i64).to_be_bytes()[8 - width..].to_vec();
        }
        let mut rest = (length + 1) as usize;
        let mut bytes = Vec::new();
        while rest >= 0x80 {
            bytes.push(rest as u8 | 0x80);
            rest >>= 7;
        }
        bytes.push(rest as u8);
        bytes
    }

    fn write_sized(&mut self, bytes: &[u8], width: usize) {
        self.out.extend(self.length(bytes.len() as isize, width));
        self.out.extend(bytes);
    }

    fn write_struct(&mut self, of: &Struct, place: Place<'_>) {
        let version = self.version;
        for field in of.fields.iter().filter(|field| field.tag.is_none() && field.versions.contains(version)) {
            let place = Place { parent: &of.schema_name, ..place };
            let is_nullable = field.nullable.is_some_and(|versions| versions.contains(version));
            match (&field.ty, is_nullable && self.values.is_null(field)) {
                (Type::Struct(_), true) => self.out.push(0xff),
                (Type::String, true) => self.out.extend(self.length(-1, 2)),
                (_, true) => self.out.extend(self.length(-1, 4)),
                (ty, false) => {
                    self.out.extend((is_nullable && matches!(ty, Type::Struct(_))).then_some(1));
                    self.write_value(field, ty, place);
                }
            }
        }
        self.write_no_tags();
    }

    fn write_value(&mut self, field: &Field, ty: &Type, place: Place<'_>) {
        match ty {
            Type::Primitive(primitive) if primitive.rust == "f64" => self.out.extend(1e12_f64.to_be_bytes()),
            Type::Primitive(primitive) => {
                self.out.extend(&self.values.number(field, place).to_be_bytes()[8 - primitive.size..]);
            }
            Type::Uuid => self.out.extend(self.values.uuid(field, place).0),
            Type::String => {
                let text = self.values.string(field, place);
                self.write_sized(text.as_bytes(), 2);
            }
            Type::Bytes | Type::Records => {
                let bytes = self.embed(field, place).unwrap_or_else(|| self.values.bytes(field, place));
                self.write_sized(&bytes, 4);
            }
            Type::Struct(name) => self.write_struct(self.item.messages[0].find(name), place),
            Type::Array(element) => self.write_array(field, element, place),
        }
    }

    /// Writes the elements that fit into the request's limits.
    fn write_array(&mut self, field: &Field, element: &Type, place: Place<'_>) {
        let start = self.out.len();
        let length = self.values.array_length(field);
        let mut count = 0;
        while count < length && (self.values.admits_element(self.out.len()) || count == 0) {
            self.write_value(field, element, Place { index: if length > 1 { count } else { place.index }, ..place });
            count += 1;
        }
        let prefix = self.length(count as isize, 4);
        self.out.splice(start..start, prefix);
    }

    fn embed(&mut self, field: &Field, place: Place<'_>) -> Option<Vec<u8>> {
        let item = self.schemas.embedded(&field.name)?;
        let version = item.versions.hi;
        let out = version.to_be_bytes().to_vec();
        let mut writer = Writer { schemas: self.schemas, item, version, values: self.values, out };
        writer.write_struct(&item.messages[0].structs[0], place);
        Some(writer.out)
    }
}

/// The parts of a response that the generator uses.
#[derive(Default)]
pub(super) struct Response {
    /// The top-level integer fields.
    pub(super) numbers: BTreeMap<String, i64>,
    /// The top-level strings and byte fields that are not empty.
    pub(super) bytes: BTreeMap<String, Vec<u8>>,
    /// The first error code at any level, or 0.
    pub(super) error_code: i16,
}

struct Reader<'r> {
    message: &'r Message,
    version: i16,
    is_flexible: bool,
    rest: &'r [u8],
    response: Response,
}

impl<'r> Reader<'r> {
    fn take(&mut self, count: usize) -> Option<&'r [u8]> {
        self.rest.split_off(..count)
    }

    fn number(&mut self, width: usize) -> Option<i64> {
        let (first, others) = self.take(width)?.split_first()?;
        Some(others.iter().fold(i64::from(*first as i8), |number, byte| number << 8 | i64::from(*byte)))
    }

    fn varint(&mut self) -> Option<usize> {
        let byte = usize::from(self.take(1)?[0]);
        Some(if byte < 0x80 { byte } else { byte & 0x7f | self.varint()? << 7 })
    }

    /// Reads a length, and returns 0 for null.
    fn length(&mut self, width: usize) -> Option<usize> {
        Some(if self.is_flexible { self.varint()?.saturating_sub(1) } else { self.number(width)?.max(0) as usize })
    }

    fn read_struct(&mut self, of: &Struct, is_top_level: bool) -> Option<()> {
        let version = self.version;
        for field in of.fields.iter().filter(|field| field.tag.is_none() && field.versions.contains(version)) {
            let is_null = field.nullable.is_some() && matches!(field.ty, Type::Struct(_)) && self.number(1)? < 0;
            if !is_null {
                self.read_value(&field.name, &field.ty, is_top_level)?;
            }
        }
        for _ in 0..if self.is_flexible { self.varint()? } else { 0 } {
            self.varint()?;
            let size = self.varint()?;
            self.take(size)?;
        }
        Some(())
    }

    fn read_value(&mut self, name: &str, ty: &Type, is_top_level: bool) -> Option<()> {
        match ty {
            Type::Primitive(primitive) => {
                let number = self.number(primitive.size)?;
                if name.ends_with("ErrorCode") && self.response.error_code == 0 {
                    self.response.error_code = number as i16;
                }
                self.response.numbers.extend(is_top_level.then(|| (name.to_owned(), number)));
            }
            Type::Uuid => _ = self.take(16)?,
            Type::String | Type::Bytes | Type::Records => {
                let length = self.length(if *ty == Type::String { 2 } else { 4 })?;
                let bytes = self.take(length)?;
                self.response.bytes.extend((is_top_level && length > 0).then(|| (name.to_owned(), bytes.to_vec())));
            }
            Type::Struct(name) => self.read_struct(self.message.find(name), false)?,
            Type::Array(element) => (0..self.length(4)?).try_for_each(|_| self.read_value(name, element, false))?,
        }
        Some(())
    }
}
