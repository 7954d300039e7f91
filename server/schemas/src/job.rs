//! The jobs that a worker process does for its parent, and their encoding on the stream between the two.
//!
//! A job is a fixed header and a list of frames, each with its length before it. The worker reads the whole job, and
//! then sends replies, of which the last is an end mark. Both sides are one binary, so the encoding has no version.

use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::rc::Rc;

use crate::{Analysis, Error, Format, Incompatibility, Referenced, Source};

mod parsed;

use self::parsed::Parsed;

/// The most parsed schemas that a worker keeps.
const MAX_CACHED_SCHEMAS: usize = 16;
const FORMATS: [Format; 3] = [Format::Avro, Format::Protobuf, Format::Json];

const ANALYZE: u8 = 0;
const COMPARE: u8 = 1;
const SERIALIZE: u8 = 2;
const DECODE: u8 = 3;
const ENCODE: u8 = 4;

const VALID: u8 = 0;
const INVALID: u8 = 1;
const END: u8 = 2;

/// A result of a worker: bytes whose meaning depends on the [`Task`], or the reason why the input is invalid.
pub type Reply = Result<Vec<u8>, Error>;

/// A request to a worker.
#[derive(Clone, Copy)]
pub struct Job<'a> {
    /// The format of all schemas of the job.
    pub format: Format,
    /// The schema to work with. In a comparison, it is the reader's.
    pub source: &'a Source,
    /// The work to do.
    pub task: Task<'a>,
}

/// The kinds of work. Each has one reply, except [`Task::Decode`].
#[derive(Clone, Copy)]
pub enum Task<'a> {
    /// The reply is for [`parse_analysis`].
    Analyze,
    /// Compares with this writer's schema. The reply is for [`parse_incompatibilities`].
    Compare(&'a Source),
    /// The reply is the Base64 descriptor of a Protobuf schema, or an Avro schema with its references inlined.
    Serialize,
    /// The first reply is empty, and shows that the schema is valid. Each further reply is the JSON of one value. The
    /// worker may end the job after any value, to keep the job short.
    Decode {
        /// The data after the schema id in each record.
        values: &'a [&'a [u8]],
        /// A value with a longer JSON text is invalid.
        max_json_bytes: usize,
    },
    /// The reply is the data that follows the schema id in a record.
    Encode {
        /// The value.
        json: &'a str,
        /// The name of a Protobuf message.
        message: Option<&'a str>,
    },
}

fn write_number(out: &mut dyn Write, number: usize) -> io::Result<()> {
    out.write_all(&u32::try_from(number).map_err(io::Error::other)?.to_le_bytes())
}

fn write_frame(out: &mut dyn Write, bytes: &[u8]) -> io::Result<()> {
    write_number(out, bytes.len())?;
    out.write_all(bytes)
}

fn write_source(out: &mut dyn Write, source: &Source) -> io::Result<()> {
    write_frame(out, source.text.as_bytes())?;
    write_number(out, source.references.len())?;
    let mut texts = source.references.iter().flat_map(|it| [&it.name, &it.text]);
    texts.try_for_each(|text| write_frame(out, text.as_bytes()))
}

fn write_reply(out: &mut dyn Write, reply: &Reply) -> io::Result<()> {
    out.write_all(&[if reply.is_ok() { VALID } else { INVALID }])?;
    write_frame(out, reply.as_ref().map_or_else(|error| error.0.as_bytes(), Vec::as_slice))
}

/// Ends the replies to a job. A new worker also sends this mark, to show that it is ready.
///
/// # Errors
/// If `out` fails.
pub fn write_end(out: &mut dyn Write) -> io::Result<()> {
    out.write_all(&[END])?;
    out.flush()
}

fn read_array<const N: usize>(input: &mut dyn Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    input.read_exact(&mut bytes).map(|()| bytes)
}

fn read_number(input: &mut dyn Read) -> io::Result<usize> {
    Ok(u32::from_le_bytes(read_array(input)?) as usize)
}

fn read_bytes(input: &mut dyn Read, length: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; length];
    input.read_exact(&mut bytes).map(|()| bytes)
}

