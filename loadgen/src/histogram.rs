//! Latency histograms (HDR, three significant digits, 1 µs to 10 minutes) and HdrHistogram's exchange formats.

use std::fmt::Write;
use std::io::Read;

use base64::prelude::{BASE64_STANDARD, Engine};
use flate2::read::ZlibDecoder;
use hdrhistogram::Histogram;
use hdrhistogram::serialization::{self, Serializer as _, V2DeflateSerializer, V2Serializer};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

const LOWEST_NS: u64 = 1_000;
const HIGHEST_NS: u64 = 600_000_000_000;
const DIGITS: u8 = 3;
/// Minimum sample count for reporting p99.99, so that 100 samples lie above it.
const MIN_SAMPLES_FOR_P9999: u64 = 1_000_000;

/// The first percentile of [`Latencies::curve`].
pub(crate) const MEDIAN_NINES: f64 = std::f64::consts::LOG10_2;
/// The size of the header of HdrHistogram's V2 encoding. Its second field is the size of the counts that follow.
const HEADER_BYTES: usize = 40;
/// More than the uncompressed size of any histogram with this range and precision.
const MAX_ENCODED_BYTES: u64 = 1 << 20;
/// The longest encoding of one count, with seven bits in each byte. The sum of all such counts fits into 63 bits.
const MAX_COUNT_BYTES: usize = 7;

/// A histogram of latencies in nanoseconds.
#[derive(Clone)]
pub(crate) struct Latencies(Histogram<u64>);

impl Default for Latencies {
    fn default() -> Latencies {
        Latencies(Histogram::new_with_bounds(LOWEST_NS, HIGHEST_NS, DIGITS).expect("the range and precision are valid"))
    }
}

impl Latencies {
    /// Records `count` samples of a latency, clamped to the histogram's range.
    pub(crate) fn record(&mut self, ns: u64, count: u64) {
        self.0.saturating_record_n(ns.clamp(LOWEST_NS, HIGHEST_NS), count);
    }

    /// Moves all samples from `other` into this histogram.
    pub(crate) fn drain_from(&mut self, other: &mut Latencies) {
        if self.0.is_empty() {
            std::mem::swap(self, other);
        } else if !other.0.is_empty() {
            self.0.add(&other.0).expect("all latency histograms have the same range");
            other.clear();
        }
    }

    pub(crate) fn clear(&mut self) {
        self.0.reset();
    }

    /// Returns the number of samples.
    pub(crate) fn len(&self) -> u64 {
        self.0.len()
    }

    /// Returns the latency at `percentile` (0 to 100), or `None` if there are no samples.
    pub(crate) fn percentile_ms(&self, percentile: f64) -> Option<f64> {
        (!self.0.is_empty()).then(|| self.0.value_at_quantile(percentile / 100.0) as f64 / 1e6)
    }

    /// Returns `points` pairs of a percentile and its latency in milliseconds, from the median to the maximum.
    /// Percentiles are evenly spaced in *nines*: 1 is p90, and 2 is p99.
    pub(crate) fn curve(&self, points: usize) -> Vec<(f64, f64)> {
        let last = (self.len() as f64 + 2.0).log10();
        let nines = (0..points).map(|point| MEDIAN_NINES + (last - MEDIAN_NINES) * point as f64 / (points - 1) as f64);
        nines.filter_map(|nines| Some((nines, self.percentile_ms(100.0 - 100.0 * 0.1f64.powf(nines))?))).collect()
    }

    /// Returns the share of the samples up to each of the ascending `bounds_ms` and above the previous bound.
    pub(crate) fn shares(&self, bounds_ms: &[f64]) -> Vec<f64> {
        let mut shares = vec![0.0; bounds_ms.len()];
        for value in self.0.iter_recorded() {
            let bucket = bounds_ms.partition_point(|&bound| bound < value.value_iterated_to() as f64 / 1e6);
            shares[bucket.min(bounds_ms.len() - 1)] += value.count_at_value() as f64 / self.len() as f64;
        }
        shares
    }

    pub(crate) fn into_summary(self) -> Summary {
        let ms = |percentile| self.percentile_ms(percentile);
        Summary {
            n: self.len(),
            mean_ms: (!self.0.is_empty()).then(|| self.0.mean() / 1e6),
            p50_ms: ms(50.0),
            p75_ms: ms(75.0),
            p90_ms: ms(90.0),
            p99_ms: ms(99.0),
            p99_9_ms: ms(99.9),
            p99_99_ms: ms(99.99).filter(|_| self.len() >= MIN_SAMPLES_FOR_P9999),
            max_ms: ms(100.0),
            histogram: self,
        }
    }

