//! The `corelog user` subcommands. No flag takes a password, because other users can see a process's arguments.

use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};

use clap::Subcommand;
use clap::builder::NonEmptyStringValueParser;
use console::Term;
use credentials::files::only_password;
use engine_metadata::scram::ScramMechanism;
use serde_json::json;

use super::args::{ConfirmArgs, Family, read_input};
use super::outcome::{Failure, Outcome, SUCCESS};
use super::output::{DRY_RUN, list, note, prompt, table};
use crate::admin::users::{MECHANISMS, User, mechanism_name};
use crate::admin::values::names;

/// The subcommands of `corelog user`.
#[derive(Debug, Subcommand)]
pub enum UserCommand {
    /// List the SCRAM users
    List,
    /// Create a SCRAM user or change its password. Asks for the password
    Set {
        /// The user's name
        #[arg(value_parser = NonEmptyStringValueParser::new())]
        name: String,
        /// Read the password from this file, or from standard input with -
        #[arg(long, value_name = "FILE")]
        password_file: Option<PathBuf>,
        /// Set the password only for SCRAM-SHA-256 or SCRAM-SHA-512 [default: both]
        #[arg(long, value_name = "MECHANISM", value_parser = mechanism)]
        mechanism: Option<ScramMechanism>,
        /// Show the effect, but change nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// Delete a SCRAM user. Its ACLs, quotas and open connections remain
    Delete {
        /// The user's name
        name: String,
        /// Delete only the password for SCRAM-SHA-256 or SCRAM-SHA-512 [default: both]
        #[arg(long, value_name = "MECHANISM", value_parser = mechanism)]
        mechanism: Option<ScramMechanism>,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

fn mechanism(text: &str) -> Result<ScramMechanism, String> {
    let found = MECHANISMS.into_iter().find(|it| mechanism_name(it).eq_ignore_ascii_case(text));
    found.ok_or("expected SCRAM-SHA-256 or SCRAM-SHA-512".to_owned())
}

fn mechanisms(user: &User) -> String {
    list(user.mechanisms.iter().map(mechanism_name))
}

pub(super) fn run(Family { command, client }: Family<UserCommand>) -> Outcome {
    let admin = client.connect()?;
    match command {
        UserCommand::List => client.print(&admin.users()?, |users| match users.is_empty() {
            true => "There are no SCRAM users. Create one with `corelog user set NAME`.".to_owned(),
            false => table(["USER", "MECHANISMS"], users.iter().map(|user| [user.name.clone(), mechanisms(user)])),
        }),
        UserCommand::Set { name, password_file, mechanism, dry_run } => {
            // This also reports an unreachable cluster before the password is typed.
            let users = admin.users()?;
            let name = names::account(&name, |name| users.iter().any(|user| user.name == name));
            let name = name.map_err(|reason| Failure::usage(format!("The name is invalid: {reason}")))?;
            let old = users.into_iter().find(|user| user.name == name);
            let user = User { name, mechanisms: mechanism.map_or(MECHANISMS.to_vec(), |it| vec![it]) };
            if !dry_run {
                admin.set_user(&user, &read_password(password_file.as_deref())?)?;
            }
            for other in old.iter().flat_map(|old| &old.mechanisms).filter(|it| !user.mechanisms.contains(it)) {
                note(&format!("corelog: the user's password for {} remains valid.", mechanism_name(other)));
            }
            let subject = format!("user {} ({})", user.name, mechanisms(&user));
            client.print(&json!({ "user": user, "is_new": old.is_none(), "dry_run": dry_run }), |_| {
                match (&old, dry_run) {
                    (None, false) => format!("Created {subject}."),
                    (Some(_), false) => format!("Changed the password of {subject}."),
                    (None, true) => format!("This would create {subject}.\n{DRY_RUN}"),
                    (Some(_), true) => format!("This would change the password of {subject}.\n{DRY_RUN}"),
                }
            });
        }
        UserCommand::Delete { name, mechanism, confirm } => {
            let name = names::account(&name, |name| admin.user(name).is_ok()).unwrap_or(name);
            let mut user = admin.user(&name)?;
            user.mechanisms.retain(|it| mechanism.is_none_or(|only| only == *it));
            if user.mechanisms.is_empty() {
                return Err(format!("User {name} has no password for this mechanism; see `corelog user list`").into());
            }
            let subject = format!("user {name} ({})", mechanisms(&user));
            if confirm.confirm(&format!("Delete {subject}?"))? {
                admin.delete_user(&user)?;
            }
            client.print(&json!({ "user": user, "dry_run": confirm.dry_run }), |_| match confirm.dry_run {
                true => format!("This would delete {subject}.\n{DRY_RUN}"),
                false => format!("Deleted {subject}."),
            });
        }
    }
    SUCCESS
}

fn read_password(file: Option<&Path>) -> Result<String, Failure> {
    let ask = |question| {
        prompt(question);
        Term::stderr().read_secure_line().map_err(|error| format!("Cannot read the password: {error}"))
    };
    let password = match file {
        Some(file) => only_password(file, &read_input(file)?)?.to_owned(),
        None if !(io::stdin().is_terminal() && io::stderr().is_terminal()) => {
            return Err(Failure::usage("There is no terminal to ask for the password; pass --password-file FILE or -"));
        }
        None => {
            let password = ask("Password:")?;
            if password != ask("Repeat the password:")? {
                return Err("The passwords differ; nothing was changed".into());
            }
            password
        }
    };
    if password.is_empty() {
        return Err("The password must not be empty; nothing was changed".into());
    }
    Ok(password)
}
