//! The plans of a measurement: their broker flags, their CPUs, and the CPUs that remain for loadgen.
//!
//! Invariant: a plan reaches neither the data, the cluster nor the addresses of another broker. [`Flags::isolate`]
//! checks this on the final settings, so it also holds for a plan with a configuration file.

use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};

use clap::{CommandFactory, Parser};
use credentials::shell;
use engine::node::JournalLocation;

use crate::config::{Serve, Settings};
use crate::cores::{CoreList, CorePlan, Cpus, Topology};
use crate::host::candidates::{candidates, load_cpus_beside};
use crate::host::{Host, cpus};

const PINNING_FLAGS: [&str; 4] = ["--cores", "--shards", "--network-cores", "--metadata-cores"];
/// The broker flags that apply to every plan if they are given to `tune` itself.
const COMMON_FLAGS: [&str; 10] = [
    "--memory",
    "--pin",
    "--spin-us",
    "--journal",
    "--journal-bypass",
    "--journal-iops",
    "--io",
    "--direct-io",
    "--zero-copy-send",
    "--set",
];
/// A name labels a row of a table.
const MAX_NAME_CHARS: usize = 60;
const FREE_PORT: &str = "127.0.0.1:0";

#[derive(Parser)]
#[command(no_binary_name = true, disable_help_flag = true)]
struct BrokerCommand {
    #[command(flatten)]
    serve: Serve,
}

/// Flags, each with the value that follows it.
#[derive(Clone, Default)]
pub(super) struct Flags(Vec<(String, Option<String>)>);

impl Flags {
    fn new<'a>(words: impl Iterator<Item = &'a str>) -> Flags {
        let mut words = words.peekable();
        let mut flags = Vec::new();
        while let Some(word) = words.next() {
            let (name, value) = match word.split_once('=') {
                Some((name, value)) => (name, Some(value)),
                None => (word, words.next_if(|next| word == "--plan" || !next.starts_with("--"))),
            };
            flags.push((name.to_owned(), value.map(str::to_owned)));
        }
        Flags(flags)
    }

    fn parse(text: &str) -> Flags {
        Flags::new(text.split_whitespace())
    }

    /// Returns the broker flags on the command line of `tune`: those for every plan, and those without an effect.
    pub(super) fn of_command(words: &[String]) -> (Flags, Flags) {
        let broker = BrokerCommand::command();
        let mut flags = Flags::new(words.iter().map(String::as_str).take_while(|word| *word != "--")).0;
        let names = Vec::from_iter(broker.get_arguments().filter_map(|arg| Some(format!("--{}", arg.get_long()?))));
        flags.retain(|(name, _)| names.contains(name));
        let (common, others) = flags.into_iter().partition(|(name, _)| COMMON_FLAGS.contains(&name.as_str()));
        (Flags(common), Flags(others))
    }

    pub(super) fn words(&self) -> Vec<&str> {
        self.0.iter().flat_map(|(name, value)| [Some(name.as_str()), value.as_deref()]).flatten().collect()
    }

    fn has(&self, name: &str) -> bool {
        self.0.iter().any(|(known, _)| known == name)
    }

    /// Adds the `defaults` that these flags do not replace. They come first, because the last `--set` of a key wins.
    fn with_defaults(&self, defaults: &Flags) -> Flags {
        let kept = defaults.0.iter().filter(|(name, _)| name == "--set" || !self.has(name));
        Flags(kept.chain(&self.0).cloned().collect())
    }

    fn settings(&self) -> Result<Settings, String> {
        let BrokerCommand { serve } = BrokerCommand::try_parse_from(self.words()).map_err(|error| {
            let text = error.to_string();
            format!("{}; see corelog --help", text.lines().next().unwrap_or_default().trim_start_matches("error: "))
        })?;
        let file = serve.read_file()?;
        serve.settings(file.as_deref())
    }

    /// Returns the flags of a temporary broker. `create_in` makes a new directory inside each `--data-dir` and
    /// `--journal-dir`, which takes its place. The default `--data-dir` is `scratch`.
    pub(super) fn isolate(
        &self,
        scratch: &Path,
        create_in: &mut dyn FnMut(&Path) -> Result<PathBuf, String>,
    ) -> Result<Flags, String> {
        let mut defaults =
            Flags::parse(&format!("--listen {FREE_PORT} --http off --set group.initial.rebalance.delay.ms=0"));
        defaults.0.push(("--data-dir".to_owned(), Some(scratch.display().to_string())));
        let mut flags = self.with_defaults(&defaults);
        let mut own = Vec::new();
        for (name, value) in &mut flags.0 {
            if let ("--data-dir" | "--journal-dir", Some(value)) = (name.as_str(), value) {
                let dir = create_in(Path::new(value.as_str()))?;
                *value = dir.display().to_string();
                own.push(dir);
            }
        }
        let settings = flags.settings()?;
        let has_own_journal = match &settings.journal_location {
            JournalLocation::DataDirs => true,
            JournalLocation::Separate(dir) | JournalLocation::Retiring(dir) => own.contains(dir),
        };
        let has_own_ports = settings
            .listeners
            .iter()
            .all(|it| it.address.to_string() == FREE_PORT && it.advertised.address() == FREE_PORT);
        let conflicts = [
            (settings.cluster.is_some(), "a cluster (--controllers)"),
            (settings.remote.is_some(), "an object store (--remote-store)"),
            (
                settings.audit_log.as_deref().is_some_and(|it| it != Path::new("-") && it != Path::new("off")),
                "--audit-log",
            ),
            (self.has("--ready-file"), "--ready-file"),
            (
                !has_own_journal || settings.data_dirs.iter().any(|dir| !own.contains(dir)),
                "a directory other than those of the flags --data-dir and --journal-dir",
            ),
            (
                !has_own_ports || settings.schema_registry.is_some(),
                "an address other than 127.0.0.1:0 (--listen, --advertise, --schema-registry)",
            ),
        ];
        match conflicts.into_iter().find(|(applies, _)| *applies) {
            Some((_, name)) => Err(format!("a temporary broker cannot use {name}; remove that setting")),
            None => Ok(flags),
        }
    }
}

