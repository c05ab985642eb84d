//! Orders the resources of a template by their dependencies.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_aws::flotilla::ScanGate;
use serde_json::Value;

use super::{
    TemplateError,
    evaluate::references,
    kind::{ResourceKind, cache_rule, creation_template, gate, registry, repository, signing_profile},
    supplied::SCENARIO,
    template::{Resource, Template},
};

/// Splits the `enabled` resources into groups. A resource depends only on resources in earlier groups.
///
/// # Errors
/// Fails if the dependencies form a cycle.
pub(super) fn groups<'a>(
    template: &'a Template,
    enabled: &BTreeSet<&'a str>,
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
        let waits =
            |test: fn(&Resource) -> bool| waiting.keys().any(|name| template.resources.get(*name).is_some_and(test));
        let awaited = Awaited { prefix_gate: waits(gates_a_prefix), settings: waits(may_supply_settings) };
        let rank = |name: &&str| template.resources.get(*name).map(|resource| awaited.rank(resource));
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

/// The kinds of resources that are still to be applied, and that others should wait for without naming them.
struct Awaited {
    prefix_gate: bool,
    settings: bool,
}

impl Awaited {
    /// Returns a resource's turn among those whose dependencies are met. The lowest goes first.
    fn rank(&self, resource: &Resource) -> u8 {
        let is = |kind: &ResourceKind| resource.kind == kind.name;
        match resource {
            // A gate may trust a signing profile by its name.
            _ if is(&signing_profile::KIND) => 0,
            // No image must be pulled before its gate holds.
            _ if is(&cache_rule::KIND) && self.prefix_gate => 2,
            // A creation template only reaches the repositories that are created after it.
            _ if is(&repository::KIND) && self.settings => 3,
            // The gate of one repository needs that repository, or a cache rule that covers it.
            _ if is(&gate::KIND) && !gates_a_prefix(resource) => 4,
            // The policy may deny what the other resources need.
            _ if is(&registry::POLICY) => 5,
            _ => 1,
        }
    }
}

fn gates_a_prefix(resource: &Resource) -> bool {
    let scope = resource.properties.get("Scope").map(|scope| scope.get("Fn::Sub").unwrap_or(scope));
    resource.kind == gate::KIND.name && scope.and_then(Value::as_str).is_some_and(ScanGate::is_prefix)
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
        let groups = groups(&template, &enabled)?;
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
