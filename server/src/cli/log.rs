//! The `corelog log` subcommands, which inspect a data directory without modifying or locking it.
//!
//! [`engine::inspect`] reads the files. This module prints its results as text or as JSON lines.

use std::io::{self, BufWriter, IsTerminal, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use clap::{Args, Subcommand};
use engine::inspect::{self, ReportLine, Value};
use engine_runtime::io::Io;
use engine_runtime::io::linux::{self, CoreSpec, IoOptions};
use serde::ser::{Serialize, SerializeMap, Serializer};

use crate::config::format_dirs;

/// The subcommands of `corelog log`.
#[derive(Debug, Subcommand)]
pub enum LogCommand {
    /// Show the state of each partition as of the latest checkpoint
    Inspect(Directories),
    /// Read all data and report any corruption. Exits with status 1 if problems are found
    Verify(Directories),
    /// Print the contents of log segments (like kafka-dump-log --print-data-log), indexes, journal files or the
    /// metadata log
    Dump(Files),
    /// Show the checkpoint of each write-ahead journal, where replay starts after a crash
    Checkpoint(Directories),
}

/// Arguments of the subcommands that read a broker's data directories.
#[derive(Debug, Args)]
pub struct Directories {
    /// The broker's data directory. If it has several, list them all. List its journal directory too if that has moved
    #[arg(default_value = "./corelog-data", value_name = "DIR")]
    data_dirs: Vec<PathBuf>,
    /// Print the results as JSON, one object per line, instead of text
    #[arg(long)]
    json: bool,
}

/// Arguments of `corelog log dump`.
#[derive(Debug, Args)]
pub struct Files {
    /// Files to print, such as greetings-0/00000000000000000000.log
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Print only the batch headers, without the records
    #[arg(long)]
    no_records: bool,
    /// Print the file contents as JSON, one object per line, instead of text
    #[arg(long)]
    json: bool,
}

/// Serializes an output line as a JSON object, preserving the field order.
struct Json<'a>(&'a ReportLine);

impl Serialize for Json<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(Some(self.0.fields.len()))?;
        for (name, value) in &self.0.fields {
            match value {
                Value::Number(number) => map.serialize_entry(name, number)?,
                Value::Optional(number) => map.serialize_entry(name, number)?,
                Value::Flag(flag) => map.serialize_entry(name, flag)?,
                Value::Text(text) => map.serialize_entry(name, text)?,
                Value::List(texts) => map.serialize_entry(name, texts)?,
            }
        }
        map.end()
    }
}

/// Prints lines to standard output as text or JSON.
struct Printer {
    out: BufWriter<io::Stdout>,
    json: bool,
}

impl Printer {
    fn new(json: bool) -> Printer {
        Printer { out: BufWriter::new(io::stdout()), json }
    }

    /// Prints one line. Exits the process if the write fails, for example on a closed pipe.
    fn print(&mut self, line: &ReportLine) {
        let written = match self.json {
            true => serde_json::to_writer(&mut self.out, &Json(line))
                .map_err(io::Error::from)
                .and_then(|()| writeln!(self.out)),
            false => writeln!(self.out, "{line}"),
        };
        if written.is_err() {
            std::process::exit(1);
        }
    }

    fn print_text(&mut self, text: &str) {
        if !self.json && writeln!(self.out, "{text}").is_err() {
            std::process::exit(1);
        }
    }
}

/// Runs a `corelog log` subcommand and returns the exit code.
///
/// # Errors
/// A message that names the file or directory that cannot be read.
pub fn run(command: LogCommand) -> Result<ExitCode, String> {
    run_with_io(async move |io| run_on(&io, &command).await)
}

/// Runs `work` on a temporary single-core runtime, for commands that need an `Io`.
///
/// # Errors
/// If `work` fails or the runtime cannot start.
pub fn run_with_io<T: Send + 'static>(
    work: impl AsyncFnOnce(Io) -> Result<T, String> + Send + 'static,
) -> Result<T, String> {
    let (work, outcome) = (Arc::new(Mutex::new(Some(work))), Arc::new(Mutex::new(None)));
    let (core, core_outcome) = (CoreSpec::new("corelog-tool", None, Duration::ZERO), outcome.clone());
    let main = move |io: Io| {
        let (work, outcome) = (work.lock().expect("the work lock is not poisoned").take(), core_outcome.clone());
        async move {
            let done = work.expect("only one core runs the command")(io).await;
            *outcome.lock().expect("the result lock is not poisoned") = Some(done);
        }
    };
    linux::run(IoOptions::default(), vec![core], main).map_err(|error| error.to_string())?;
    let done = outcome.lock().expect("the result lock is not poisoned").take();
    done.unwrap_or_else(|| Err("The command was interrupted before it produced a result; run it again".to_owned()))
}

