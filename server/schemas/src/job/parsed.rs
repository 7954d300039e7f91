//! A parsed schema of any format.

use aws_lc_rs::digest::{SHA256, digest};

use crate::avro::AvroSchema;
use crate::json::JsonSchema;
use crate::protobuf::ProtobufSchema;
use crate::{Analysis, Error, Fingerprints, Format, Incompatibility, Schema, Source};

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

    pub(super) fn analyze(self, source: &Source) -> Result<Analysis, Error> {
        let forms = with_schema!(&self, schema => [false, true].map(|normalize| sha256(&schema.identity(normalize))));
        let mut analysis = with_schema!(&self, schema => Analysis {
            texts: [false, true].map(|normalize| schema.text(normalize)),
            fingerprints: Fingerprints { forms, ..Fingerprints::default() },
            marked_texts: None,
            flaws: schema.flaws(),
        });
        if let Parsed::Protobuf(schema) = self {
            analysis.fingerprints.unnumbered = schema.unnumbered_identity().map(|identity| sha256(&identity));
            (analysis.fingerprints.numbering, analysis.marked_texts) = schema.into_numbering(source)?;
        }
        Ok(analysis)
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