fn read_frame(input: &mut dyn Read) -> io::Result<Vec<u8>> {
    let length = read_number(input)?;
    read_bytes(input, length)
}

fn read_text(input: &mut dyn Read) -> io::Result<String> {
    String::from_utf8(read_frame(input)?).map_err(io::Error::other)
}

fn read_source(input: &mut dyn Read) -> io::Result<Source> {
    let mut source = Source { text: read_text(input)?, references: Vec::new() };
    for _ in 0..read_number(input)? {
        source.references.push(Referenced { name: read_text(input)?, text: read_text(input)? });
    }
    Ok(source)
}

/// Reads the next reply, or `None` at the end of a job. `admit` gets the size of the reply before it is allocated.
///
/// # Errors
/// If `input` or `admit` fails, or the reply is malformed.
pub fn read_reply(input: &mut dyn Read, admit: &mut dyn FnMut(usize) -> io::Result<()>) -> io::Result<Option<Reply>> {
    let is_valid = match read_array(input)? {
        [VALID] => true,
        [INVALID] => false,
        [END] => return Ok(None),
        _ => return Err(io::ErrorKind::InvalidData.into()),
    };
    let length = read_number(input)?;
    admit(length)?;
    let bytes = read_bytes(input, length)?;
    Ok(Some(if is_valid { Ok(bytes) } else { Err(Error(String::from_utf8_lossy(&bytes).into_owned())) }))
}

/// Reads the reply to [`Task::Analyze`]. Returns `None` if it is malformed.
pub fn parse_analysis(reply: &[u8]) -> Option<Analysis> {
    serde_json::from_slice(reply).ok()
}

/// Reads the reply to [`Task::Compare`]. Returns `None` if it is malformed.
pub fn parse_incompatibilities(reply: &[u8]) -> Option<Vec<Incompatibility>> {
    serde_json::from_slice(reply).ok()
}

impl Job<'_> {
    /// Sends the job to a worker.
    ///
    /// # Errors
    /// If `out` fails.
    pub fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        let task = match self.task {
            Task::Analyze => ANALYZE,
            Task::Compare(_) => COMPARE,
            Task::Serialize => SERIALIZE,
            Task::Decode { .. } => DECODE,
            Task::Encode { .. } => ENCODE,
        };
        let format = FORMATS.iter().position(|format| *format == self.format).unwrap_or_default();
        out.write_all(&[task, format as u8])?;
        write_source(out, self.source)?;
        match self.task {
            Task::Analyze | Task::Serialize => {}
            Task::Compare(writer) => write_source(out, writer)?,
            Task::Decode { values, max_json_bytes } => {
                write_number(out, max_json_bytes)?;
                write_number(out, values.len())?;
                values.iter().try_for_each(|value| write_frame(out, value))?;
            }
            Task::Encode { json, message } => {
                write_frame(out, json.as_bytes())?;
                write_frame(out, message.unwrap_or_default().as_bytes())?;
            }
        }
        out.flush()
    }
}

/// Does the jobs in a worker.
#[derive(Default)]
pub struct Executor {
    /// The schemas of recent jobs, the most recent one first.
    cache: VecDeque<(Format, Source, Rc<Parsed>)>,
}

impl Executor {
    /// Reads one job from `input`, does it, and sends its replies. After each decoded value, `may_continue` gets the
    /// bytes of the replies so far.
    ///
    /// # Errors
    /// If a stream fails or ends.
    pub fn serve(
        &mut self,
        input: &mut dyn Read,
        out: &mut dyn Write,
        may_continue: &dyn Fn(usize) -> bool,
    ) -> io::Result<()> {
        let [task, format] = read_array(input)?;
        let format = *FORMATS.get(usize::from(format)).ok_or(io::ErrorKind::InvalidData)?;
        let source = read_source(input)?;
        let reply = match task {
            // A node analyzes all stored schemas in a row, which would only empty the cache.
            ANALYZE => Parsed::new(format, &source).and_then(|schema| to_json(&schema.analyze(&source)?)),
            COMPARE => self.compare(format, source, read_source(input)?),
            SERIALIZE => self.parse(format, source).and_then(|schema| schema.serialized()).map(String::into_bytes),
            DECODE => return self.decode(format, source, input, out, may_continue),
            ENCODE => {
                let json = read_text(input)?;
                let message = Some(read_text(input)?).filter(|name| !name.is_empty());
                self.parse(format, source).and_then(|schema| schema.encode(&json, message.as_deref()))
            }
            _ => return Err(io::ErrorKind::InvalidData.into()),
        };
        write_reply(out, &reply)?;
        write_end(out)
    }

