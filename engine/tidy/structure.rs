//! The structure rules: layers, import cycles, and where sockets and threads may be created.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use crate::root;

/// The source folders of the engine's crates.
const ENGINE_SOURCES: [&str; 7] = [
    "engine/runtime/src",
    "engine/metadata/src",
    "engine/coordinator/src",
    "engine/control/src",
    "engine/replication/src",
    STORAGE,
    "engine/src",
];
const STORAGE: &str = "engine/storage/src";

/// The libraries below `engine` whose modules are in [`LAYERS`].
const LOWER_CRATES: [&str; 7] = [
    "wire",
    "engine_runtime",
    "engine_metadata",
    "engine_coordinator",
    "engine_control",
    "engine_replication",
    "engine_storage",
];

/// The engine's layers, lowest first. A module may use only modules of lower layers, not of its own layer.
const LAYERS: &[&[&str]] = &[
    &["costs", "record", "protocol", "limits", "planted", "golden", "version"],
    &["memory"],
    &["stats"],
    &["io"],
    &["link"],
    &["ids", "offsets", "scram"],
    &["metadata", "fetching", "coordinator"],
    &["controller", "log", "sharing"],
    &["quorum", "replication", "remote"],
    &["shard"],
    &["node"],
    &["inspect", "invariants", "mirror"],
];

/// The crates whose root is a layer, with that layer and with the crate's modules that are layers of their own.
const LAYER_CRATES: [(&str, &[&str]); 3] =
    [("metadata", &[]), ("coordinator", &["fetching", "sharing"]), ("replication", &["offsets"])];

/// The folders of `engine/storage/src/log`, lowest first. A folder may import only from the folders before it.
const LOG_FOLDERS: &[&str] = &["journal", "producers", "segment", "recovery", "partition", "maintenance"];

/// The entries of `engine/storage/src/shard`, lowest first. An entry may import only from the entries before it. The
/// length is the limit: a new file belongs in one of these folders.
const SHARD_LAYERS: [&str; 12] = [
    "message",
    "partition",
    "context",
    "disk",
    "fetch",
    "reports",
    "maintenance",
    "coordinator",
    "share_partitions",
    "replicas",
    "produce",
    "apply",
];

pub(crate) fn sources(dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).expect("a source folder");
    let paths = entries.map(|entry| entry.expect("an entry").path());
    paths.flat_map(|path| if path.is_dir() { sources(&path) } else { vec![path] }).collect()
}

/// Returns a file's source without comment lines and `#[cfg(test)]` items.
pub(crate) fn code_of(file: &Path) -> String {
    let text = std::fs::read_to_string(file).expect("a source file");
    let is_code = |line: &&str| !line.trim_start().starts_with("//");
    let text: String = text.lines().filter(is_code).flat_map(|line| [line, "\n"]).collect();
    without_test_items(&text)
}

fn without_test_items(text: &str) -> String {
    let mut code = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once("#[cfg(test)]") {
        code.push_str(before);
        rest = &after[end_of_item(after)..];
    }
    code + rest
}

/// Returns the length of the first item in `text`, up to its semicolon or closing brace.
fn end_of_item(text: &str) -> usize {
    let mut depth = 0;
    for (at, c) in text.char_indices() {
        match c {
            ';' if depth == 0 => return at + 1,
            '{' => depth += 1,
            '}' => depth -= 1,
            _ => continue,
        }
        if depth == 0 {
            return at + 1;
        }
    }
    text.len()
}

/// True if `file`, which is in the folder `source`, is Rust code and not a module of tests.
pub(crate) fn is_product_source(source: &Path, file: &Path) -> bool {
    let path = file.strip_prefix(source).expect("the file is inside the source folder");
    let is_test = path.with_extension("").iter().any(|part| part.to_string_lossy().ends_with("tests"));
    !is_test && path.extension().is_some_and(|extension| extension == "rs")
}

fn manifest(package: &str) -> String {
    std::fs::read_to_string(root().join(package).join("Cargo.toml")).expect("a package has a manifest")
}

