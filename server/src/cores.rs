//! Assigns CPU cores to the shards (the threads that serve partitions and clients) and to the metadata thread. This
//! module only plans; it starts no threads.
//!
//! Invariant: no two shards share a core, and every assigned core is available to the process.

use std::fmt;

/// The assignment of a node's threads to CPU cores.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CorePlan {
    /// The CPU core of each shard (a thread that serves partitions and clients), indexed by shard. Empty only on a
    /// dedicated controller.
    pub shards: Vec<usize>,
    /// The CPU core of the thread that manages the cluster metadata. A thread that serves partitions may run on the
    /// same core.
    pub metadata: usize,
}

/// Minimum number of CPU cores at which the metadata thread gets a core to itself. With fewer, it shares the last core
/// with a thread that serves partitions.
const MIN_CORES_FOR_DEDICATED_METADATA: usize = 4;

impl CorePlan {
    /// Builds a plan from the `available` cores, `--cores` (`wanted`; all if `None`) and `--metadata-cores`
    /// (`metadata`).
    ///
    /// # Errors
    /// If a requested core is unavailable, there are no cores, or `metadata` is not exactly one core.
    pub fn new(available: &[usize], wanted: Option<&[usize]>, metadata: Option<&[usize]>) -> Result<CorePlan, String> {
        let metadata = match metadata {
            None => None,
            Some([one]) => Some(*one),
            Some(_) => {
                return Err(
                    "--metadata-cores takes exactly one core, because a node runs a single metadata thread.".into()
                );
            }
        };
        let mut shards = wanted.unwrap_or(available).to_vec();
        for core in shards.iter().chain(&metadata) {
            if !available.contains(core) {
                return Err(format!(
                    "Core {core} is not available to this process; the available cores are {}. Choose from \
                     these with --cores.",
                    CoreList(available)
                ));
            }
        }
        if wanted.is_none() && metadata.is_some() && shards.len() > 1 {
            shards.retain(|core| Some(*core) != metadata);
        }
        let last = *shards.last().ok_or("There is no core to run on; specify at least one with --cores.")?;
        if metadata.is_none() && shards.len() >= MIN_CORES_FOR_DEDICATED_METADATA {
            shards.pop();
        }
        Ok(CorePlan { shards, metadata: metadata.unwrap_or(last) })
    }

    /// Returns true if the metadata thread shares its CPU core with a thread that serves partitions.
    pub fn metadata_shares_core(&self) -> bool {
        self.shards.contains(&self.metadata)
    }

    /// Returns the CPU core number of every thread: first the threads that serve partitions, in order, then the thread
    /// that manages the cluster metadata.
    pub fn all(&self) -> Vec<usize> {
        self.shards.iter().copied().chain([self.metadata]).collect()
    }
}

impl fmt::Display for CorePlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shards = CoreList(&self.shards);
        match self.metadata_shares_core() {
            _ if self.shards.is_empty() => write!(f, "no shards, metadata on core {}", self.metadata),
            true => write!(f, "shards on cores {shards}, metadata on core {} (shared with a shard)", self.metadata),
            false => write!(f, "shards on cores {shards}, metadata on core {}", self.metadata),
        }
    }
}

/// Displays core numbers in CPU list format, such as `0-3,6`.
pub struct CoreList<'a>(pub &'a [usize]);

impl fmt::Display for CoreList<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let runs = self.0.chunk_by(|a, b| a + 1 == *b);
        for (i, run) in runs.enumerate() {
            let comma = if i > 0 { "," } else { "" };
            match run {
                [one] => write!(f, "{comma}{one}")?,
                [first, .., last] => write!(f, "{comma}{first}-{last}")?,
                [] => {}
            }
        }
        Ok(())
    }
}

/// Parses a CPU list such as `0-3,6`.
///
/// # Errors
/// A message that names the invalid item or the duplicate core.
pub fn parse_cores(text: &str) -> Result<Vec<usize>, String> {
    let mut cores = Vec::new();
    for part in text.split(',') {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let number = |text: &str| {
            let number = text.trim().parse::<usize>().ok().filter(|core| *core < MAX_CORES);
            number.ok_or_else(|| format!("\"{part}\" is not a core number or range; expected a list such as 0-3,6"))
        };
        let (first, last) = (number(first)?, number(last)?);
        if first > last {
            return Err(format!("the core range \"{part}\" ends before it starts"));
        }
        for core in first..=last {
            if cores.contains(&core) {
                return Err(format!("core {core} is listed twice"));
            }
            cores.push(core);
        }
    }
    Ok(cores)
}

/// CPU core numbers must be below this value. It keeps a range in a CPU list, such as `0-999999999`, from expanding to
/// a huge list.
const MAX_CORES: usize = 4096;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn core_lists_round_trip() {
        assert_eq!(parse_cores("0-3,6"), Ok(vec![0, 1, 2, 3, 6]));
        assert_eq!(CoreList(&[0, 1, 2, 3, 6]).to_string(), "0-3,6");
        assert_eq!(parse_cores("5"), Ok(vec![5]));
        for bad in ["", "a", "3-1", "1,1", "0-2,1", "1-", "-1", "0-99999999"] {
            assert!(parse_cores(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn metadata_gets_a_dedicated_core_with_four_or_more() {
        let plan = |available: &[usize]| CorePlan::new(available, None, None).expect("the default plan is valid");
        assert_eq!(plan(&[0, 1, 2, 3]), CorePlan { shards: vec![0, 1, 2], metadata: 3 });
        assert_eq!(plan(&[0, 1]), CorePlan { shards: vec![0, 1], metadata: 1 });
        assert!(plan(&[0, 1]).metadata_shares_core());
        assert_eq!(plan(&[7]).all(), [7, 7]);
        assert_eq!(plan(&[0, 1, 2, 3]).to_string(), "shards on cores 0-2, metadata on core 3");
    }

    #[test]
    fn explicit_cores_are_used() {
        let plan = |wanted: &[usize], metadata: &[usize]| CorePlan::new(&[0, 1, 2, 3, 4], Some(wanted), Some(metadata));
        assert_eq!(plan(&[1, 2], &[0]), Ok(CorePlan { shards: vec![1, 2], metadata: 0 }));
        assert_eq!(plan(&[1, 2], &[2]), Ok(CorePlan { shards: vec![1, 2], metadata: 2 }));
        assert_eq!(CorePlan::new(&[0, 1, 2], None, Some(&[1])), Ok(CorePlan { shards: vec![0, 2], metadata: 1 }));
        let error = plan(&[1, 9], &[0]).expect_err("core 9 is unavailable");
        assert!(error.contains("Core 9") && error.contains("0-4"), "{error}");
    }
}