async fn run_on(io: &Io, command: &LogCommand) -> Result<ExitCode, String> {
    match command {
        LogCommand::Inspect(Directories { data_dirs, json }) => {
            warn_if_in_use(data_dirs);
            let mut printer = Printer::new(*json);
            let partitions = inspect::partitions(io, data_dirs, &mut |line| printer.print(&line)).await;
            partitions.map(|()| ExitCode::SUCCESS).map_err(cannot_read(format_dirs(data_dirs)))
        }
        LogCommand::Checkpoint(Directories { data_dirs, json }) => {
            let mut printer = Printer::new(*json);
            let checkpoints = inspect::checkpoints(io, data_dirs, &mut |line| printer.print(&line)).await;
            checkpoints.map(|()| ExitCode::SUCCESS).map_err(cannot_read(format_dirs(data_dirs)))
        }
        LogCommand::Verify(Directories { data_dirs, json }) => verify(io, data_dirs, *json).await,
        LogCommand::Dump(Files { files, no_records, json }) => {
            let mut printer = Printer::new(*json);
            for file in files {
                printer.print_text(&format!("Dumping {}", file.display()));
                if let Some(base_offset) = inspect::base_offset(file) {
                    printer.print_text(&format!("Log starting offset: {base_offset}"));
                }
                let dumped = inspect::dump(io, file, !no_records, &mut |line| printer.print(&line)).await;
                dumped.map_err(cannot_read(file.display().to_string()))?;
            }
            Ok(ExitCode::SUCCESS)
        }
    }
}

fn cannot_read(path: String) -> impl FnOnce(io::Error) -> String {
    move |error| format!("Path {path} cannot be read: {error}")
}

async fn verify(io: &Io, data_dirs: &[PathBuf], json: bool) -> Result<ExitCode, String> {
    let is_in_use = warn_if_in_use(data_dirs);
    let mut printer = Printer::new(json);
    let (is_terminal, mut percent) = (io::stderr().is_terminal(), u64::MAX);
    let mut progress = |read: u64, all: u64| {
        let now = read * 100 / all.max(1);
        if is_terminal && now != percent {
            percent = now;
            eprint!("\r{now:>3}% of {} MiB", all >> 20);
        }
    };
    let found = inspect::verify(io, data_dirs, is_in_use, &mut progress, &mut |line| printer.print(&line)).await;
    if is_terminal {
        eprint!("\r\x1b[K");
    }
    let found = found.map_err(cannot_read(format_dirs(data_dirs)))?;
    printer.print_text(&match found {
        0 => format!("{}: no corruption found.", format_dirs(data_dirs)),
        found => format!("{}: {found} problem(s) found.", format_dirs(data_dirs)),
    });
    Ok(if found == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Prints a notice and returns true if a running broker has locked any of the directories.
fn warn_if_in_use(data_dirs: &[PathBuf]) -> bool {
    let Some(process) = data_dirs.iter().find_map(|data_dir| lock_holder(data_dir)) else { return false };
    eprintln!(
        "A broker is using this directory (process {process}); data written after that broker's last checkpoint is \
         skipped."
    );
    true
}

/// Returns the id of the process that has locked `data_dir`, or `None` if none is found. It reads `/proc/locks` rather
/// than trying to take the lock.
#[expect(clippy::disallowed_methods, reason = "/proc/locks is not a data file")]
fn lock_holder(data_dir: &Path) -> Option<u32> {
    let inode = std::fs::metadata(data_dir.join("@lock")).ok()?.ino();
    let locks = String::from_utf8(std::fs::read("/proc/locks").ok()?).ok()?;
    // 1: FLOCK ADVISORY WRITE <process> <major>:<minor>:<inode> 0 EOF
    locks.lines().find_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let is_match = fields.get(5)?.rsplit(':').next()?.parse() == Ok(inode);
        fields.get(4)?.parse().ok().filter(|_| is_match)
    })
}