    /// Returns the compressed V2 encoding in base64, as in an interval log.
    pub(crate) fn encode(&self) -> String {
        let mut bytes = Vec::new();
        V2DeflateSerializer::new().serialize(&self.0, &mut bytes).expect("each count fits into 63 bits");
        BASE64_STANDARD.encode(bytes)
    }

    /// Reverses [`Latencies::encode`]. Returns `None` if `text` is corrupt, or has another range or precision.
    ///
    /// A saved result is untrusted. The library allocates as much as the header asks for, and accepts counts whose sum
    /// overflows, so this function inflates the bytes and checks them first.
    pub(crate) fn decode(text: &str) -> Option<Latencies> {
        let wrapped = BASE64_STANDARD.decode(text).ok()?;
        let mut plain = Vec::new();
        ZlibDecoder::new(wrapped.get(8..)?).take(MAX_ENCODED_BYTES).read_to_end(&mut plain).ok()?;
        let (header, counts) = plain.split_at_checked(HEADER_BYTES)?;
        let mut latencies = Latencies::default();
        // The expected header is that of an empty histogram, except for the size.
        let mut expected = Vec::new();
        V2Serializer::new().serialize(&latencies.0, &mut expected).ok()?;
        expected[4..8].copy_from_slice(&(counts.len() as u32).to_be_bytes());
        let has_long_count = counts.windows(MAX_COUNT_BYTES).any(|bytes| bytes.iter().all(|byte| byte & 0x80 != 0));
        if !expected.starts_with(header) || has_long_count {
            return None;
        }
        let saved: Histogram<u64> = serialization::Deserializer::new().deserialize(&mut &plain[..]).ok()?;
        // Recording clamps the values, on which the charts rely.
        saved.iter_recorded().for_each(|value| latencies.record(value.value_iterated_to(), value.count_at_value()));
        Some(latencies)
    }

    /// Formats the distribution in HdrHistogram's text format (`.hgrm`), in milliseconds. `title` ends it as a comment.
    pub(crate) fn hgrm(&self, title: &str) -> String {
        let mut text =
            format!("{:>12} {:>14} {:>10} {:>14}\n\n", "Value", "Percentile", "TotalCount", "1/(1-Percentile)");
        let mut total = 0;
        for step in self.0.iter_quantiles(5) {
            total += step.count_since_last_iteration();
            let value = step.value_iterated_to() as f64 / 1e6;
            let quantile = step.quantile_iterated_to();
            let _ = write!(text, "{value:12.3} {quantile:2.12} {total:10}");
            let _ = match quantile < 1.0 {
                true => writeln!(text, " {:14.2}", 1.0 / (1.0 - quantile)),
                false => writeln!(text),
            };
        }
        let (mean, deviation) = (self.0.mean() / 1e6, self.0.stdev() / 1e6);
        let max = self.0.max() as f64 / 1e6;
        let _ = writeln!(text, "#[Mean    = {mean:12.3}, StdDeviation   = {deviation:12.3}]");
        let _ = writeln!(text, "#[Max     = {max:12.3}, Total count    = {:12}]", self.len());
        let _ = writeln!(text, "#[Buckets = {:12}, SubBuckets     = {:12}]", self.0.buckets(), 2048);
        let _ = writeln!(text, "#[{title}]");
        text
    }
}

impl Serialize for Latencies {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.encode())
    }
}

impl<'de> Deserialize<'de> for Latencies {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Latencies, D::Error> {
        Latencies::decode(&String::deserialize(deserializer)?)
            .ok_or_else(|| serde::de::Error::custom("corrupt histogram"))
    }
}

/// Latency statistics in milliseconds; `None` where there are too few samples.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Summary {
    pub(crate) n: u64,
    pub(crate) mean_ms: Option<f64>,
    pub(crate) p50_ms: Option<f64>,
    pub(crate) p75_ms: Option<f64>,
    pub(crate) p90_ms: Option<f64>,
    pub(crate) p99_ms: Option<f64>,
    pub(crate) p99_9_ms: Option<f64>,
    pub(crate) p99_99_ms: Option<f64>,
    pub(crate) max_ms: Option<f64>,
    pub(crate) histogram: Latencies,
}

impl Summary {
    /// The names of [`Summary::values`].
    pub(crate) const NAMES: [&str; 8] = ["mean", "p50", "p75", "p90", "p99", "p99.9", "p99.99", "max"];

