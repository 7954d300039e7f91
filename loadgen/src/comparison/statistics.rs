//! The ratio of two series of measurements, with a confidence interval.
//!
//! Noise multiplies rates and latencies, so all calculations use logarithms: the mean is geometric, and the interval is
//! Student's. Rounds that took turns are compared in pairs, which cancels a slow drift of the machine. Other series get
//! Welch's interval, widened by [`DRIFT`].

use std::f64::consts::FRAC_PI_2;

/// The assumed drift of a series that did not take turns, in standard deviations of its rounds. More rounds do not
/// average it away. The data cannot show the real drift.
const DRIFT: f64 = 0.5;
/// An interval that includes 1, and reaches beyond this factor, says too little to call two series alike.
const WIDE: f64 = 1.5;
/// More rounds are advised only until they would confirm the measured ratio, or at least this one.
const NOTABLE: f64 = 1.25;
/// More rounds are not advised; longer ones must lower the noise instead.
pub(crate) const MAX_ROUNDS: usize = 100;

/// The conditions of one comparison.
#[derive(Clone, Copy)]
pub(super) struct Design {
    /// Whether rounds with the same index ran next to each other.
    pub(super) is_paired: bool,
    /// The accepted probability that the interval misses the true ratio.
    pub(super) risk: f64,
    /// The logarithm of the smallest ratio that the measurement resolves, even if all rounds agree.
    pub(super) resolution: f64,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Ratio {
    pub(crate) estimate: f64,
    /// The lowest and the highest plausible ratio. `None` if a side has only one round.
    pub(crate) interval: Option<[f64; 2]>,
    /// The rounds that each side needs, if the interval is too wide for a judgement. Above [`MAX_ROUNDS`], it
    /// is only a lower bound.
    pub(crate) rounds_needed: Option<usize>,
}

impl Ratio {
    /// Divides `values` by `baseline`. Both must be positive and not empty.
    pub(super) fn new(values: &[f64], baseline: &[f64], design: Design) -> Ratio {
        let estimate = geometric_mean(values) / geometric_mean(baseline);
        let factor = |rounds| margin(values, baseline, rounds, design).hypot(design.resolution).exp();
        let interval = (values.len() > 1 && baseline.len() > 1).then(|| {
            let factor = factor([values.len(), baseline.len()]);
            [estimate / factor, estimate * factor]
        });
        let is_wide = |[low, high]: &[f64; 2]| (*low..=*high).contains(&1.0) && high.max(1.0 / low) > WIDE;
        let rounds_needed = interval.filter(is_wide).map(|_| {
            let change = estimate.max(1.0 / estimate).max(NOTABLE);
            let more = Vec::from_iter(values.len().min(baseline.len()) + 1..=MAX_ROUNDS);
            more.get(more.partition_point(|&rounds| factor([rounds; 2]) >= change)).copied().unwrap_or(MAX_ROUNDS + 1)
        });
        Ratio { estimate, interval, rounds_needed }
    }
}

/// Returns half the width of the interval of the ratio's logarithm, for the noise of the series and these `rounds`.
fn margin(values: &[f64], baseline: &[f64], rounds: [usize; 2], design: Design) -> f64 {
    let [own, base] = rounds.map(|rounds| rounds as f64);
    if design.is_paired {
        let ratios = Vec::from_iter(values.iter().zip(baseline).map(|(value, base)| value / base));
        return student(design.risk, own - 1.0) * (log_variance(&ratios) / own).sqrt();
    }
    let [a, b] =
        [(values, own), (baseline, base)].map(|(it, rounds)| log_variance(it) * (1.0 / rounds + DRIFT * DRIFT));
    if a + b == 0.0 {
        return 0.0;
    }
    let freedom = (a + b).powi(2) / (a * a / (own - 1.0) + b * b / (base - 1.0));
    student(design.risk, freedom) * (a + b).sqrt()
}

pub(super) fn geometric_mean(values: &[f64]) -> f64 {
    (values.iter().map(|value| value.ln()).sum::<f64>() / values.len() as f64).exp()
}

/// Returns the sample variance of the logarithms of at least two values.
pub(super) fn log_variance(values: &[f64]) -> f64 {
    let mean = geometric_mean(values);
    values.iter().map(|value| (value / mean).ln().powi(2)).sum::<f64>() / (values.len() - 1) as f64
}

/// Returns the value that the magnitude of Student's t exceeds with the probability `risk`.
///
/// With `t = sqrt(freedom) / tan(angle)`, the angle has a density proportional to `sin(angle)^(freedom - 1)` between 0
/// and a right angle. This function adds up that density from the tail.
fn student(risk: f64, freedom: f64) -> f64 {
    const SLICES: u32 = 1000;
    let width = FRAC_PI_2 / f64::from(SLICES);
    let masses = Vec::from_iter((0..SLICES).map(|slice| ((f64::from(slice) + 0.5) * width).sin().powf(freedom - 1.0)));
    let mut remaining = risk * masses.iter().sum::<f64>();
    let mut angle = 0.0;
    for mass in masses {
        if mass >= remaining {
            angle += width * remaining / mass;
            break;
        }
        remaining -= mass;
        angle += width;
    }
    freedom.sqrt() / f64::tan(angle)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    const PAIRED: Design = Design { is_paired: true, risk: 0.05, resolution: 0.0 };
    const UNPAIRED: Design = Design { is_paired: false, ..PAIRED };

    /// A reproducible source of log-normal noise.
    #[derive(Default)]
    pub(crate) struct Noise(u64);

    impl Noise {
        fn uniform(&mut self) -> f64 {
            self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            ((self.0 >> 32) as f64 + 0.5) / 2f64.powi(32)
        }

        fn factor(&mut self, deviation: f64) -> f64 {
            (deviation * (-2.0 * self.uniform().ln()).sqrt() * (std::f64::consts::TAU * self.uniform()).cos()).exp()
        }

        /// Returns six rounds around `level`.
        pub(crate) fn rounds(&mut self, level: f64, deviation: f64) -> Vec<f64> {
            (0..6).map(|_| level * self.factor(deviation)).collect()
        }
    }

    /// Returns how many of 1,000 comparisons claim a difference. `draw` makes a series around a level.
    fn claims(design: Design, true_ratio: f64, draw: fn(&mut Noise, f64) -> Vec<f64>) -> usize {
        let mut noise = Noise::default();
        let ratios = (0..1000).map(|_| Ratio::new(&draw(&mut noise, true_ratio), &draw(&mut noise, 1.0), design));
        ratios.filter(|ratio| ratio.interval.is_some_and(|[low, high]| low > 1.0 || high < 1.0)).count()
    }

    #[test]
    fn quantiles_match_the_tables() {
        for (risk, freedom, expected) in
            [(0.05, 1.0, 12.706), (0.05, 4.0, 2.776), (0.01, 9.0, 3.250), (0.001, 2.0, 31.599), (0.05, 120.0, 1.980)]
        {
            assert!((student(risk, freedom) / expected - 1.0).abs() < 0.001, "{risk} with {freedom}");
        }
    }

    #[test]
    fn equal_series_differ_as_rarely_as_promised() {
        assert!((30..=70).contains(&claims(PAIRED, 1.0, |noise, level| noise.rounds(level, 0.2))));
        let with_stalls = |noise: &mut Noise, level: f64| -> Vec<f64> {
            let rounds = noise.rounds(level, 0.05);
            rounds.into_iter().map(|value| if noise.uniform() < 0.1 { value / 3.0 } else { value }).collect()
        };
        assert!(claims(PAIRED, 1.0, with_stalls) <= 60 && claims(UNPAIRED, 1.0, with_stalls) <= 60);
    }

    #[test]
    fn drift_between_series_is_allowed_for() {
        let drifting = |noise: &mut Noise, level: f64| {
            let level = level * noise.factor(0.05);
            noise.rounds(level, 0.1)
        };
        assert!(claims(UNPAIRED, 1.0, drifting) <= 70);
    }

    #[test]
    fn pairs_cancel_a_common_trend() {
        let slowing = |noise: &mut Noise, level: f64| -> Vec<f64> {
            noise.rounds(level, 0.05).into_iter().zip(1u32..).map(|(value, round)| value / f64::from(round)).collect()
        };
        assert!(claims(PAIRED, 0.7, slowing) >= 990 && claims(UNPAIRED, 0.7, slowing) <= 10);
    }

    #[test]
    fn one_round_has_no_interval_and_equal_rounds_keep_the_resolution() {
        assert!(Ratio::new(&[1.0], &[2.0, 2.0], UNPAIRED).interval.is_none());
        let ratio = Ratio::new(&[1.0, 1.0], &[1.0, 1.0], Design { resolution: 1.25f64.ln(), ..UNPAIRED });
        assert_eq!(ratio.interval.unwrap().map(|bound| (bound * 100.0).round()), [80.0, 125.0]);
    }
}
