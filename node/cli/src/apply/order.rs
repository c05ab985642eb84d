//! Orders the resources of a template by their dependencies.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_aws::flotilla::ScanGate;
use serde_json::Value;

use super::{
    TemplateError,
    evaluate::{Scope, references},
    kind::{LiveResource, ResourceKind, cache_rule, creation_template, gate, registry, repository, signing_profile},
    supplied::SCENARIO,
    template::{Resource, Template},
};

/// The facts about an order that the template's text does not show.
pub(super) struct Circumstances<'a> {
    /// The gates whose scope is a prefix.
    prefix_gates: BTreeSet<&'a str>,
    /// Whether the cluster's registry policy has a Deny, which the template may lift for its other resources.
    has_deny: bool,
}

impl<'a> Circumstances<'a> {
    pub(super) fn find(scope: &Scope<'a>, registry_policy: Option<&LiveResource>) -> Self {
        let gates = scope.template.resources.iter().filter(|(_, resource)| resource.kind == gate::KIND.name);
        let prefix_gates = gates.filter_map(|(name, gate)| {
            let given = scope.value(gate.properties.get("Scope")?).ok()??;
            ScanGate::is_prefix(given.as_str()?).then_some(name.as_str())
        });
        let policy = registry_policy.and_then(|live| live.properties.get("PolicyText")).map(Value::to_string);
        Self { prefix_gates: prefix_gates.collect(), has_deny: policy.is_some_and(|text| text.contains("Deny")) }
    }
}

/// Splits the `enabled` resources into groups. A resource depends only on resources in earlier groups.
///
/// # Errors
/// Fails if the dependencies form a cycle.
pub(super) fn groups<'a>(
    template: &'a Template,
    enabled: &BTreeSet<&'a str>,
    Circumstances { prefix_gates, has_deny }: &Circumstances<'_>,
) -> Result<Vec<Vec<&'a str>>, TemplateError> {
    let needs = |name: &&'a str| {
        let mut needs = BTreeSet::new();
        if let Some(resource) = template.resources.get(*name) {
            resource.properties.values().for_each(|value: &Value| references(value, &mut needs));
            needs.extend(resource.depends_on().iter().map(String::as_str));
        }
        needs.retain(|needed| enabled.contains(needed));
        (*name, needs)
    };
    let mut waiting: BTreeMap<&str, BTreeSet<&str>> = enabled.iter().map(needs).collect();
    let mut groups = Vec::new();
    while !waiting.is_empty() {
        let mut ready: Vec<&str> =
            waiting.iter().filter(|(_, needs)| needs.is_empty()).map(|(name, _)| *name).collect();
        if ready.is_empty() {
            return Err(TemplateError::DependencyCycle(waiting.into_keys().map(str::to_owned).collect()));
        }
        let awaits_gate = waiting.keys().any(|name| prefix_gates.contains(name));
        let awaits_settings = waiting.keys().any(|name| template.resources.get(*name).is_some_and(may_supply_settings));
        // Of the resources whose dependencies are met, those of the lowest rank go next.
        let rank = |name: &&str| {
            let is = |kind: &ResourceKind| template.resources.get(*name).is_some_and(|it| it.kind == kind.name);
            match () {
                () if is(&registry::POLICY) && *has_deny => 0,
                // A gate may trust a signing profile by its name.
                () if is(&signing_profile::KIND) => 1,
                // No image must be pulled before its gate holds.
                () if is(&cache_rule::KIND) && awaits_gate => 3,
                // A creation template only reaches the repositories that are created after it.
                () if is(&repository::KIND) && awaits_settings => 4,
                // The gate of one repository needs that repository, or a cache rule that covers it.
                () if is(&gate::KIND) && !prefix_gates.contains(name) => 5,
                // The policy may deny what the other resources need.
                () if is(&registry::POLICY) => 6,
                () => 2,
            }
        };
        let first = ready.iter().map(rank).min();
        ready.retain(|name| Some(rank(name)) == first);
        waiting.retain(|name, _| !ready.contains(name));
        for needs in waiting.values_mut() {
            needs.retain(|needed| !ready.contains(needed));
        }
        groups.push(ready);
    }
    Ok(groups)
}

/// Returns whether the resource is a creation template that applies to `CreateRepository`, or may do so once its
/// functions are evaluated.
fn may_supply_settings(resource: &Resource) -> bool {
    let is_other = |scenario: &Value| scenario.as_str().is_some_and(|scenario| scenario != SCENARIO);
    let has_only_others = |scenarios: &Value| scenarios.as_array().is_some_and(|all| all.iter().all(is_other));
    resource.kind == creation_template::KIND.name && !resource.properties.get("AppliedFor").is_none_or(has_only_others)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn order(resources: &str) -> Result<Vec<Vec<String>>, TemplateError> {
        let template = Template::parse(&format!("Resources: {resources}")).unwrap();
        let enabled = template.resources.keys().map(String::as_str).filter(|name| *name != "Left").collect();
        let groups = groups(&template, &enabled, &Circumstances { prefix_gates: ["Gate"].into(), has_deny: false })?;
        Ok(groups.into_iter().map(|group| group.into_iter().map(str::to_owned).collect()).collect())
    }

    #[test]
    fn dependencies_come_first_and_cycles_are_rejected() {
        let resources = "{A: {Type: x, Properties: {P: [!Ref C, !Ref AWS::Region, !Ref Left]}}, B: {Type: x, DependsOn: [A, C]}, \
                         C: {Type: x}, D: {Type: x}, Left: {Type: x}}";
        assert_eq!(order(resources).unwrap(), [vec!["C", "D"], vec!["A"], vec!["B"]]);
        let error = order("{A: {Type: x, DependsOn: B}, B: {Type: x, DependsOn: A}, C: {Type: x}}").unwrap_err();
        assert_eq!(error.to_string(), "these resources depend on each other: A, B");
    }

    #[test]
    fn signing_profiles_precede_the_gates_that_may_name_them() {
        let resources = "{Gate: {Type: Flotilla::Registry::Gate, Properties: {Scope: a/}}, Rule: {Type: x}, \
                         Profile: {Type: AWS::Signer::SigningProfile}}";
        assert_eq!(order(resources).unwrap(), [vec!["Profile"], vec!["Gate", "Rule"]]);
    }
}
