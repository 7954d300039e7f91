//! Finds out how much of each CPU of the brokers went to other programs and to the hypervisor.
//!
//! The kernel reports the time of all programs on a CPU. The pinned threads of every broker on that machine are
//! subtracted from their CPUs. For loadgen and for the brokers' other threads, only the total is known. That total is
//! subtracted from the CPUs on which they may run, in proportion to the unexplained time. Other programs get the rest.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::stats::{Cpu, CpuTimes};
use super::usage::Samples;
use crate::result::per;

/// The CPU use of loadgen.
#[derive(Default)]
pub(crate) struct OwnLoad {
    pub(crate) boot_id: Option<String>,
    pub(crate) cpus: BTreeSet<usize>,
    /// CPU seconds per second.
    pub(crate) cores: f64,
}

/// Shares of the time of one CPU, from 0 to 1.
#[derive(Clone, Copy)]
pub(super) struct CpuShares {
    pub(super) busy: f64,
    pub(super) stolen: f64,
    /// `None` if the time of a broker on the machine is unknown.
    pub(super) others: Option<f64>,
}

type Machine = BTreeMap<usize, CpuShares>;

/// The CPUs of the brokers' machines in one period, by boot id.
pub(super) struct Contention<'a>(BTreeMap<&'a str, Machine>);

impl<'a> Contention<'a> {
    pub(super) fn new(brokers: &'a [Samples], own: &OwnLoad, period: &Range<f64>) -> Contention<'a> {
        let mut by_machine = BTreeMap::<_, Vec<_>>::new();
        for samples in brokers {
            if let Some(times) = samples.cpu_times() {
                by_machine.entry(times.boot_id.as_str()).or_default().push(samples);
            }
        }
        let mut machines = BTreeMap::new();
        for (boot_id, brokers) in by_machine {
            let Some(mut machine) = brokers.iter().find_map(|samples| all_programs(samples, period)) else { continue };
            let own = Some(own).filter(|own| own.boot_id.as_deref() == Some(boot_id));
            if subtract_known(&mut machine, &brokers, own, period).is_none() {
                machine.values_mut().for_each(|shares| shares.others = None);
            }
            machines.insert(boot_id, machine);
        }
        Contention(machines)
    }

    /// Returns a share of `cpu`. For a core that is not pinned, returns the mean over the broker's CPUs.
    pub(super) fn share(&self, broker: &Samples, cpu: Option<usize>, of: fn(&CpuShares) -> Option<f64>) -> Option<f64> {
        let times = broker.cpu_times()?;
        let machine = self.0.get(times.boot_id.as_str())?;
        let cpus = cpu.map_or_else(|| used_cpus(times), |cpu| BTreeSet::from([cpu]));
        per(cpus.iter().map(|cpu| of(machine.get(cpu)?)).sum::<Option<f64>>()?, cpus.len() as f64)
    }
}

fn used_cpus(times: &CpuTimes) -> BTreeSet<usize> {
    times.cpus.iter().filter(|it| it.is_used).map(|it| it.cpu).collect()
}

/// Returns a broker's machine, with the time of all programs as that of others.
fn all_programs(samples: &Samples, period: &Range<f64>) -> Option<Machine> {
    let shares = |(index, cpu): (usize, &Cpu)| {
        let share = |time: fn(&Cpu) -> u64| samples.cpu_share(period, |times| times.cpus.get(index).map(time));
        let busy = (1.0 - share(|it| it.idle_us)?).max(0.0);
        // The kernel measures the idle time, but only samples that of programs.
        let others = Some(share(|it| it.programs_us)?.min(busy));
        Some((cpu.cpu, CpuShares { busy, others, stolen: share(|it| it.stolen_us)?.min(1.0) }))
    };
    samples.cpu_times()?.cpus.iter().enumerate().map(shares).collect()
}

fn subtract_known(
    machine: &mut Machine,
    brokers: &[&Samples],
    own: Option<&OwnLoad>,
    period: &Range<f64>,
) -> Option<()> {
    let mut unpinned = Vec::from_iter(own.map(|own| (own.cpus.clone(), own.cores)));
    for samples in brokers {
        let mut rest = samples.cpu_share(period, |times| Some(times.process_us))?;
        for (index, core) in samples.taken.last()?.1.cores.iter().enumerate() {
            let Some(cpu) = core.cpu else { continue };
            let running = samples.cpu_share(period, |times| Some(times.threads.get(index)?.running_us))?;
            subtract(machine, &BTreeSet::from([cpu]), running);
            rest -= running;
        }
        unpinned.push((used_cpus(samples.cpu_times()?), rest));
    }
    unpinned.sort_by_key(|(cpus, _)| cpus.len());
    unpinned.iter().for_each(|(cpus, cores)| subtract(machine, cpus, *cores));
    Some(())
}

fn subtract(machine: &mut Machine, cpus: &BTreeSet<usize>, cores: f64) {
    let unexplained: f64 = cpus.iter().filter_map(|cpu| machine.get(cpu)?.others).sum();
    let kept = 1.0 - per(cores, unexplained).unwrap_or(1.0).clamp(0.0, 1.0);
    for cpu in cpus {
        machine.entry(*cpu).and_modify(|shares| shares.others = shares.others.map(|others| others * kept));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::brokers::stats::{Core, NodeStats, Thread};

    /// Returns a second in which CPU 0 was full. The broker's shard used a quarter, and its helpers an eighth.
    fn broker(boot_id: &str) -> Samples {
        let sample = |us: u64| {
            let times = CpuTimes {
                boot_id: boot_id.into(),
                uptime_us: us,
                process_us: us * 3 / 8,
                threads: vec![Thread { running_us: us / 4, waiting_us: 0 }],
                cpus: vec![Cpu { is_used: true, programs_us: us, ..Cpu::default() }],
                quotas: Vec::new(),
            };
            let cores = vec![Core { cpu: Some(0), ..Core::default() }];
            (us as f64 / 1e6, NodeStats { cores, cpu_times: Some(times), ..NodeStats::default() })
        };
        Samples { host: [10, 0, 0, 1].into(), taken: vec![sample(0), sample(1_000_000)] }
    }

    /// Returns the eighths of the first broker's CPU that went to other programs, while loadgen used half a CPU.
    fn others(brokers: &[Samples], own_machine: &str, own_cpu: usize) -> Option<f64> {
        let own = OwnLoad { boot_id: Some(own_machine.into()), cpus: [own_cpu].into(), cores: 0.5 };
        let share = Contention::new(brokers, &own, &(0.0..1.0)).share(&brokers[0], Some(0), |it| it.others);
        share.map(|share| (share * 8.0).round())
    }

    #[test]
    fn brokers_and_loadgen_are_subtracted_only_where_they_run() {
        assert_eq!(others(&[broker("a"), broker("b")], "c", 0), Some(5.0));
        assert_eq!(others(&[broker("a"), broker("a")], "c", 0), Some(2.0));
        assert_eq!(others(&[broker("a")], "a", 0), Some(1.0));
        assert_eq!(others(&[broker("a")], "a", 1), Some(5.0));
        let mut silent = broker("a");
        silent.taken.pop();
        assert_eq!(others(&[broker("a"), silent], "c", 0), None);
    }
}
