//! Runs the `corelog` commands that talk to a cluster.

use std::io::Write;
use std::process::{Command, Stdio};

use serde_json::Value;

/// The `corelog` binary with the flags that select a cluster. It ignores the contexts and variables of the user.
#[derive(Clone)]
pub(crate) struct Cli {
    flags: Vec<String>,
}

/// The result of a command.
#[derive(Debug)]
pub(crate) struct Ran {
    /// The exit status, or -1 after a signal.
    pub(crate) status: i32,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl Cli {
    /// Returns a tool that passes `-b bootstrap` to every command.
    pub(crate) fn new(bootstrap: impl ToString) -> Cli {
        Cli { flags: vec!["-b".to_owned(), bootstrap.to_string()] }
    }

    /// Returns a tool that also passes `flags`, such as `--command-config FILE`.
    pub(crate) fn with(&self, flags: &[&str]) -> Cli {
        Cli { flags: self.flags.iter().cloned().chain(flags.iter().map(|flag| (*flag).to_owned())).collect() }
    }

    /// Returns the command for `words`, which are separated by spaces. Its stdin is empty and its output is captured.
    pub(crate) fn command(&self, words: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_corelog"));
        command.args(words.split_whitespace()).args(&self.flags).env_clear();
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    pub(crate) fn run(&self, words: &str) -> Ran {
        self.run_with_input(words, b"")
    }

    pub(crate) fn run_with_input(&self, words: &str, input: &[u8]) -> Ran {
        let mut child = self.command(words).stdin(Stdio::piped()).spawn().expect("the process runs");
        let mut stdin = child.stdin.take().expect("stdin is a pipe");
        std::thread::scope(|scope| {
            // A command that fails does not read all its input.
            scope.spawn(move || stdin.write_all(input).ok());
            child.wait_with_output().expect("the process ends").into()
        })
    }

    /// Runs a command that must succeed, and returns its stdout.
    #[track_caller]
    pub(crate) fn ok(&self, words: &str) -> String {
        self.run(words).expect_status(0).stdout
    }

    /// Runs a command with `--json`. It must succeed or report an unhealthy cluster.
    #[track_caller]
    pub(crate) fn json(&self, words: &str) -> Value {
        let ran = self.run(&format!("{words} --json"));
        assert!(matches!(ran.status, 0 | 3), "{words}: {ran:#?}");
        ran.json()
    }

    /// Runs a command that must exit with `status` and have `message` in its stderr.
    #[track_caller]
    pub(crate) fn fails(&self, words: &str, status: i32, message: &str) {
        let ran = self.run(words);
        assert!(
            ran.status == status && ran.stderr.contains(message),
            "{words}: expected {status}, {message}: {ran:#?}"
        );
    }
}

impl From<std::process::Output> for Ran {
    fn from(output: std::process::Output) -> Ran {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        Ran { status: output.status.code().unwrap_or(-1), stdout: text(&output.stdout), stderr: text(&output.stderr) }
    }
}

impl Ran {
    #[track_caller]
    pub(crate) fn expect_status(self, status: i32) -> Ran {
        assert_eq!(self.status, status, "{self:#?}");
        self
    }

    /// Parses stdout, which must be exactly one JSON document.
    #[track_caller]
    pub(crate) fn json(&self) -> Value {
        serde_json::from_str(&self.stdout).unwrap_or_else(|error| panic!("stdout is not JSON: {error}: {self:#?}"))
    }
}