    pub(crate) fn values(&self) -> [Option<f64>; 8] {
        [self.mean_ms, self.p50_ms, self.p75_ms, self.p90_ms, self.p99_ms, self.p99_9_ms, self.p99_99_ms, self.max_ms]
    }
}

#[cfg(test)]
mod tests {
    use flate2::Compression;
    use flate2::read::ZlibEncoder;

    use super::*;

    fn evenly(n: u64) -> Latencies {
        let mut latencies = Latencies::default();
        (1..=n).for_each(|i| latencies.record(i * 1_000_000_000 / n, 1));
        latencies
    }

    #[test]
    fn percentiles_have_three_significant_digits() {
        let summary = evenly(1000).into_summary();
        for (value, expected) in [(summary.p50_ms, 500.0), (summary.p99_ms, 990.0), (summary.max_ms, 1000.0)] {
            assert!((value.unwrap() / expected - 1.0).abs() < 0.001, "{value:?}");
        }
        assert_eq!(summary.histogram.curve(10)[9].1, summary.max_ms.unwrap());
    }

    #[test]
    fn a_percentile_needs_enough_samples() {
        assert_eq!(Latencies::default().into_summary().values(), [None; 8]);
        assert!(evenly(999_999).into_summary().p99_99_ms.is_none());
        assert!(evenly(1_000_000).into_summary().p99_99_ms.is_some());
    }

    #[test]
    fn encoding_keeps_all_samples_including_clamped_ones() {
        let mut latencies = evenly(5000);
        latencies.record(0, 300);
        latencies.record(u64::MAX, 1);
        let text = latencies.encode();
        assert!(text.starts_with("HISTF") && latencies.len() == 5301);
        assert!(Latencies::decode(&text).unwrap().0 == latencies.0);
        assert!(Latencies::decode(&text[..40]).is_none());
    }

    /// Returns the saved form of a histogram with one sample, after `change` has edited its uncompressed bytes.
    fn edited(change: impl FnOnce(&mut Vec<u8>)) -> String {
        let mut plain = Vec::new();
        V2Serializer::new().serialize(&evenly(1).0, &mut plain).unwrap();
        change(&mut plain);
        let mut wrapped = vec![0; 8];
        ZlibEncoder::new(&plain[..], Compression::fast()).read_to_end(&mut wrapped).unwrap();
        BASE64_STANDARD.encode(wrapped)
    }

    fn with_counts(counts: &[u8]) -> String {
        edited(|plain| {
            plain.splice(HEADER_BYTES.., counts.iter().copied());
            plain[4..8].copy_from_slice(&(counts.len() as u32).to_be_bytes());
        })
    }

    #[test]
    fn a_forged_histogram_is_rejected() {
        assert_eq!(Latencies::decode(&edited(|_| {})).unwrap().len(), 1);
        for (flaw, text) in [
            ("a size of 4 GiB", edited(|plain| plain[4..8].fill(0xff))),
            ("another precision", edited(|plain| plain[15] = 5)),
            ("another range", edited(|plain| plain[24] = 0x7f)),
            ("half a header", edited(|plain| plain.truncate(20))),
            ("a huge count", with_counts(&[0xfe; 9])),
            ("a huge run of empty buckets", with_counts(&[0xff; 9])),
            ("half a count", with_counts(&[0x80])),
            ("too many buckets", with_counts(&[2; 100_000])),
            ("too many bytes", with_counts(&vec![0; 2 * MAX_ENCODED_BYTES as usize])),
        ] {
            assert!(Latencies::decode(&text).is_none(), "{flaw}");
        }
    }

    #[test]
    fn a_saved_latency_of_zero_is_clamped() {
        let latencies = Latencies::decode(&with_counts(&[2])).unwrap();
        assert!(latencies.percentile_ms(0.0).unwrap() > 0.0);
    }

    #[test]
    fn drain_from_moves_all_samples() {
        let (mut total, mut second) = (evenly(10), evenly(5));
        total.drain_from(&mut second);
        assert_eq!((total.len(), second.len()), (15, 0));
    }

    #[test]
    fn the_text_form_ends_with_all_samples() {
        let text = evenly(100).hgrm("title");
        let last = text.lines().rfind(|line| !line.starts_with('#')).unwrap();
        let fields: Vec<&str> = last.split_whitespace().collect();
        assert_eq!((fields[1].parse::<f64>().unwrap(), fields[2]), (1.0, "100"));
    }
}
