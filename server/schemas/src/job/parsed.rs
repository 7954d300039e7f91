//! A parsed schema of any format.

use aws_lc_rs::digest::{SHA256, digest};

use crate::avro::AvroSchema;
use crate::json::JsonSchema;
use crate::protobuf::ProtobufSchema;
use crate::{Analysis, Error, Fingerprints, Format, Incompatibility, Numbering, Schema, Source};

pub(super) enum Parsed {
    Avro(Box<AvroSchema>),
    Protobuf(Box<ProtobufSchema>),
    Json(Box<JsonSchema>),
}

/// Evaluates `$body` with `$schema` bound to the schema of whichever format.
macro_rules! with_schema {
    ($parsed:expr, $schema:ident => $body:expr) => {
        match $parsed {
            Parsed::Avro($schema) => $body,
            Parsed::Protobuf($schema) => $body,
            Parsed::Json($schema) => $body,
        }
    };
}

impl Parsed {
    pub(super) fn new(format: Format, source: &Source) -> Result<Parsed, Error> {
        Ok(match format {
            Format::Avro => Parsed::Avro(AvroSchema::parse(source)?.into()),
            Format::Protobuf => Parsed::Protobuf(ProtobufSchema::parse(source)?.into()),
            Format::Json => Parsed::Json(JsonSchema::parse(source)?.into()),
        })
    }

    pub(super) fn analyze(&self, source: &Source) -> Result<Analysis, Error> {
        let (numbering, marked_texts) = match self {
            Parsed::Protobuf(schema) => schema.numbering(source)?,
            _ => Default::default(),
        };
        let unnumbered = match self {
            Parsed::Protobuf(schema) if numbering != Numbering::Unaffected => {
                Some(sha256(&schema.unnumbered_identity()))
            }
            _ => None,
        };
        let forms = with_schema!(self, schema => [false, true].map(|normalize| sha256(&schema.identity(normalize))));
        Ok(with_schema!(self, schema => Analysis {
            texts: [false, true].map(|normalize| schema.text(normalize)),
            fingerprints: Fingerprints { forms, numbering, unnumbered },
            marked_texts,
            flaws: schema.flaws(),
        }))
    }

    pub(super) fn incompatibilities(&self, writer: &Parsed) -> Result<Vec<Incompatibility>, Error> {
        match (self, writer) {
            (Parsed::Avro(reader), Parsed::Avro(writer)) => Ok(reader.incompatibilities(writer)),
            (Parsed::Protobuf(reader), Parsed::Protobuf(writer)) => Ok(reader.incompatibilities(writer)),
            (Parsed::Json(reader), Parsed::Json(writer)) => Ok(reader.incompatibilities(writer)),
            _ => Err(Error("The schemas have different formats".to_owned())),
        }
    }

    pub(super) fn serialized(&self) -> Result<String, Error> {
        match self {
            Parsed::Protobuf(schema) => Ok(schema.serialized()),
            Parsed::Avro(schema) => schema.resolved(),
            Parsed::Json(_) => Err(Error("A JSON schema has only one form".to_owned())),
        }
    }

    pub(super) fn decode(&self, data: &[u8]) -> Result<String, Error> {
        with_schema!(self, schema => schema.decode(data))
    }

    pub(super) fn encode(&self, json: &str, message: Option<&str>) -> Result<Vec<u8>, Error> {
        with_schema!(self, schema => schema.encode(json, message))
    }
}

fn sha256(bytes: &[u8]) -> [u8; 32] {
    digest(&SHA256, bytes).as_ref().try_into().expect("a SHA-256 hash has 32 bytes")
}
