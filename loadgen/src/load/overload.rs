//! Distinguishes a rate that cannot be sustained from a temporary stall.

/// A backlog of this many milliseconds is never an overload.
const TOLERANCE_MS: f64 = 250.0;

/// Returns true if a backlog, sampled at equal intervals, keeps growing. All of these must hold:
/// - The backlog exceeds the tolerance at the end.
/// - It was never cleared in the last third of the samples.
/// - It has grown both since the middle and within that third.
pub(super) fn keeps_growing(backlog_ms: &[f64]) -> bool {
    let Some(&last) = backlog_ms.last() else { return false };
    let (middle, last_third) = (backlog_ms[(backlog_ms.len() - 1) / 2], &backlog_ms[(backlog_ms.len() - 1) * 2 / 3..]);
    last > TOLERANCE_MS
        && last_third.iter().all(|&backlog| backlog > TOLERANCE_MS / 5.0)
        && (backlog_ms.len() == 1 || last - middle > TOLERANCE_MS / 2.0 && last > last_third[0])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growing_backlog_is_distinguished_from_a_stall() {
        assert!(keeps_growing(&[100.0, 200.0, 300.0, 400.0, 500.0]));
        assert!(keeps_growing(&[1000.0]), "a short run that is a second behind");
        assert!(keeps_growing(&[2200.0, 2400.0, 2600.0, 2800.0]), "the backlog began during warm-up");
        assert!(!keeps_growing(&[900.0, 910.0, 905.0, 915.0, 910.0]), "a constant lag is not growth");
        assert!(!keeps_growing(&[0.0, 3000.0, 2000.0, 1000.0, 500.0]), "the run is recovering from a stall");
        assert!(!keeps_growing(&[0.0, 0.0, 0.0, 0.0, 0.0, 250.0, 500.0]), "a stall at the very end");
        assert!(!keeps_growing(&[0.0, 60.0, 120.0, 200.0]), "a small lag is tolerated");
        assert!(!keeps_growing(&[]));
    }
}
