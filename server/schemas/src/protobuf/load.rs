//! Parses files and resolves their imports, from the references and the built-in files only.
//!
//! `prost-reflect` follows only one level of a chain of public imports, and takes exponential time on other shapes.
//! The loader therefore gives it no public imports, and lists every visible file as a plain import.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine;
use base64::prelude::BASE64_STANDARD_NO_PAD;
use prost_reflect::prost::Message;
use prost_reflect::prost::encoding::DecodeContext;
use prost_reflect::prost_types::{DescriptorProto, EnumDescriptorProto, FileDescriptorProto, UninterpretedOption};
use prost_reflect::{DescriptorError, DescriptorPool, FileDescriptor, UnknownField};
use protox::file::{File, FileResolver, GoogleFileResolver};

use super::numbering::MovedEntries;
use super::{builtin, lenient, validate};
use crate::{Error, MAX_DEPTH, Referenced};

/// The name of the schema's own file in errors and in the pool. No file may import it.
const SCHEMA_FILE: &str = "<schema>";

/// The file that declares Confluent's options.
const META_FILE: &str = "confluent/meta.proto";

/// The fields of `FileDescriptorProto` that [`replace_header`] replaces: the name, the three lists of imports, the
/// source positions and the syntax.
const HEADER_FIELDS: [u32; 6] = [1, 3, 9, 10, 11, 12];

/// An `import` statement.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Import {
    pub(super) kind: ImportKind,
    pub(super) path: String,
    /// If no file has this path, the references that take its place.
    substitutes: Option<Vec<String>>,
}

impl Import {
    /// The names under which the imported files are loaded.
    fn files(&self) -> &[String] {
        self.substitutes.as_deref().unwrap_or(std::slice::from_ref(&self.path))
    }
}

/// The modifier of an import, in the order in which imports are printed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ImportKind {
    Plain,
    Public,
    Weak,
}

/// A file whose names are not resolved yet.
struct ParsedFile {
    proto: FileDescriptorProto,
    /// The encoded descriptor. Unlike `proto`, it keeps the custom options of a descriptor that a client sent.
    encoded: Vec<u8>,
}

/// Loads the imports of a schema, each of them once.
pub(super) struct Loader<'a> {
    references: &'a [Referenced],
    /// The imported files. The schema's own file is added to a copy.
    pool: DescriptorPool,
    /// For each file in `pool`, the files that it imports publicly, directly or not.
    exports: BTreeMap<String, BTreeSet<String>>,
    /// The files whose imports are being loaded, outermost first.
    chain: Vec<String>,
}

impl<'a> Loader<'a> {
    /// If two references have the same name, the later one counts.
    pub(super) fn new(references: &'a [Referenced]) -> Self {
        Self { references, pool: DescriptorPool::new(), exports: BTreeMap::new(), chain: Vec::new() }
    }

    /// Compiles the schema's own file. Returns it with its declared imports.
    pub(super) fn load_schema(
        &mut self,
        text: &str,
        moved: MovedEntries,
    ) -> Result<(FileDescriptor, Vec<Import>), Error> {
        let parsed = parse(SCHEMA_FILE, text, moved)?;
        let imports = self.load_imports(SCHEMA_FILE, &parsed.proto)?;
        let encoded = self.flatten_imports(SCHEMA_FILE, parsed, &imports);
        let mut pool = self.pool.clone();
        add_file(&mut pool, SCHEMA_FILE, encoded, &imports)?;
        let file = pool.get_file_by_name(SCHEMA_FILE).expect("the file was just added");
        Ok((file, imports))
    }

    fn load_imports(&mut self, name: &str, proto: &FileDescriptorProto) -> Result<Vec<Import>, Error> {
        self.chain.push(name.to_owned());
        let mut imports = declared_imports(proto);
        // Confluent's registry looks for a type in all references, whatever their names. A file's own precede it.
        let references = self.references;
        let earlier = references.iter().map(|it| &it.name).take_while(|it| *it != name);
        let mut unnamed = earlier.filter(|it| !proto.dependency.contains(it));
        for import in &mut imports {
            if !self.load_import(&import.path)? {
                let substitutes = BTreeSet::from_iter(unnamed.by_ref().cloned());
                substitutes.iter().try_for_each(|it| self.load_import(it).map(drop))?;
                import.substitutes = Some(Vec::from_iter(substitutes));
            }
        }
        self.chain.pop();
        Ok(imports)
    }

    /// Returns false if no file has this name.
    fn load_import(&mut self, name: &str) -> Result<bool, Error> {
        if self.exports.contains_key(name) {
            return Ok(true);
        }
        if self.chain.iter().any(|it| it == name) {
            return Err(Error(format!("the imports form a cycle: {} -> {name}", self.chain.join(" -> "))));
        }
        if self.chain.len() > MAX_DEPTH {
            return Err(Error(format!("{name}: imports are nested deeper than {MAX_DEPTH} levels")));
        }
        let Some(parsed) = self.open(name)? else { return Ok(false) };
        let imports = self.load_imports(name, &parsed.proto)?;
        let encoded = self.flatten_imports(name, parsed, &imports);
        add_file(&mut self.pool, name, encoded, &imports)?;
        let exports = self.visible_files(imports.iter().filter(|it| it.kind == ImportKind::Public));
        self.exports.insert(name.to_owned(), exports);
        Ok(true)
    }

