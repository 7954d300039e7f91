//! Finds and reads the files of `corelog apply`, and joins them into one wanted state.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use toml::Spanned;

use super::tables::{AclTable, File, QuotaTable, TopicTable};
use crate::admin::acls::Acl;
use crate::admin::quotas::{Quota, QuotaEntity, describe_entity};
use crate::admin::topics::TopicSpec;
use crate::cli::args::read_input;
use crate::config::describe_toml_error;

/// The topics, ACLs and quotas of files.
#[derive(Debug, Default, PartialEq, serde::Serialize)]
pub(in crate::cli) struct State {
    /// Each topic once, in the order of the files.
    pub topics: Vec<TopicSpec>,
    pub acls: BTreeSet<Acl>,
    /// Each entity once, in the order of the files.
    pub quotas: Vec<Quota>,
}

/// Reads files, and the `.toml` files in and below directories.
pub(super) fn read(paths: &[PathBuf]) -> Result<State, String> {
    let mut files = Vec::new();
    for path in paths {
        let known = files.len();
        find_files(path, &mut BTreeSet::new(), &mut files)?;
        if files.len() == known {
            return Err(format!("The directory {} has no file whose name ends in .toml", path.display()));
        }
    }
    let mut seen = BTreeSet::new();
    files.retain(|file| seen.insert(file.canonicalize().unwrap_or_else(|_| file.clone())));
    let mut reader = Reader::default();
    for file in &files {
        reader
            .add(file, &read_input(file)?)
            .map_err(|reason| format!("The file {} is invalid: {reason}", file.display()))?;
    }
    Ok(reader.state)
}

/// Parses the text of one file.
pub(in crate::cli) fn parse(text: &str) -> Result<State, String> {
    let mut reader = Reader::default();
    reader.add(Path::new(""), text).map(|()| reader.state)
}

/// Skips hidden entries, such as `.git`, and the `visited` directories, to which a symbolic link can lead back.
fn find_files(path: &Path, visited: &mut BTreeSet<PathBuf>, files: &mut Vec<PathBuf>) -> Result<(), String> {
    if path == Path::new("-") || !path.is_dir() {
        files.push(path.to_owned());
        return Ok(());
    }
    let unreadable = |error| format!("The directory {} cannot be read: {error}", path.display());
    if !visited.insert(path.canonicalize().map_err(unreadable)?) {
        return Ok(());
    }
    let names = fs::read_dir(path).and_then(|entries| entries.map(|entry| Ok(entry?.file_name())).collect());
    let names: BTreeSet<_> = names.map_err(unreadable)?;
    for entry in names.iter().filter(|name| !name.as_encoded_bytes().starts_with(b".")).map(|name| path.join(name)) {
        // A broken link may stand for a directory of files, whose ACLs must not be pruned.
        let metadata = entry.metadata().map_err(|error| format!("{} cannot be read: {error}", entry.display()))?;
        if metadata.is_dir() || entry.extension().is_some_and(|it| it.eq_ignore_ascii_case("toml")) {
            find_files(&entry, visited, files)?;
        }
    }
    Ok(())
}

#[derive(Default)]
struct Reader<'a> {
    state: State,
    /// The file that lists each topic.
    topic_files: BTreeMap<String, &'a Path>,
    /// The file that lists each quota.
    quota_files: BTreeMap<QuotaEntity, &'a Path>,
}

impl<'a> Reader<'a> {
    fn add(&mut self, path: &'a Path, text: &str) -> Result<(), String> {
        let file: File = toml::from_str(text).map_err(|error| {
            let is_single = error.message() == "invalid type: map, expected a sequence";
            describe_toml_error(text, &error) + if is_single { "; write two brackets, as in [[topic]]" } else { "" }
        })?;
        // A script that has failed leaves an empty file, which must neither count as applied nor prune anything.
        if file.topic.is_none() && file.acl.is_none() && file.quota.is_none() {
            return Err(
                "it lists no topics, ACLs or quotas; expected tables [[topic]], [[acl]] or [[quota]]".to_owned()
            );
        }
        let listed_twice = |subject: String, first: &Path| match first == path {
            true => format!("{subject} is listed twice"),
            false => format!("{subject} is listed twice, first in {}", first.display()),
        };
        for_each_table(text, file.topic, |table: TopicTable| {
            let spec = table.spec()?;
            if let Some(first) = self.topic_files.insert(spec.name.clone(), path) {
                return Err(listed_twice(format!("the topic {}", spec.name), first));
            }
            self.state.topics.push(spec);
            Ok(())
        })?;
        for_each_table(text, file.acl, |table: AclTable| table.acls().map(|acls| self.state.acls.extend(acls)))?;
        for_each_table(text, file.quota, |table: QuotaTable| {
            let quota = table.quota()?;
            if let Some(first) = self.quota_files.insert(quota.entity.clone(), path) {
                return Err(listed_twice(format!("the quota for {}", describe_entity(&quota.entity)), first));
            }
            self.state.quotas.push(quota);
            Ok(())
        })
    }
}

/// Calls `add` with each table. An error gets the number of the table's first line in `text`.
fn for_each_table<T>(
    text: &str,
    tables: Option<Vec<Spanned<T>>>,
    mut add: impl FnMut(T) -> Result<(), String>,
) -> Result<(), String> {
    tables.into_iter().flatten().try_for_each(|table| {
        let start = table.span().start;
        add(table.into_inner()).map_err(|reason| format!("line {}: {reason}", 1 + text[..start].matches('\n').count()))
    })
}