    /// Frees the parsed schemas.
    pub fn clear_cache(&mut self) {
        self.cache.clear();
    }

    fn parse(&mut self, format: Format, source: Source) -> Result<Rc<Parsed>, Error> {
        let index = self.cache.iter().position(|it| it.0 == format && it.1 == source);
        let schema = match index.and_then(|index| self.cache.remove(index)) {
            Some((.., schema)) => schema,
            None => Rc::new(Parsed::new(format, &source)?),
        };
        self.cache.truncate(MAX_CACHED_SCHEMAS - 1);
        self.cache.push_front((format, source, schema.clone()));
        Ok(schema)
    }

    fn compare(&mut self, format: Format, reader: Source, writer: Source) -> Reply {
        let reader = self.parse(format, reader)?;
        let writer = self.parse(format, writer)?;
        to_json(&reader.incompatibilities(&writer)?)
    }

    /// Sends each reply at once, so that the parent knows which value has ended a worker.
    fn decode(
        &mut self,
        format: Format,
        source: Source,
        input: &mut dyn Read,
        out: &mut dyn Write,
        may_continue: &dyn Fn(usize) -> bool,
    ) -> io::Result<()> {
        let max_json_bytes = read_number(input)?;
        let values = (0..read_number(input)?).map(|_| read_frame(input)).collect::<io::Result<Vec<_>>>()?;
        let schema = match self.parse(format, source) {
            Ok(schema) => schema,
            Err(error) => return write_reply(out, &Err(error)).and_then(|()| write_end(out)),
        };
        write_reply(out, &Ok(Vec::new()))?;
        let mut sent_bytes = 0;
        for value in values {
            out.flush()?;
            let reply = schema.decode(&value).and_then(|json| match json.len() {
                bytes if bytes <= max_json_bytes => Ok(json.into_bytes()),
                bytes => Err(Error(format!("The JSON form has {bytes} bytes; the limit is {max_json_bytes}"))),
            });
            write_reply(out, &reply)?;
            sent_bytes += reply.map_or_else(|error| error.0.len(), |json| json.len());
            if !may_continue(sent_bytes) {
                break;
            }
        }
        write_end(out)
    }
}

fn to_json(value: &impl serde::Serialize) -> Reply {
    serde_json::to_vec(value).map_err(|error| Error(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replies(text: &str, task: Task<'_>, max_reply_bytes: usize) -> Vec<Reply> {
        let source = Source { text: text.to_owned(), references: Vec::new() };
        let mut job = Vec::new();
        Job { format: Format::Avro, source: &source, task }.write(&mut job).expect("a vector accepts the job");
        let mut out = Vec::new();
        let may_continue = |bytes| bytes < max_reply_bytes;
        Executor::default().serve(&mut &job[..], &mut out, &may_continue).expect("the job is complete");
        let mut input = &out[..];
        std::iter::from_fn(|| read_reply(&mut input, &mut |_| Ok(())).expect("the reply is complete")).collect()
    }

    #[test]
    fn each_value_has_its_own_reply_until_the_job_is_too_long() {
        let task = Task::Decode { values: &[&[2], &[], &[0xd0, 0x0f], &[4]], max_json_bytes: 3 };
        let all = replies("\"int\"", task, usize::MAX);
        assert_eq!(Vec::from_iter(all.iter().map(Result::is_ok)), [true, true, false, false, true]);
        assert_eq!(replies("\"int\"", task, 1), [Ok(Vec::new()), Ok(b"1".to_vec())]);
        assert!(matches!(replies("\"unknown\"", task, usize::MAX)[..], [Err(_)]));
    }
}