/// Returns the folder of each package in the workspace, except those that have only tests.
fn packages() -> Vec<String> {
    let manifest = manifest("");
    let (_, rest) = manifest.split_once("\nmembers = [").expect("the workspace lists its members");
    let (list, _) = rest.split_once(']').expect("the list ends");
    let members = list.split('"').skip(1).step_by(2);
    let packages: Vec<_> = members.filter(|it| root().join(it).join("src").is_dir()).collect();
    assert!(packages.len() > 10, "the members were not recognized: {packages:?}");
    packages.into_iter().map(str::to_owned).collect()
}

/// Returns a path within a crate so that it begins with its layer. `origin` is the crate's name or source folder.
fn with_layer(origin: &str, mut path: Vec<String>) -> Vec<String> {
    let is_origin = |layer: &str| origin == format!("engine_{layer}") || origin == format!("engine/{layer}/src");
    if let Some((layer, others)) = LAYER_CRATES.iter().find(|(layer, _)| is_origin(layer))
        && !path.first().is_some_and(|first| others.contains(&first.as_str()))
    {
        path.insert(0, (*layer).to_owned());
    }
    path
}

/// Returns the code of each non-test module under `folder`, by module path.
fn modules(folder: &str) -> BTreeMap<Vec<String>, String> {
    let source = root().join(folder);
    let mut modules = BTreeMap::new();
    for file in sources(&source) {
        let path = file.strip_prefix(&source).expect("the file is inside the source folder").with_extension("");
        let mut parts: Vec<String> = path.iter().map(|part| part.to_string_lossy().into_owned()).collect();
        if !is_product_source(&source, &file) || parts == ["main"] {
            continue;
        }
        parts.pop_if(|last| *last == "mod" || *last == "lib");
        modules.insert(parts, code_of(&file));
    }
    modules
}

/// Returns the `crate::` and `super::` paths used in module `here`, resolved from the crate root.
fn referenced_paths(code: &str, here: &[String]) -> Vec<Vec<String>> {
    let mut found = Vec::new();
    for (at, root) in code.match_indices("crate::").chain(code.match_indices("super::")) {
        let is_start = !code[..at].ends_with(|c: char| c.is_alphanumeric() || c == '_' || c == ':');
        let from = if root == "crate::" { &[][..] } else { &here[..here.len().saturating_sub(1)] };
        if is_start {
            collect(&code[at + root.len()..], from.to_vec(), &mut found);
        }
    }
    found
}

/// Returns the paths in `code` that begin with another crate of the engine, each with its layer in place of that crate.
fn paths_in_other_crates(code: &str) -> Vec<Vec<String>> {
    let mut found = Vec::new();
    for name in LOWER_CRATES {
        let prefix = format!("{name}::");
        let mut paths = Vec::new();
        for (at, _) in code.match_indices(&prefix) {
            collect(&code[at + prefix.len()..], Vec::new(), &mut paths);
        }
        found.extend(paths.into_iter().map(|path| with_layer(name, path)));
    }
    found
}

/// Parses the path or brace group at the start of `text` and adds each result, prefixed with `path`, to `found`.
fn collect(text: &str, mut path: Vec<String>, found: &mut Vec<Vec<String>>) {
    if let Some(group) = text.strip_prefix('{') {
        let mut depth = 0;
        let mut begun = 0;
        for (at, c) in group.char_indices() {
            if depth == 0 && matches!(c, ',' | '}') {
                collect(group[begun..at].trim_start(), path.clone(), found);
                begun = at + 1;
            }
            match c {
                '}' if depth == 0 => return,
                '{' => depth += 1,
                '}' => depth -= 1,
                _ => {}
            }
        }
        return;
    }
    let name: String = text.chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect();
    let rest = &text[name.len()..];
    match name.as_str() {
        "" | "self" => {}
        "super" => drop(path.pop()),
        _ => path.push(name),
    }
    match rest.strip_prefix("::") {
        Some(rest) => collect(rest, path, found),
        None => found.push(path),
    }
}