impl fmt::Display for Flags {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&Vec::from_iter(self.words().into_iter().map(shell::quote)).join(" "))
    }
}

pub(super) struct Plan {
    pub(super) name: String,
    /// The flags to recommend.
    pub(super) flags: Flags,
    /// The flags that the rule of a built-in plan gives on a machine without loadgen.
    pub(super) whole_machine_flags: Option<Flags>,
    pub(super) cores: CorePlan,
}

impl Plan {
    /// Returns flags that name all CPUs, so that the broker's defaults cannot choose those of loadgen.
    pub(super) fn pinned_flags(&self) -> Flags {
        let mut flags = self.flags.clone();
        flags.0.retain(|(name, _)| !PINNING_FLAGS.contains(&name.as_str()));
        flags.with_defaults(&Flags::parse(&self.cores.flags())).with_defaults(&Flags::parse("--network-cores none"))
    }
}

pub(super) struct Plans {
    /// At least two, with distinct names.
    pub(super) all: Vec<Plan>,
    pub(super) load_cpus: Vec<usize>,
}

impl Plans {
    /// `given` has the values of `--plan`. Without any, the plans are the built-in ones.
    pub(super) fn new(
        host: &Host,
        given: &[String],
        common: &Flags,
        load_cpus: Option<Vec<usize>>,
    ) -> Result<Plans, String> {
        let built_in = candidates(host)?;
        let mut named = name_plans(given)?;
        if given.is_empty() {
            named.extend(built_in.plans.iter().map(|it| (it.rule.to_string(), Flags::parse(&it.measured.flags()))));
        }
        let mut settings = Vec::new();
        for (name, flags) in &mut named {
            *flags = flags.with_defaults(common);
            // The directories are placeholders.
            let isolated = flags.isolate(Path::new("."), &mut |dir| {
                std::path::absolute(dir.join("corelog-tune")).map_err(|error| error.to_string())
            });
            settings
                .push(isolated.and_then(|it| it.settings()).map_err(|reason| format!("Plan \"{name}\": {reason}"))?);
        }
        let mut topology = cpus::topology(host);
        let load_cpus = match load_cpus {
            Some(cpus) => check_load_cpus(cpus, &topology)?,
            None if given.is_empty() => built_in.load_cpus,
            None => load_cpus_beside(host, &settings, built_in.load_cpus),
        };
        topology.inherited.retain(|cpu| !load_cpus.contains(cpu));
        let mut all = Vec::new();
        for (index, (name, flags)) in named.into_iter().enumerate() {
            let (cores, _) = cpus::core_plan(host, &topology, &settings[index], None)
                .or_else(|_| cpus::core_plan(host, &cpus::topology(host), &settings[index], None))
                .map_err(|reason| format!("Plan \"{name}\": {reason}"))?;
            let whole =
                given.is_empty().then(|| Flags::parse(&built_in.plans[index].whole.flags()).with_defaults(common));
            all.push(Plan { name, flags, whole_machine_flags: whole, cores });
        }
        Ok(Plans { all, load_cpus })
    }