    fn open(&self, name: &str) -> Result<Option<ParsedFile>, Error> {
        if let Some(reference) = self.references.iter().rfind(|it| it.name == name) {
            return parse(name, &reference.text, MovedEntries::None).map(Some);
        }
        if let Some(text) = builtin::text(name) {
            return parse(name, &text, MovedEntries::None).map(Some);
        }
        let proto = GoogleFileResolver::new().open_file(name).ok().map(FileDescriptorProto::from);
        Ok(proto.map(|proto| ParsedFile { encoded: proto.encode_to_vec(), proto }))
    }

    /// The files whose declarations `imports` make visible. The imports must be loaded.
    fn visible_files<'i>(&self, imports: impl Iterator<Item = &'i Import>) -> BTreeSet<String> {
        let mut files = BTreeSet::new();
        for file in imports.flat_map(Import::files) {
            // If the file is there already, so are its exports.
            if files.insert(file) {
                files.extend(self.exports.get(file).into_iter().flatten());
            }
        }
        files.into_iter().cloned().collect()
    }

    /// Encodes a file under the name by which it is imported, with every visible file as a plain import.
    fn flatten_imports(&self, name: &str, parsed: ParsedFile, imports: &[Import]) -> Vec<u8> {
        let header = FileDescriptorProto {
            name: Some(name.to_owned()),
            dependency: self.visible_files(imports.iter()).into_iter().collect(),
            source_code_info: parsed.proto.source_code_info,
            syntax: parsed.proto.syntax.filter(|it| it == "proto3"),
            ..FileDescriptorProto::default()
        };
        replace_header(&parsed.encoded, &header)
    }
}

fn add_file(pool: &mut DescriptorPool, name: &str, encoded: Vec<u8>, imports: &[Import]) -> Result<(), Error> {
    let Err(error) = link(pool, encoded) else { return Ok(()) };
    let position = error.line().zip(error.column()).map(|(line, column)| format!(":{}:{}", line + 1, column + 1));
    let missing = imports.iter().find(|it| it.substitutes.is_some());
    let remedy =
        missing.map(|it| format!("; the import \"{}\" was not found; add a reference with that name", it.path));
    Err(Error(format!("{name}{}: {error}{}", position.unwrap_or_default(), remedy.unwrap_or_default())))
}

/// Adds a file to `pool`, and sets the options aside that do not resolve.
fn link(pool: &mut DescriptorPool, mut encoded: Vec<u8>) -> Result<(), DescriptorError> {
    // A failed attempt leaves its extensions in the pool, so the next one starts from a new pool.
    let mut clean = DescriptorPool::new();
    while let Err(error) = pool.decode_file_descriptor_proto(encoded.as_slice()) {
        encoded = error.path().and_then(|path| lenient::set_option_aside(&encoded, path)).ok_or(error)?;
        let copied = clean.files().len();
        pool.files()
            .skip(copied)
            .try_for_each(|it| clean.decode_file_descriptor_proto(it.encode_to_vec().as_slice()))?;
        pool.clone_from(&clean);
    }
    Ok(())
}

/// Encodes `file` without source positions, and with the imports under the names that a client loads.
pub(super) fn serialize(file: &FileDescriptor, imports: &[Import]) -> Vec<u8> {
    let files = || imports.iter().flat_map(|import| import.files().iter().map(|name| (import.kind, name)));
    let positions = |kind| (0..).zip(files()).filter(|(_, it)| it.0 == kind).map(|(index, _)| index).collect();
    let header = FileDescriptorProto {
        name: Some("default".to_owned()),
        dependency: files().map(|(_, name)| name.clone()).collect(),
        public_dependency: positions(ImportKind::Public),
        weak_dependency: positions(ImportKind::Weak),
        syntax: file.file_descriptor_proto().syntax.clone(),
        ..FileDescriptorProto::default()
    };
    lenient::restore_fields(file.file_descriptor_proto(), replace_header(&file.encode_to_vec(), &header))
}

/// Replaces the [`HEADER_FIELDS`] of a valid encoded descriptor, and copies its other fields.
fn replace_header(mut encoded: &[u8], header: &FileDescriptorProto) -> Vec<u8> {
    let mut result = header.encode_to_vec();
    while let Ok(field) = UnknownField::decode(&mut encoded, DecodeContext::default()) {
        if !HEADER_FIELDS.contains(&field.number()) {
            field.encode(&mut result);
        }
    }
    result
}

/// The imports of a file. Of a path that is imported twice, the first import counts.
fn declared_imports(proto: &FileDescriptorProto) -> Vec<Import> {
    let weak = proto.weak_dependency.iter().map(|index| (*index, ImportKind::Weak));
    let public = proto.public_dependency.iter().map(|index| (*index, ImportKind::Public));
    let kinds: BTreeMap<_, _> = weak.chain(public).collect();
    let mut seen = BTreeSet::new();
    let paths = (0..).zip(&proto.dependency).filter(|(_, path)| seen.insert(*path));
    let kind = |index| kinds.get(&index).copied().unwrap_or(ImportKind::Plain);
    paths.map(|(index, path)| Import { kind: kind(index), path: path.clone(), substitutes: None }).collect()
}

