//! Checks that the few seeds in CI reach the cases that matter most. A change to the chooser changes every seed's steps,
//! and must not drop one of these cases unnoticed.

use std::collections::BTreeSet;

use super::{
    QUICK_SEEDS, QUICK_STEPS,
    access::Holder,
    catalogue::Catalogue,
    plan::{Operation, Plan, Step},
    pushing,
    reference::{Model, Refusal},
};

/// The kinds of steps, and the cases that [`special_case`] names.
const WANTED: &[&str] = &[
    "ClockJump",
    "Promotion",
    "RollBack",
    "BucketOutage",
    "DamagedObjects",
    "Undelete",
    "Backfill",
    "Warm",
    "a prefix's policy is set beside an own one",
    "a prefix's policy is replaced beside an own one",
    "a prefix's policy is removed beside an own one",
    "a user's Deny is stored",
    "a user's Deny is removed",
    "a repository's Deny is stored",
    "a repository's Deny is removed",
    "an index leaves the archive",
    "a quota refuses a push",
    "an immutable tag refuses a push",
    "a push goes through ECR's API",
];

#[test]
fn the_quick_seeds_reach_the_wanted_cases() {
    let reached = BTreeSet::from_iter(QUICK_SEEDS.concat().into_iter().flat_map(cases));
    let missed = Vec::from_iter(WANTED.iter().filter(|case| !reached.contains(**case)));
    assert!(missed.is_empty(), "choose other seeds with model::coverage::list_seeds, because none reaches {missed:?}");
}

#[test]
#[ignore = "prints what each seed reaches"]
#[expect(clippy::print_stdout, reason = "the list is the purpose")]
fn list_seeds() {
    (0..3_000).for_each(|seed| println!("{seed} {:?}", cases(seed)));
}

fn cases(seed: u64) -> Vec<String> {
    let (plan, catalogue) = (Plan::new(seed, QUICK_STEPS), Catalogue::new(seed));
    let (mut model, mut cases) = (Model::new(&catalogue, plan.layout, plan.has_bucket()), Vec::new());
    for step in &plan.steps {
        cases.push(step.kind());
        cases.extend(special_case(&model, step).map(str::to_owned));
        model.apply(step);
    }
    cases
}

/// `model` describes the cluster before the step.
fn special_case(model: &Model<'_>, step: &Step) -> Option<&'static str> {
    let Step::Do(operation) = step else { return None };
    Some(match *operation {
        Operation::PrefixPolicy { prefix, keep } if model.state.has_own_policy_below(prefix) => {
            match (model.state.prefix_policy(prefix), keep) {
                (None, _) => "a prefix's policy is set beside an own one",
                (Some(_), Some(_)) => "a prefix's policy is replaced beside an own one",
                (Some(_), None) => "a prefix's policy is removed beside an own one",
            }
        }
        Operation::Deny { holder: Holder::User, is_on: true, .. } => "a user's Deny is stored",
        Operation::Deny { holder: Holder::User, is_on: false, .. } => "a user's Deny is removed",
        Operation::Deny { holder: Holder::Repository, is_on: true, .. } => "a repository's Deny is stored",
        Operation::Deny { holder: Holder::Repository, is_on: false, .. } => "a repository's Deny is removed",
        Operation::Archive { repository, item, is_on: false }
            if model.catalogue.items[item].children().iter().any(|child| model.is_archived(repository, *child)) =>
        {
            "an index leaves the archive"
        }
        Operation::Push { repository, item, ref tag, mount_from } => {
            match model.refusals(repository, item, tag.as_ref())[..] {
                [Refusal::Quota] => "a quota refuses a push",
                [Refusal::ImmutableTag] => "an immutable tag refuses a push",
                [] if pushing::uses_api(item, mount_from) => "a push goes through ECR's API",
                _ => return None,
            }
        }
        _ => return None,
    })
}