    /// Returns a warning for each plan that serves clients on a CPU of loadgen, or on its SMT sibling.
    pub(super) fn warnings(&self, topology: &Topology) -> Vec<String> {
        let warning = |plan: &Plan| {
            let cores = BTreeSet::from_iter(plan.cores.serving.iter().map(|cpu| topology.permitted.get(cpu)));
            let near = self.load_cpus.iter().copied().filter(|cpu| cores.contains(&topology.permitted.get(cpu)));
            let (same, siblings): (Vec<usize>, Vec<usize>) = near.partition(|cpu| plan.cores.serving.contains(cpu));
            let (shared, spare) = match (same.is_empty(), siblings.is_empty()) {
                (false, _) => (Cpus(&same).to_string(), "some CPUs"),
                (true, false) => (format!("the physical cores of {}", Cpus(&siblings)), "whole cores (see lscpu -e)"),
                (true, true) => return None,
            };
            let name = &plan.name;
            Some(format!("\"{name}\" shares {shared} with loadgen, which slows both; leave {spare} out of all plans"))
        };
        self.all.iter().filter_map(warning).collect()
    }
}

fn check_load_cpus(cpus: Vec<usize>, topology: &Topology) -> Result<Vec<usize>, String> {
    let permitted = Vec::from_iter(topology.permitted.keys().copied());
    match cpus.iter().copied().find(|cpu| !permitted.contains(cpu)) {
        Some(cpu) => Err(format!("--loadgen-cores lists CPU {cpu}; choose from {}", CoreList(&permitted))),
        None => Ok(Vec::from_iter(BTreeSet::from_iter(cpus))),
    }
}

