//! Shell completion. The script calls this binary for every completion, so it can offer the names in the cluster.

use std::ffi::OsString;
use std::io::{self, Write};
use std::time::Duration;

use clap::{Arg, Args, Command, FromArgMatches};
use clap_complete::engine::{ArgValueCandidates, CompletionCandidate};
use clap_complete::env::Shells;
use clap_complete::{CompleteEnv, Shell};
use credentials::contexts::Contexts;

use super::args::ClientArgs;
use crate::admin::{AdminClient, AdminResult};

/// The variable in which the script passes the name of its shell.
const VARIABLE: &str = "CORELOG_COMPLETE";
/// The time limit of a request for names, short enough for an interactive shell.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Bash splits `HOST:PORT` into three words, which clap_complete's script would count as three arguments. This script
/// passes the words up to the cursor, and [`join_words`] repairs them.
const BASH_SCRIPT: &str = r#"_corelog() {
    mapfile -t COMPREPLY < <(CORELOG_COMPLETE=bash corelog -- "${COMP_WORDS[@]:0:COMP_CWORD}" "$2" 2>/dev/null)
}
complete -o default -F _corelog corelog
"#;
/// When zsh loads the script from its `fpath`, it runs the script as the first completion.
const ZSH_AUTOLOAD: &str = "[[ $funcstack[1] != _corelog ]] || _clap_dynamic_completer_corelog \"$@\"\n";

/// Prints the completion script for `shell`.
pub(super) fn print_script(shell: Shell) -> Result<(), String> {
    let mut script = Vec::new();
    let written = match Shells::builtins().completer(&shell.to_string()) {
        _ if shell == Shell::Bash => script.write_all(BASH_SCRIPT.as_bytes()),
        Some(completer) => completer.write_registration(VARIABLE, "corelog", "corelog", "corelog", &mut script),
        None => Err(io::ErrorKind::Unsupported.into()),
    };
    script.extend(if shell == Shell::Zsh { ZSH_AUTOLOAD } else { "" }.bytes());
    written
        .and_then(|()| io::stdout().write_all(&script))
        .map_err(|error| format!("Cannot write the completion script: {error}"))
}

/// If a completion script has started this process, prints the candidates and returns true.
pub(super) fn complete(command: impl Fn() -> Command) -> bool {
    match std::env::var(VARIABLE).as_deref() {
        Err(_) | Ok("") => false,
        Ok("bash") => {
            let words: Vec<OsString> = words().into_iter().map(Into::into).collect();
            let (index, dir) = (words.len().saturating_sub(1), std::env::current_dir().ok());
            let candidates = clap_complete::engine::complete(&mut with_names(command()), words, index, dir.as_deref());
            for candidate in candidates.into_iter().flatten() {
                writeln!(io::stdout(), "{}", candidate.get_value().display()).ok();
            }
            true
        }
        Ok(_) => {
            let (completer, dir) = (CompleteEnv::with_factory(|| with_names(command())), std::env::current_dir().ok());
            completer.var(VARIABLE).try_complete(std::env::args_os(), dir.as_deref()).unwrap_or(true)
        }
    }
}

/// Returns the words of the command line that is being completed.
fn words() -> Vec<String> {
    let words = std::env::args_os().skip_while(|word| word != "--").skip(1);
    join_words(words.map(|word| word.to_string_lossy().into_owned()))
}

/// Joins the words that bash has split at `:` and `=`. `--flag=value` becomes two words.
fn join_words(words: impl Iterator<Item = String>) -> Vec<String> {
    let (mut joined, mut continues) = (Vec::<String>::new(), false);
    for word in words {
        let is_separator = word == ":" || word == "=";
        match joined.last_mut() {
            Some(last) if word == "=" && last.starts_with("--") => continue,
            Some(last) if is_separator || continues => last.push_str(&word),
            _ => joined.push(word),
        }
        continues = is_separator;
    }
    joined
}

/// Makes every argument whose value is called TOPIC, GROUP, MIRROR or CONTEXT offer the existing names.
fn with_names(command: Command) -> Command {
    let add = |arg: Arg| {
        let names: fn() -> Option<Vec<String>> =
            match arg.get_value_names().and_then(<[_]>::first).map(|name| name.as_str()) {
                Some(name) if name.starts_with("TOPIC") => {
                    || query(|admin| Ok(admin.topics()?.into_iter().map(|topic| topic.name).collect()))
                }
                Some("GROUP") => || query(AdminClient::group_names),
                Some("MIRROR") => || query(|admin| Ok(admin.mirrors()?.into_iter().map(|it| it.name).collect())),
                Some("CONTEXT") => || Some(Contexts::read().ok()?.contexts.into_keys().collect()),
                _ => return arg,
            };
        // Some shells insert a candidate without quoting it, and any client can choose a group's name.
        let is_safe = |name: &String| name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-'));
        arg.add(ArgValueCandidates::new(move || {
            names().into_iter().flatten().filter(is_safe).map(CompletionCandidate::new).collect::<Vec<_>>()
        }))
    };
    command.mut_args(add).mut_subcommands(with_names)
}

/// Queries the cluster that the connection flags on the command line select.
fn query(names: impl FnOnce(&AdminClient) -> AdminResult<Vec<String>>) -> Option<Vec<String>> {
    const FLAGS: [&str; 4] = ["-b", "--bootstrap-server", "--command-config", "--context"];
    let (words, mut flags) = (words(), vec!["corelog"]);
    for (at, word) in words.iter().enumerate() {
        match word.split_once('=') {
            Some((flag, _)) if FLAGS.contains(&flag) => flags.push(word),
            None if FLAGS.contains(&word.as_str()) => flags.extend([word.as_str(), words.get(at + 1)?]),
            _ => {}
        }
    }
    let matches = ClientArgs::augment_args(Command::new("corelog")).try_get_matches_from(flags).ok()?;
    let mut client = ClientArgs::from_arg_matches(&matches).ok()?;
    client.timeout = TIMEOUT;
    names(&client.connect_to(client.cluster.resolve().ok()?)).ok()
}