/// True if `text` is base64. Text with a declaration never is, because it has a semicolon or a brace.
pub(super) fn is_descriptor(text: &str) -> bool {
    let text = text.trim().trim_end_matches('=');
    !text.is_empty() && text.bytes().all(|it| it.is_ascii_alphanumeric() || matches!(it, b'+' | b'/'))
}

fn parse(name: &str, text: &str, moved: MovedEntries) -> Result<ParsedFile, Error> {
    let parsed = if is_descriptor(text) { parse_descriptor(name, text)? } else { parse_text(name, text, moved)? };
    match parsed.proto.syntax() {
        "" | "proto2" | "proto3" => {}
        "editions" => return Err(editions_error(name)),
        other => return Err(Error(format!("{name}: found the syntax {other:?}; expected proto2 or proto3"))),
    }
    validate::check_file(&parsed.proto).map_err(|reason| Error(format!("{name}: {reason}")))?;
    Ok(ParsedFile { encoded: lenient::separate_fields(&parsed.proto, parsed.encoded), proto: parsed.proto })
}

fn editions_error(name: &str) -> Error {
    Error(format!("{name}: Protobuf editions are not supported; use syntax = \"proto2\" or syntax = \"proto3\""))
}

fn parse_descriptor(name: &str, text: &str) -> Result<ParsedFile, Error> {
    let invalid = |reason| Error(format!("{name}: expected .proto text or a file descriptor in base64 ({reason})"));
    let unpadded = text.trim().trim_end_matches('=');
    let encoded = BASE64_STANDARD_NO_PAD.decode(unpadded).map_err(|_| invalid("invalid base64"))?;
    let mut proto = FileDescriptorProto::decode(encoded.as_slice()).map_err(|_| invalid("invalid descriptor"))?;
    proto.source_code_info = None;
    Ok(ParsedFile { proto, encoded })
}

fn parse_text(name: &str, text: &str, moved: MovedEntries) -> Result<ParsedFile, Error> {
    // Some editors begin a file with a byte order mark.
    let text = text.trim_start_matches('\u{feff}');
    let code = validate::blank_comments_and_strings(text);
    if code.trim_start().starts_with("edition") {
        return Err(editions_error(name));
    }
    validate::check_nesting(&code).map_err(|reason| Error(format!("{name}: {reason}")))?;
    // Only the debug form of the error has the line and the column.
    let read = |text: &str| File::from_source(name, text).map(Into::into).map_err(|error| Error(format!("{error:?}")));
    let mut proto = read(text).or_else(|_| read(&lenient::escape_packages(text)).map(lenient::restore_packages))?;
    moved.apply(&mut proto.message_type);
    resolve_confluent_options(&mut proto);
    Ok(ParsedFile { encoded: proto.encode_to_vec(), proto })
}

/// Makes options such as `(confluent.field_meta)` resolve wherever Confluent's registry accepts them: without the
/// import, and in a package such as `io.confluent.shop`, where `confluent` would otherwise mean `io.confluent`.
fn resolve_confluent_options(proto: &mut FileDescriptorProto) {
    let mut options = Vec::new();
    options.extend(proto.options.iter_mut().flat_map(|it| &mut it.uninterpreted_option));
    collect_options(&mut proto.message_type, &mut proto.enum_type, &mut options);
    let mut is_used = false;
    for name in options.into_iter().filter_map(|it| it.name.first_mut()) {
        let target = name.name_part.strip_prefix("confluent.").and_then(|it| it.strip_suffix("_meta"));
        if matches!(target, Some("file" | "message" | "field" | "enum" | "enum_value")) {
            name.name_part.insert(0, '.');
            is_used = true;
        }
    }
    // A project may have its own copy of the file, in another folder.
    let is_imported = proto.dependency.iter().any(|it| it.ends_with(META_FILE) || it == "meta.proto");
    if is_used && !is_imported && proto.package() != "confluent" {
        proto.dependency.push(META_FILE.to_owned());
    }
}

fn collect_options<'a>(
    messages: &'a mut [DescriptorProto],
    enums: &'a mut [EnumDescriptorProto],
    options: &mut Vec<&'a mut UninterpretedOption>,
) {
    for message in messages {
        options.extend(message.options.iter_mut().flat_map(|it| &mut it.uninterpreted_option));
        let fields = message.field.iter_mut().filter_map(|it| it.options.as_mut());
        options.extend(fields.flat_map(|it| &mut it.uninterpreted_option));
        collect_options(&mut message.nested_type, &mut message.enum_type, options);
    }
    for enumeration in enums {
        options.extend(enumeration.options.iter_mut().flat_map(|it| &mut it.uninterpreted_option));
        let values = enumeration.value.iter_mut().filter_map(|it| it.options.as_mut());
        options.extend(values.flat_map(|it| &mut it.uninterpreted_option));
    }
}
