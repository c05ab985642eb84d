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
    prefix_gates: BTreeSet<&'a str>,
    /// Whether the template lifts a Deny of the registry policy that could stop its other resources.
    lifts_obstacle: bool,
}

impl<'a> Circumstances<'a> {
    pub(super) fn find(scope: &Scope<'a>, registry_policy: Option<&LiveResource>) -> Self {
        let stored = statements(registry_policy.and_then(|live| live.properties.get("PolicyText")).cloned());
        let declared = scope.template.resources.values().filter(|resource| resource.kind == registry::POLICY.name);
        let texts = declared.filter_map(|resource| scope.value(resource.properties.get("PolicyText")?).ok());
        let wanted = Vec::from_iter(texts.flat_map(statements));
        let lifts_obstacle = stored.iter().any(|it| may_deny_settings(it) && !wanted.contains(it));
        Self { prefix_gates: prefix_gates(scope), lifts_obstacle }
    }
}

/// Returns the statements of a policy, which may be JSON in a string.
fn statements(policy: Option<Value>) -> Vec<Value> {
    let policy = policy.map(|it| it.as_str().and_then(|text| serde_json::from_str(text).ok()).unwrap_or(it));
    one_or_more(&policy.unwrap_or_default()["Statement"]).to_vec()
}

fn one_or_more(value: &Value) -> &[Value] {
    value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice)
}

/// Returns whether a statement denies more than actions on images and layers, which an apply never needs.
fn may_deny_settings(statement: &Value) -> bool {
    let is_on_content =
        |action: &Value| action.as_str().is_some_and(|it| it.ends_with("Image") || it.contains("Layer"));
    statement["Effect"] == "Deny" && !one_or_more(&statement["Action"]).iter().all(is_on_content)
}

/// Returns the gates whose scope is a prefix. A scope that names another resource is not known yet, and may be one.
fn prefix_gates<'a>(scope: &Scope<'a>) -> BTreeSet<&'a str> {
    let is_prefix = |given: &Value| match scope.value(given) {
        Ok(value) => value.as_ref().and_then(Value::as_str).is_some_and(ScanGate::is_prefix),
        Err(_) => true,
    };
    let gates = scope.template.resources.iter().filter(|(_, resource)| resource.kind == gate::KIND.name);
    let gates = gates.filter(|(_, gate)| gate.properties.get("Scope").is_some_and(is_prefix));
    gates.map(|(name, _)| name.as_str()).collect()
}

/// Splits the `enabled` resources into groups. A resource depends only on resources in earlier groups.
///
/// # Errors
/// Fails if the dependencies form a cycle.
pub(super) fn groups<'a>(
    template: &'a Template,
    enabled: &BTreeSet<&'a str>,
    Circumstances { prefix_gates, lifts_obstacle }: &Circumstances<'_>,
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
                // A gate may trust a signing profile by its name.
                () if is(&signing_profile::KIND) => -1,
                // A gate may take the place of the Deny.
                () if *lifts_obstacle && prefix_gates.contains(name) => 0,
                () if *lifts_obstacle && is(&registry::POLICY) => 1,
                // No image must be pulled before its gate holds.
                () if is(&cache_rule::KIND) && awaits_gate => 3,
                // A creation template only reaches the repositories that are created after it.
                () if is(&repository::KIND) && awaits_settings => 4,
                // The gate of one repository needs that repository, or a cache rule that covers it.
                () if is(&gate::KIND) && !prefix_gates.contains(name) => 5,
                // The policy may deny what the other resources need, or lift a Deny that a new gate replaces.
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
        let groups =
            groups(&template, &enabled, &Circumstances { prefix_gates: ["Gate"].into(), lifts_obstacle: false })?;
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