#[test]
fn layers_point_one_way() {
    let rank = |module: &str| LAYERS.iter().position(|layer| layer.contains(&module));
    let mut wrong = Vec::new();
    for source in ENGINE_SOURCES {
        for (module, code) in modules(source) {
            let within = referenced_paths(&code, &module).into_iter().map(|path| with_layer(source, path));
            let here = with_layer(source, module);
            let Some(top) = here.first() else { continue };
            let own = rank(top).unwrap_or_else(|| panic!("the top-level module {top} must be listed in LAYERS"));
            for path in within.chain(paths_in_other_crates(&code)) {
                let used = path.first().map(String::as_str).unwrap_or_default();
                if used != top && rank(used).is_some_and(|used| used >= own) {
                    wrong.push(format!("{} uses {}", here.join("::"), path.join("::")));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// An import of another crate's module in `lib.rs` would let every file name that module as `crate::module`.
#[test]
fn crate_roots_do_not_hide_other_crates() {
    for package in packages() {
        let Some(code) = modules(&format!("{package}/src")).remove(&Vec::new()) else { continue };
        let mut hidden = paths_in_other_crates(&code);
        hidden.retain(|path| path.len() == 1 && LAYERS.concat().contains(&path[0].as_str()));
        assert!(hidden.is_empty(), "{package}/src/lib.rs imports {hidden:?}; name the real crate in each file instead");
    }
}

/// Maps each name that the `mod.rs` of `top` imports or re-exports from one of its `folders` to that folder.
fn reexports<'a>(code: &'a str, top: &str, folders: &[&str]) -> BTreeMap<&'a str, &'a str> {
    let mut origins = BTreeMap::new();
    for (_, import) in code.split(';').filter_map(|statement| statement.split_once("use ")) {
        let import = import.trim_start_matches(&format!("crate::{top}::")).trim_start_matches("self::");
        assert!(!import.contains('*') && !import.starts_with('{'), "expected named items of one folder: {import}");
        let Some(folder) = import.split("::").next().filter(|first| folders.contains(first)) else { continue };
        // The last word of an item is its name or its alias.
        let names =
            import.split(',').filter_map(|item| item.rsplit([' ', '\n', ':', '{', '}']).find(|word| !word.is_empty()));
        origins.extend(names.map(|name| (name, folder)));
    }
    origins
}

/// Asserts that the module `top` of the storage crate consists of `folders`, and that none imports from a later one.
fn assert_layered(top: &str, folders: &[&str]) {
    let modules = modules(STORAGE);
    let reexports = reexports(&modules[&vec![top.to_owned()]], top, folders);
    assert!(!reexports.is_empty(), "the imports of {top}/mod.rs were not recognized");
    let rank = |name: &str| folders.iter().position(|folder| *folder == name);
    let mut violations = Vec::new();
    for (here, code) in modules.iter().filter(|(here, _)| here.len() > 1 && here[0] == top) {
        let own = rank(&here[1]).unwrap_or_else(|| panic!("{top}::{} belongs in one of {folders:?}", here[1]));
        for path in referenced_paths(&code.replace(&format!("pub(in crate::{top})"), ""), here) {
            let is_allowed = match path.as_slice() {
                // Importing `top` itself or `top::*` would hide which folders are used.
                [first] => first != top,
                [first, name, ..] if first == top => {
                    let folder = reexports.get(name.as_str()).copied().unwrap_or(name);
                    rank(folder).is_none_or(|used| used <= own)
                }
                _ => true,
            };
            if !is_allowed {
                violations.push(format!("{} uses {}", here.join("::"), path.join("::")));
            }
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

#[test]
fn log_folders_import_only_from_lower_folders() {
    assert_layered("log", LOG_FOLDERS);
}

#[test]
fn shard_folders_import_only_from_lower_folders() {
    assert_layered("shard", &SHARD_LAYERS);
}

/// True if `code` contains `name` as a whole identifier.
fn has_identifier(code: &str, name: &str) -> bool {
    code.split(|c| !is_in_identifier(c)).any(|word| word == name)
}

/// True if `code` has an `impl` block for the type `name`. Trait implementations count too.
fn implements(code: &str, name: &str) -> bool {
    let mut headers = code.split("\nimpl").skip(1).filter_map(|block| block.split('{').next());
    headers.any(|header| header.trim_end().rsplit([' ', ':']).next() == Some(name))
}

/// Below `shard/`, only a module that implements `Shard` may name the type, and no service's module may implement it.
#[test]
fn services_do_not_take_a_shard() {
    let mut wrong = Vec::new();
    for (module, code) in modules("engine/storage/src/shard") {
        let Some(folder) = module.first() else { continue };
        let path = format!("shard::{}", module.join("::"));
        let is_allowed = ["apply", "produce"].contains(&folder.as_str()) && implements(&code, "Shard");
        if !is_allowed && has_identifier(&code, "Shard") {
            wrong.push(path);
        }
    }
    assert!(wrong.is_empty(), "these modules name `Shard`; pass a lower service or an upcall instead: {wrong:?}");
}

/// Maps each module to the other modules that it uses.
type Imports = BTreeMap<Vec<String>, BTreeSet<Vec<String>>>;

/// Returns the imports between the files under `folder`, which is the root of a crate. A module's use of its own
/// submodules counts only if the path starts with `crate::`.
fn imports(folder: &str) -> Imports {
    let modules = modules(folder);
    let module_of = |path: &Vec<String>| -> Option<Vec<String>> {
        (1..=path.len()).rev().map(|len| path[..len].to_vec()).find(|path| modules.contains_key(path))
    };
    let uses = |here: &Vec<String>, code: &String| -> BTreeSet<Vec<String>> {
        referenced_paths(code, here).iter().filter_map(module_of).filter(|used| used != here).collect()
    };
    modules.iter().map(|(here, code)| (here.clone(), uses(here, code))).collect()
}

/// Returns the groups of modules in which each module uses all others, directly or indirectly.
fn cycles(imports: &Imports) -> BTreeSet<Vec<String>> {
    let reachable_from = |start| {
        let mut reached = BTreeSet::new();
        let mut pending = vec![start];
        while let Some(module) = pending.pop() {
            pending.extend(imports.get(module).into_iter().flatten().filter(|used| reached.insert(*used)));
        }
        reached
    };
    let reachable: BTreeMap<_, _> = imports.keys().map(|module| (module, reachable_from(module))).collect();
    let mut cycles = BTreeSet::new();
    for (module, reached) in &reachable {
        let leads_back = |other: &&&Vec<String>| reachable.get(**other).is_some_and(|it| it.contains(module));
        cycles.insert(reached.iter().filter(leads_back).map(|other| other.join("::")).collect());
    }
    cycles.remove(&Vec::new());
    cycles
}

#[test]
fn cycles_are_found() {
    let module = |name: char| vec![name.to_string()];
    let edges = [('a', "b"), ('b', "cd"), ('c', "a"), ('d', "e"), ('f', "a")];
    let imports = edges.map(|(from, to)| (module(from), to.chars().map(module).collect())).into();
    assert_eq!(Vec::from_iter(cycles(&imports)), [["a", "b", "c"]]);
}

#[test]
fn top_level_modules_have_no_cycles() {
    let mut wrong = Vec::new();
    for package in packages() {
        let mut top_level = Imports::new();
        let source = format!("{package}/src");
        let top = |module: Vec<String>| with_layer(&source, module)[..1].to_vec();
        for (module, used) in imports(&source).into_iter().filter(|(module, _)| !module.is_empty()) {
            let own = top(module);
            let others = Vec::from_iter(used.into_iter().map(top).filter(|used| *used != own));
            top_level.entry(own).or_default().extend(others);
        }
        wrong.extend(cycles(&top_level).iter().map(|cycle| format!("{package}: {}", cycle.join(", "))));
    }
    assert!(wrong.is_empty(), "these modules import each other:\n{}", wrong.join("\n"));
}

/// Returns the folders of the workspace's packages that `package` or its tests need, directly or indirectly.
fn needed_packages(package: &str) -> BTreeSet<String> {
    let workspace = manifest("");
    let folder_of = |name: &str| {
        let (_, rest) = workspace.split_once(&format!("\n{name} = {{ path = \""))?;
        rest.split('"').next()
    };
    let mut needed = BTreeSet::from([package.to_owned()]);
    let mut pending = vec![package];
    while let Some(next) = pending.pop() {
        let manifest = manifest(next);
        assert!(!manifest.contains("{ path"), "{next} must take its dependencies from the workspace");
        let folders = manifest.lines().filter_map(|line| folder_of(line.split(['.', ' ']).next()?));
        pending.extend(folders.filter(|folder| needed.insert((*folder).to_owned())));
    }
    needed.remove(package);
    needed
}

/// Crates that do not need each other compile in parallel, and a change in one does not rebuild the other.
#[test]
fn crates_depend_only_on_what_they_may_know() {
    let allowed: [(&str, &[&str]); 6] = [
        ("loadgen", &["engine/client", "engine/credentials", "engine/runtime", "engine/units", "engine/wire"]),
        ("engine/metadata", &["engine/runtime", "engine/wire"]),
        ("engine/coordinator", &["engine/runtime", "engine/wire"]),
        ("engine/control", &["engine/metadata", "engine/runtime", "engine/wire"]),
        ("engine/replication", &["engine/metadata", "engine/runtime", "engine/wire"]),
        (
            "engine/storage",
            &["engine/coordinator", "engine/metadata", "engine/replication", "engine/runtime", "engine/wire"],
        ),
    ];
    for (package, allowed) in allowed {
        assert_eq!(Vec::from_iter(needed_packages(package)), allowed, "the dependencies of {package}");
    }
}

#[test]
fn files_of_the_shard_and_the_remote_tier_have_no_cycles() {
    let mut imports = imports(STORAGE);
    imports.retain(|module, _| module.first().is_some_and(|top| top == "shard" || top == "remote"));
    assert!(imports.len() > 50, "only {} files were found", imports.len());
    assert_eq!(cycles(&imports), BTreeSet::new(), "these files import each other; move their shared types down");
}

#[test]
fn server_modules_have_no_cycles() {
    for imports in ["server/src", "server/broker/src"].map(imports) {
        assert!(imports.values().map(BTreeSet::len).sum::<usize>() > 100, "the parser found too few dependencies");
        assert_eq!(cycles(&imports), BTreeSet::new());
    }
}

/// Beginnings of the names of configs that the code reads under a name which it builds from parts.
const COMPOSED_CONFIG_NAMES: [&str; 4] = [
    "controller.quota.window.",
    "quota.window.",
    "sasl.oauthbearer.allow.unverified.",
    "sasl.oauthbearer.jwks.endpoint.re",
];

/// Configs whose only effect is that their constraint rejects the classes of Kafka plugins.
const CONSTRAINT_ONLY_CONFIGS: [&str; 2] =
    ["sasl.oauthbearer.jwt.validator.class", "sasl.server.callback.handler.class"];

#[test]
fn every_supported_broker_config_is_read() {
    let is_product = |file: &PathBuf| {
        let path = file.strip_prefix(root()).expect("the file is inside the workspace");
        let has_part = |name: &str| path.iter().any(|part| part.to_string_lossy().contains(name));
        file.extension().is_some_and(|extension| extension == "rs") && has_part("src") && !has_part("tests")
    };
    let files = ["engine", "server"].into_iter().flat_map(|folder| sources(&root().join(folder))).filter(is_product);
    let (tables, others): (Vec<_>, Vec<_>) = files.partition(|file| file.ends_with("broker_configs/table.rs"));
    let table = code_of(tables.first().expect("the table of broker configs exists"));
    let code: String = others.iter().map(|file| code_of(file)).collect();
    let names: Vec<_> = table.split("supported(\"").skip(1).filter_map(|row| row.split('"').next()).collect();
    assert!(names.len() > 100, "the rows of the table were not recognized");
    let is_read = |name: &str| {
        code.contains(&format!("\"{name}\""))
            || COMPOSED_CONFIG_NAMES.iter().any(|start| name.starts_with(start))
            || CONSTRAINT_ONLY_CONFIGS.contains(&name)
    };
    let unread: Vec<_> = names.into_iter().filter(|name| !is_read(name)).collect();
    assert!(unread.is_empty(), "no code reads these configs; read them, or define them as `ignored`: {unread:?}");
}

/// The handlers of the HTTP API must ask the brokers with the caller's identity, or they would bypass the ACLs.
#[test]
fn http_handlers_cannot_reach_the_state_of_the_broker() {
    let state = ["BrokerConfig", "SharedState", "CoreStats", "MetadataImage", "LocalNode", "Security"];
    let mut wrong = Vec::new();
    for file in sources(&root().join("server/src/http/api")).iter().filter(|file| !file.ends_with("service.rs")) {
        let code = code_of(file);
        let names = state.iter().filter(|name| has_identifier(&code, name));
        wrong.extend(names.map(|name| format!("{} names {name}", file.display())));
    }
    assert!(wrong.is_empty(), "use the admin client instead:\n{}", wrong.join("\n"));
}

#[test]
fn no_handler_bypasses_the_check_of_the_acls() {
    // A block of producer ids belongs to the broker, not to a client.
    let is_exempt = |file: &PathBuf| file.ends_with("changes.rs") || file.ends_with("producer_ids.rs");
    for file in sources(&root().join("server/broker/src/handlers")).iter().filter(|file| !is_exempt(file)) {
        let code = code_of(file).replace(".controller(ControllerRequest::DescribeQuorum)", "");
        for call in [".controller(", "ensure_topic("] {
            assert!(!code.contains(call), "{} must use handlers::changes, not {call}", file.display());
        }
    }
}

/// Returns true if `text` has a doc comment with a code block that rustdoc would run.
fn has_doctest(text: &str) -> bool {
    let comments = text.lines().map(str::trim_start).filter_map(|it| it.strip_prefix("///").or(it.strip_prefix("//!")));
    let mut openings = comments.filter_map(|line| line.trim().strip_prefix("```")).step_by(2);
    openings.any(|language| ["", "rust", "no_run", "should_panic", "compile_fail"].contains(&language))
}

/// A manifest saves a build with `test = false` or `doctest = false`. Cargo would then skip a new test without a word.
#[test]
fn no_test_is_in_a_target_that_is_not_tested() {
    let read = |file: &Path| std::fs::read_to_string(file).expect("a text file");
    let workspace = read(&root().join("Cargo.toml"));
    let members = workspace.split("members = [").nth(1).and_then(|list| list.split(']').next()).expect("a list");
    let mut checked_files = 0;
    for package in members.split('"').skip(1).step_by(2).map(|member| root().join(member)) {
        for section in read(&package.join("Cargo.toml")).split("\n[") {
            let files = match section.split_once("\npath = \"").and_then(|(_, rest)| rest.split('"').next()) {
                _ if section.starts_with("lib]") => sources(&package.join("src")),
                Some(path) if section.starts_with("[bin]]") => vec![package.join(path)],
                _ => continue,
            };
            for file in files.iter().filter(|file| file.extension().is_some_and(|extension| extension == "rs")) {
                let text = read(file);
                let is_skipped = section.contains("\ntest = false") && text.contains("#[test]")
                    || section.contains("\ndoctest = false") && has_doctest(&text);
                assert!(!is_skipped, "{} has a test that its Cargo.toml keeps from running", file.display());
                checked_files += 1;
            }
        }
    }
    assert!(checked_files > 200, "the targets in the manifests were not recognized");
}

/// Paths that may use standard library sockets and threads: the `Io` backend, the helper threads, and the admin client
/// with its connections for the HTTP API. None of the last two runs on a core.
const MAY_BYPASS_IO: [&str; 19] = [
    "server/src/resident_code.rs",
    "server/src/host/affinity.rs",
    "server/src/cli/interrupt.rs",
    "server/src/registry/workers/child.rs",
    "server/src/runtime.rs",
    "server/broker/src/run/sampler.rs",
    "server/src/gateway/connector.rs",
    "server/src/admin/routing.rs",
    "server/src/admin/connection.rs",
    "engine/runtime/src/io/driver",
    "engine/runtime/src/io/linux",
    "engine/runtime/src/io/system.rs",
    "server/broker/src/logging.rs",
    "server/src/host/disk_iops.rs",
    "server/src/remote_store/tests.rs",
    "server/src/supervisor.rs",
    "server/src/http/connections.rs",
    "server/src/http/server.rs",
    "server/src/http/api/advertised.rs",
];

#[test]
fn only_listed_modules_bypass_io() {
    let mut wrong = Vec::new();
    let is_broker = |package: &String| package.starts_with("server") || package == "engine/client";
    let others = packages().into_iter().filter(is_broker).map(|package| package + "/src");
    for file in
        ENGINE_SOURCES.map(str::to_owned).into_iter().chain(others).flat_map(|folder| sources(&root().join(folder)))
    {
        let code = code_of(&file);
        let path = file.strip_prefix(root()).expect("the file is inside the workspace");
        let uses = ["TcpListener", "TcpStream", "UdpSocket", "thread::Builder", "spawn_background_thread("];
        if !MAY_BYPASS_IO.iter().any(|allowed| path.starts_with(allowed)) && uses.iter().any(|used| code.contains(used))
        {
            wrong.push(path.display().to_string());
        }
    }
    assert!(wrong.is_empty(), "{wrong:?}");
}

/// Applies `find` to the product code of all packages, and returns each finding with the path of its file.
fn find_in_product_code(find: fn(&str) -> Vec<&str>) -> Vec<String> {
    let mut found = Vec::new();
    for source in packages().iter().map(|package| root().join(package).join("src")) {
        for file in sources(&source).iter().filter(|file| is_product_source(&source, file)) {
            let path = file.strip_prefix(root()).expect("the file is inside the workspace");
            found.extend(find(&code_of(file)).iter().map(|finding| format!("{}: {finding}", path.display())));
        }
    }
    found
}

/// Returns `text` up to the first `end` outside brackets, or up to the bracket that closes around `text`.
fn up_to<'a>(text: &'a str, end: &str) -> &'a str {
    let mut depth = 0;
    for (at, c) in text.char_indices() {
        match c {
            _ if depth == 0 && text[at..].starts_with(end) => return &text[..at],
            ')' | ']' | '}' if depth == 0 => return &text[..at],
            ')' | ']' | '}' => depth -= 1,
            '(' | '[' | '{' => depth += 1,
            _ => {}
        }
    }
    text
}

fn is_in_identifier(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// Returns the arguments of `or` and `race` that sleep and then complete. An argument that names a local stands for the
/// local's value. A future that loops or ends with `pending()` does periodic or delayed work, and is no timeout.
fn hand_built_timeouts(code: &str) -> Vec<&str> {
    let is_timer = |future: &str| {
        let never_completes = has_identifier(future, "loop")
            || future.strip_suffix('}').is_some_and(|body| body.trim_end().ends_with("pending().await"));
        (future.contains(".sleep(") || future.contains(".sleep_until(")) && !never_completes
    };
    let mut found = Vec::new();
    for (at, call) in code.match_indices("or(").chain(code.match_indices("race(")) {
        if code[..at].ends_with(is_in_identifier) {
            continue;
        }
        let arguments = up_to(&code[at + call.len()..], ")");
        let first = up_to(arguments, ",");
        for argument in [first, &arguments[first.len()..]].map(|it| it.trim_matches([',', ' ', '\n'])) {
            let binding = format!("let {} =", argument.trim_end_matches("()"));
            let value = code[..at].rsplit_once(&binding).map_or(argument, |(_, rest)| up_to(rest, ";"));
            found.extend(is_timer(value).then_some(argument));
        }
    }
    found
}

#[test]
fn hand_built_timeouts_are_found() {
    assert_eq!(hand_built_timeouts("future::or(\n  io.sleep(a),\n  work(b, c),\n).await"), ["io.sleep(a)"]);
    assert_eq!(hand_built_timeouts("let end = async {\n io.sleep_until(a).await;\n None\n};\nor(work, end)"), ["end"]);
    assert_eq!(hand_built_timeouts("let end = async || { io.sleep(a).await };\nwork.or(end())"), ["end()"]);
    assert!(hand_built_timeouts("let tick = async { loop { io.sleep(a).await; } };\nor(work, tick)").is_empty());
    assert!(hand_built_timeouts("or(work, async { io.sleep(a).await; act(); pending().await })").is_empty());
}

#[test]
fn timeouts_use_the_helper() {
    let wrong = find_in_product_code(hand_built_timeouts);
    assert!(wrong.is_empty(), "use Io::timeout or Io::timeout_at instead of racing a sleep:\n{}", wrong.join("\n"));
}

/// Returns the names, such as `next_warning` or `logged_at`, that stand for the time of a log line.
fn times_of_warnings(code: &str) -> Vec<&str> {
    let has_word = |name: &str, words: &[&str]| name.split('_').any(|word| words.contains(&word));
    let is_time = |name: &str| {
        let field = format!(" {name}:");
        let mut types = code.split(&field).skip(1).filter_map(|rest| rest.split([',', ';', ')']).next());
        types.any(|it| has_identifier(it, "Instant"))
            || has_word(name, &["next", "last"])
            || name.ends_with("_at")
            || name.ends_with("_until")
    };
    let names: BTreeSet<_> = code.split(|c| !is_in_identifier(c)).collect();
    let about_warnings = names.into_iter().filter(|name| has_word(name, &["warning", "warned", "logged", "reminder"]));
    about_warnings.filter(|name| is_time(name)).collect()
}

#[test]
fn times_of_warnings_are_found() {
    assert_eq!(times_of_warnings("let mut next_warning = now;\nself.logged_at"), ["logged_at", "next_warning"]);
    assert_eq!(times_of_warnings("struct A {\n    warned:\n        Cell<Instant>,\n}"), ["warned"]);
    assert!(times_of_warnings("struct A {\n    warning: String,\n    began: Instant,\n}").is_empty());
}

#[test]
fn warnings_use_the_throttle() {
    let wrong = find_in_product_code(times_of_warnings);
    assert!(wrong.is_empty(), "use io::WarningThrottle instead of keeping a time:\n{}", wrong.join("\n"));
}

/// Returns the lines whose hook does not begin an `if` statement that only the bug can enter. The condition may narrow
/// the bug with `&&`, because Clippy rejects a nested `if`.
fn entangled_hooks(code: &str) -> Vec<&str> {
    let mut found = Vec::new();
    for (at, _) in code.match_indices("planted!(") {
        let line_start = code[..at].rfind('\n').map_or(0, |newline| newline + 1);
        let line = code[line_start..].lines().next().unwrap_or_default();
        let indentation = &line[..line.len() - line.trim_start().len()];
        let condition = up_to(&code[at..], "{");
        let after_block = code[at..].split_once(&format!("\n{indentation}}}")).map(|(_, after)| after);
        let is_separate = code[line_start..at].trim_start() == "if "
            && condition
                .split_once(')')
                .is_some_and(|(_, rest)| rest.trim().is_empty() || rest.trim().starts_with("&&"))
            && up_to(condition, "||") == condition
            && !line.contains(" else ")
            && after_block.is_some_and(|after| after.starts_with('\n'));
        found.extend((!is_separate).then_some(line.trim()));
    }
    found
}

#[test]
fn entangled_hooks_are_found() {
    let count = |start: &str, end: &str| entangled_hooks(&format!("{start} {{\n    a();\n}}{end}\n")).len();
    for start in ["if planted!(A)", "if planted!(A)\n    && (b || c)"] {
        assert_eq!(count(start, ""), 0, "{start}");
        assert_eq!(count(start, " else {\n}"), 1, "{start}");
    }
    for start in ["if !planted!(A)", "if b\n    && planted!(A)", "if planted!(A) && b || c", "if planted!(A) == b"] {
        assert_eq!(count(start, ""), 1, "{start}");
    }
}

#[test]
fn planted_bugs_are_separate_statements() {
    let wrong = find_in_product_code(entangled_hooks);
    assert!(wrong.is_empty(), "write `if planted!(Bug) {{ ... }}` as a statement of its own:\n{}", wrong.join("\n"));
}
