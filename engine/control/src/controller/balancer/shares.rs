//! The share of each broker, and the bands around it.

/// Returns, for each broker, the fraction of the partitions with `replicas` replicas that it should hold.
///
/// `racks` has the rack number of each eligible broker, and `None` for the others. The best spread over racks gives
/// every rack `level` or `level + 1` replicas of a partition, or one on each broker if the rack is smaller. Within
/// those limits all brokers get the same fraction, which is found by bisection.
pub(super) fn fractions(racks: &[Option<usize>], replicas: usize) -> Vec<f64> {
    let mut sizes = vec![0; racks.len()];
    racks.iter().flatten().for_each(|rack| sizes[*rack] += 1);
    let replicas = replicas.min(sizes.iter().sum());
    let fits = |level: &usize| sizes.iter().map(|size| *size.min(level)).sum::<usize>() <= replicas;
    let level = (0..=replicas).take_while(fits).last().unwrap_or(0);
    let limited = |fraction: f64, rack: usize| {
        let size = sizes[rack];
        fraction.clamp(level.min(size) as f64 / size as f64, (level + 1).min(size) as f64 / size as f64)
    };
    let (mut low, mut high) = (0.0, 1.0);
    for _ in 0..60 {
        let middle = (low + high) / 2.0;
        let total: f64 = racks.iter().flatten().map(|rack| limited(middle, *rack)).sum();
        *(if total < replicas as f64 { &mut low } else { &mut high }) = middle;
    }
    racks.iter().map(|rack| rack.map_or(0.0, |rack| limited(high, rack))).collect()
}

/// The loads around a share that need no move, both ends included.
#[derive(Clone, Copy, Debug)]
pub(super) struct Band {
    pub(super) low: i64,
    pub(super) high: i64,
}

impl Band {
    /// Returns the band of `share` plus or minus `margin`. It includes the whole numbers next to `share`.
    pub(super) fn around(share: f64, margin: f64) -> Band {
        // Absorbs rounding errors, so that a share of 5.9999999 does not admit 5.
        const EPSILON: f64 = 1e-6;
        let low = (share + EPSILON).floor().min((share - margin - EPSILON).ceil());
        let high = (share - EPSILON).ceil().max((share + margin + EPSILON).floor());
        Band { low: low as i64, high: high as i64 }
    }

    pub(super) fn contains(self, load: i64) -> bool {
        (self.low..=self.high).contains(&load)
    }

    /// Returns the decrease of the penalty if `change` is added to `load`. The penalty is the squared distance from
    /// the band.
    pub(super) fn gain(self, load: i64, change: i64) -> i128 {
        let penalty = |load: i64| i128::from((self.low - load).max(load - self.high).max(0)).pow(2);
        penalty(load) - penalty(load + change)
    }
}

/// One measure of load, such as bytes, for every broker.
#[derive(Default)]
pub(super) struct Measure {
    pub(super) loads: Vec<i64>,
    pub(super) shares: Vec<f64>,
    /// A broker outside this band starts a rebalance.
    pub(super) tolerated: Vec<Band>,
    /// A rebalance aims for this band, which is half as wide.
    pub(super) targets: Vec<Band>,
}

impl Measure {
    /// Creates a measure whose tolerance is the fraction `tolerance` of a share, but at least `min_margin`.
    pub(super) fn new(loads: Vec<i64>, shares: Vec<f64>, tolerance: f64, min_margin: f64) -> Measure {
        let bands = |scale: f64| {
            shares.iter().map(|share| Band::around(*share, (share * tolerance).max(min_margin) * scale)).collect()
        };
        Measure { loads, tolerated: bands(1.0), targets: bands(0.5), shares }
    }

    /// Returns the load of `broker` above its share, which is negative below the share.
    pub(super) fn surplus(&self, broker: usize) -> f64 {
        self.loads[broker] as f64 - self.shares[broker]
    }

    pub(super) fn is_skewed(&self, broker: usize) -> bool {
        !self.tolerated[broker].contains(self.loads[broker])
    }

    /// Returns the decrease of the total penalty if `amount` moves between two brokers.
    pub(super) fn gain(&self, from: usize, to: usize, amount: i64) -> i128 {
        self.targets[from].gain(self.loads[from], -amount) + self.targets[to].gain(self.loads[to], amount)
    }
}

/// A count for each broker or shard, which takes no memory for those that never had one.
#[derive(Default)]
pub(super) struct SparseCounts(Vec<(u32, i32)>);

impl SparseCounts {
    pub(super) fn get(&self, broker: usize) -> i64 {
        self.find(broker).map_or(0, |index| self.0[index].1.into())
    }

    pub(super) fn add(&mut self, broker: usize, change: i32) {
        match self.find(broker) {
            Ok(index) => self.0[index].1 += change,
            Err(index) => self.0.insert(index, (broker as u32, change)),
        }
    }

    /// Returns the counts of those that have had one.
    pub(super) fn values(&self) -> impl ExactSizeIterator<Item = i32> {
        self.0.iter().map(|(_, count)| *count)
    }

    fn find(&self, broker: usize) -> Result<usize, usize> {
        self.0.binary_search_by_key(&(broker as u32), |(broker, _)| *broker)
    }
}