/// Splits each `[NAME:] FLAGS`. A single plan is compared with the defaults.
fn name_plans(given: &[String]) -> Result<Vec<(String, Flags)>, String> {
    let mut plans = Vec::from_iter((given.len() == 1).then(|| ("defaults".to_owned(), Flags::default())));
    for (index, text) in given.iter().enumerate() {
        let (name, flags) = match text.trim().split_once(':') {
            Some((name, flags)) if !name.is_empty() && !name.contains("--") => (name.trim().to_owned(), flags),
            _ => (format!("plan {}", index + 1), text.as_str()),
        };
        if !flags.trim().is_empty() && !flags.trim().starts_with("--") {
            return Err(format!(
                "--plan is '{text}'; expected broker flags, as in '--cores 1-3' or 'small: --cores 1-3'"
            ));
        }
        if name.chars().count() > MAX_NAME_CHARS {
            return Err(format!("The name of plan {} is too long; use at most {MAX_NAME_CHARS} characters", index + 1));
        }
        if plans.iter().any(|(known, _)| *known == name) {
            return Err(format!("Two plans are named \"{name}\"; give each --plan its own name"));
        }
        plans.push((name, Flags::parse(flags)));
    }
    Ok(plans)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn isolate(flags: &str) -> Result<String, String> {
        Ok(Flags::parse(flags).isolate(Path::new("/scratch"), &mut |dir| Ok(dir.join("new")))?.to_string())
    }

    #[test]
    fn a_plan_gets_only_new_directories() {
        assert!(isolate("--spin-us 5").unwrap().ends_with("--data-dir /scratch/new --spin-us 5"));
        let flags = isolate("--data-dir=/a --data-dir /b --journal-dir /c").unwrap();
        assert!(flags.ends_with("=0 --data-dir /a/new --data-dir /b/new --journal-dir /c/new"), "{flags}");
    }

    #[test]
    fn a_plan_cannot_reach_another_broker() {
        for flags in [
            "--retire-dir /data",
            "--retire-journal-dir /journal",
            "--controllers 1@127.0.0.1:9093",
            "--remote-store s3://bucket/prefix",
            "--listen 127.0.0.1:9092",
            "--set advertised.listeners=PLAINTEXT://localhost:9092",
            "--audit-log /var/log/audit",
        ] {
            let error = isolate(flags).unwrap_err();
            assert!(error.starts_with("a temporary broker cannot use"), "{flags}: {error}");
        }
    }

    #[test]
    fn flags_of_the_command_apply_unless_a_plan_replaces_them() {
        let line =
            "corelog tune --plan --zero-copy-send --memory=1GiB --pin off --io epoll --set a=1 --cores 3 -- -r 1";
        let (common, ignored) = Flags::of_command(&Vec::from_iter(line.split(' ').map(str::to_owned)));
        assert_eq!(ignored.to_string(), "--cores 3");
        let flags = Flags::parse("--io uring --set a=2").with_defaults(&common);
        assert_eq!(flags.to_string(), "--memory 1GiB --pin off --set a=1 --io uring --set a=2");
    }

    #[test]
    fn plans_get_distinct_names() {
        let names = |given: &[&str]| {
            let plans = name_plans(&Vec::from_iter(given.iter().map(|text| (*text).to_owned()))).ok()?;
            Some(Vec::from_iter(plans.into_iter().map(|(name, _)| name)).join(", "))
        };
        assert_eq!(
            names(&["two shards: --shards 2", "--listen 127.0.0.1:0", ""]).unwrap(),
            "two shards, plan 2, plan 3"
        );
        assert_eq!(names(&["--spin-us 50"]).unwrap(), "defaults, plan 1");
        assert!(names(&["a:", "a: --shards 2"]).is_none() && names(&["0-3"]).is_none());
        assert!(name_plans(&[format!("{}:", "n".repeat(70_000))]).is_err());
    }

    #[test]
    fn loadgen_on_the_sibling_of_a_shard_gets_a_warning() {
        let topology = Topology { inherited: Vec::new(), permitted: (0..8).map(|cpu| (cpu, cpu % 4)).collect() };
        let warnings = |load_cpus: Vec<usize>| {
            let cores = CorePlan { serving: vec![0, 1], network_cores: 0, metadata: 2 };
            let plan = Plan { name: "a".into(), flags: Flags::default(), whole_machine_flags: None, cores };
            Plans { all: vec![plan], load_cpus }.warnings(&topology).concat()
        };
        assert_eq!(warnings(vec![3, 7]), "");
        assert!(warnings(vec![4, 5, 7]).contains("shares the physical cores of CPUs 4-5 with"));
        assert!(warnings(vec![1, 4]).contains("shares CPU 1 with"));
    }
}
