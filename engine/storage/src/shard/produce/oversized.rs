//! Decides how much of the node's [allowance](engine_runtime::memory::Allowance) a produced batch needs.
//!
//! A batch claims its memory once, for the larger of two phases. Validation needs the decompressor, the compressor and
//! the recompressed batch. The append needs the recompressed batch and the journal's copy. The request itself has a
//! permit of its own if it is oversized.

use engine_runtime::memory::MemoryBudget;
use wire::record::{BatchView, Rejected, TopicRules, ValidationLimits};

/// The memory of one oversized batch, and the limits that keep its validation within that memory.
#[derive(Debug, Clone, Copy)]
pub(super) struct MemoryPlan {
    pub(super) bytes: usize,
    pub(super) limits: ValidationLimits,
}

/// Returns the limits for a batch without a permit. A batch that exceeds them is validated again with a permit.
pub(super) fn ordinary_limits(budget: &MemoryBudget) -> ValidationLimits {
    ValidationLimits { max_recompressed_bytes: budget.oversized_bytes(), ..ValidationLimits::default() }
}

/// Selects the codec's default compression level if this node is too small for the compressor of the topic's level.
pub(super) fn limit_compression_level(rules: &mut TopicRules, budget: &MemoryBudget) {
    if let Some((codec, level)) = &mut rules.compression
        && codec.compression_bytes(*level) >= budget.allowance().guaranteed_bytes()
    {
        *level = codec.default_level();
    }
}

/// Returns true if `records` are known to need a permit before they are validated.
pub(super) fn is_oversized(records: &[u8], rules: &TopicRules, budget: &MemoryBudget) -> bool {
    // Validation rejects other batches before it allocates anything.
    BatchView::parse(records).is_ok_and(|batch| {
        let codec_bytes = || batch.decompression_bytes() + compressor_bytes(&batch, rules).unwrap_or(0);
        batch.total_size() <= rules.max_message_bytes
            && (batch.total_size() > budget.oversized_bytes() || codec_bytes() > budget.oversized_codec_bytes())
    })
}

/// Plans the memory of an oversized batch. A window is only an upper limit, so a batch whose window cannot fit gets all
/// the memory there is, and is rejected only if it fills that.
///
/// # Errors
/// If the journal's copy of the batch can never fit.
pub(super) fn plan(records: &[u8], rules: &TopicRules, budget: &MemoryBudget) -> Result<MemoryPlan, Rejected> {
    let batch = BatchView::parse(records).expect("an oversized batch has been parsed before");
    let available = budget.allowance().max_for(records);
    let compressor = compressor_bytes(&batch, rules);
    let min_output = compressor.map_or(0, |_| rules.max_message_bytes.min(budget.oversized_bytes()));
    let max_window = available.saturating_sub(compressor.unwrap_or(0) + min_output);
    let window = batch.decompression_bytes();
    let max_decompressed_bytes = if window > max_window { max_window } else { usize::MAX };
    let codecs = window.min(max_window) + compressor.unwrap_or(0);
    let max_recompressed_bytes = rules.max_message_bytes.min(available.saturating_sub(codecs)).min(available / 2);
    let bytes = match compressor {
        Some(_) => max_recompressed_bytes + codecs.max(max_recompressed_bytes),
        None => codecs.max(batch.total_size()),
    };
    let limits = ValidationLimits { max_decompressed_bytes, max_recompressed_bytes };
    if bytes <= available { Ok(MemoryPlan { bytes, limits }) } else { Err(Rejected::for_memory()) }
}

/// Returns the memory of the compressor, or `None` if the topic does not recompress `batch`.
fn compressor_bytes(batch: &BatchView<'_>, rules: &TopicRules) -> Option<usize> {
    let (codec, level) = rules.compression.filter(|(codec, _)| Some(*codec) != batch.attributes().codec())?;
    Some(codec.compression_bytes(level))
}
