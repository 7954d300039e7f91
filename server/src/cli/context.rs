//! The `corelog context` subcommands.

use clap::Subcommand;
use clap::builder::NonEmptyStringValueParser;
use credentials::client::Credentials;
use credentials::contexts::{Context, Contexts};

use super::args::Family;
use super::outcome::{Failure, Outcome, SUCCESS};
use super::output::{list, or_dash, table};

/// The subcommands of `corelog context`. Each prints the contexts as they are afterwards.
#[derive(Debug, Subcommand)]
pub enum ContextCommand {
    /// List the contexts
    List,
    /// Save the -b and --command-config of this command under a name
    Set {
        /// The name of the context
        #[arg(value_parser = NonEmptyStringValueParser::new())]
        name: String,
        /// Also make it the current context
        #[arg(long = "use")]
        is_current: bool,
    },
    /// Make a context the current one, which commands without -b use
    Use {
        /// The name of the context
        #[arg(value_name = "CONTEXT", required_unless_present = "none")]
        name: Option<String>,
        /// Have no current context, so that commands connect to 127.0.0.1:9092
        #[arg(long, conflicts_with = "name")]
        none: bool,
    },
    /// Delete a context
    Delete {
        /// The name of the context
        #[arg(value_name = "CONTEXT")]
        name: String,
    },
}

pub(super) fn run(Family { command, client }: Family<ContextCommand>) -> Outcome {
    let contexts = match command {
        ContextCommand::List => Contexts::read()?,
        ContextCommand::Set { name, is_current } => {
            if client.cluster.bootstrap_server.is_empty() {
                return Err(Failure::usage("Pass the cluster's address as -b HOST:PORT"));
            }
            let file = client.cluster.command_config.as_deref();
            file.map(Credentials::read).transpose()?;
            let command_config = file.map(std::path::absolute).transpose().map_err(|error| error.to_string())?;
            Contexts::update(|all| {
                all.contexts.insert(
                    name.clone(),
                    Context { bootstrap: client.cluster.bootstrap_server.clone(), command_config },
                );
                all.current = is_current.then_some(name).or(all.current.take());
                Ok(())
            })?
        }
        ContextCommand::Use { name, .. } => Contexts::update(|all| {
            all.current = name;
            all.select(None).map(drop)
        })?,
        ContextCommand::Delete { name } => Contexts::update(|all| {
            all.select(Some(&name))?;
            all.contexts.remove(&name);
            all.current.take_if(|current| *current == name);
            Ok(())
        })?,
    };
    client.print(&contexts, render);
    SUCCESS
}

fn render(all: &Contexts) -> String {
    if all.contexts.is_empty() {
        return "There are no contexts. Save one with `corelog context set NAME -b HOST:PORT`.".to_owned();
    }
    let rows = all.contexts.iter().map(|(name, it)| {
        let current = if all.current.as_ref() == Some(name) { "*" } else { "" };
        [
            current.to_owned(),
            name.clone(),
            list(&it.bootstrap),
            or_dash(it.command_config.as_ref().map(|it| it.display())),
        ]
    });
    table(["CURRENT", "CONTEXT", "BOOTSTRAP", "COMMAND CONFIG"], rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_saved_file_matches_the_golden_file() {
        engine_runtime::link::golden::JsonSamples::default().with::<Contexts>("contexts.json").check("contexts-file");
    }
}
