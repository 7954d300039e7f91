//! Holds a source's denials of Write to every user, and requires the operator's decision on each (M16).

use std::collections::BTreeSet;

use engine_metadata::MetadataRecord;
use engine_metadata::mirrors::{HeldDenial, WriteDenial};
use wire::protocol::Uuid;

use super::{Outcome, invalid, remove_own_acl};
use crate::controller::{Context, acls};

/// The most denials that a refusal names.
const MAX_NAMED: usize = 5;

fn store(context: &mut Context<'_>, mirror: &str, denial: &WriteDenial, held: Option<HeldDenial>) {
    if context.image.mirrors.denial(mirror, denial) != held {
        context.records.push(MetadataRecord::MirrorDenial { mirror: mirror.to_owned(), denial: denial.clone(), held });
    }
}

/// Records that the source has the denials `found`, and no longer has those that are `gone`. A denial that the mirror
/// has enforced below level 4 is held instead.
pub(super) fn hold(context: &mut Context<'_>, mirror: &str, found: &[WriteDenial], gone: &[WriteDenial]) {
    for denial in found {
        let before = context.image.mirrors.denial(mirror, denial).unwrap_or_default();
        remove_own_acl(context, mirror, &denial.binding());
        store(context, mirror, denial, Some(HeldDenial { is_on_source: true, ..before }));
    }
    gone.iter().for_each(|denial| store(context, mirror, denial, None));
}

/// Makes the denials `kept` ACLs of this cluster, which no mirror removes, and marks the others as `dropped`.
pub(super) async fn decide(
    context: &mut Context<'_>,
    mirror: &str,
    kept: &BTreeSet<WriteDenial>,
    dropped: &BTreeSet<WriteDenial>,
) -> Outcome {
    let image = context.image;
    let bindings = Vec::from_iter(kept.iter().map(WriteDenial::binding));
    acls::create(context, &bindings).await.into_iter().collect::<Outcome>()?;
    for (denial, binding) in kept.iter().zip(bindings) {
        context.yield_budget.spend(1).await;
        store(context, mirror, denial, None);
        if image.mirrors.acls.contains_key(&binding) {
            context.records.push(MetadataRecord::MirroredAcl { binding, mirror: None });
        }
    }
    for denial in dropped {
        context.yield_budget.spend(1).await;
        let binding = denial.binding();
        let was_enforced = remove_own_acl(context, mirror, &binding);
        if !was_enforced && image.acls.contains(&binding) {
            return Err(invalid(format!(
                "This cluster already denies Write to User:* on {}. Remove that ACL with `corelog acl delete --deny`.",
                denial.topics
            )));
        }
        let is_on_source = was_enforced || image.mirrors.denial(mirror, denial).is_some_and(|held| held.is_on_source);
        store(context, mirror, denial, Some(HeldDenial { is_on_source, is_dropped: true }));
    }
    Ok(())
}

/// Removes the held denials of `mirror` that `selects` accepts.
pub(super) fn forget(context: &mut Context<'_>, mirror: &str, selects: impl Fn(HeldDenial) -> bool) {
    let selected = context.image.mirrors.denials_of(mirror).filter(|(_, held)| selects(*held));
    selected.for_each(|(denial, _)| store(context, mirror, denial, None));
}

/// Checks that the operator has decided on every held denial that applies to one of `topics`, or with `None` on all.
pub(super) async fn check_decided(context: &Context<'_>, mirror: &str, topics: Option<Vec<Uuid>>) -> Outcome {
    let image = context.image;
    let names = topics.map(|ids| BTreeSet::from_iter(ids.iter().filter_map(|id| Some(&*image.topics.get(id)?.name))));
    let mut undecided = Vec::new();
    for denial in image.undecided_denials(mirror) {
        context.yield_budget.spend(1).await;
        if names.as_ref().is_none_or(|names| denial.covers_any(names)) {
            undecided.push(denial.topics.as_str());
        }
    }
    if undecided.is_empty() {
        return Ok(());
    }
    let more = undecided.len().saturating_sub(MAX_NAMED);
    undecided.truncate(MAX_NAMED);
    Err(invalid(format!(
        "The source denies Write to User:* on {}{}. Decide on each with `corelog mirror alter {mirror}`: --keep-deny \
         enforces it here, and --drop-deny leaves out a fence.",
        undecided.join(", "),
        if more > 0 { format!(" and {more} more") } else { String::new() }
    )))
}
