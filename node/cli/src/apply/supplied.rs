//! Tracks the settings that the node supplied when it created a repository, so that no apply undoes them.
//!
//! A creation template that applies for `CREATE_REPOSITORY` supplies the settings that the file leaves out, and an
//! alias supplies the key that it stands for. Both may change or disappear later, so the stack's record keeps the names
//! of these settings. A setting stops counting as supplied once the file sets it.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_aws::{
    ecr::{DescribeRepositoryCreationTemplates, DescribeRepositoryCreationTemplatesInput, RepositoryCreationTemplate},
    flotilla::StackResource,
};
use serde_json::Value;

use super::{
    execute::StackOutcome,
    kind::{
        key::{is_alias, named_key},
        repository::{KIND, properties_from},
    },
    plan::{Action, PlanStep, StackPlan, id},
    property::{Properties, differences},
};
use crate::{error::CliError, session::Session};

/// The type of the entries in a stack's record that hold supplied settings. Such an entry's physical id has the
/// repository's name on its first line, and one setting on each further line.
const ENTRY_TYPE: &str = "Flotilla::SuppliedSettings";
/// Maximum length of a physical id.
const ENTRY_BYTES: usize = 2048;
pub(super) const SCENARIO: &str = "CREATE_REPOSITORY";

/// The supplied settings by repository. A setting is a property's name, `Tags.KEY` or `KmsKey.ALIAS`.
pub(super) type Supplied = BTreeMap<String, BTreeSet<String>>;

pub(super) fn is_entry(resource: &StackResource) -> bool {
    resource.resource_type == ENTRY_TYPE
}

pub(super) fn read(record: &[StackResource]) -> Supplied {
    let entries = record.iter().filter(|resource| is_entry(resource)).filter_map(|entry| {
        let mut lines = entry.physical_id.lines().map(str::to_owned);
        Some((lines.next()?, lines.collect()))
    });
    entries.collect()
}

/// Returns the entries to record for the repositories among `resources`.
pub(super) fn entries(supplied: &Supplied, resources: &[StackResource]) -> Vec<StackResource> {
    let repositories = resources.iter().filter(|resource| resource.resource_type == KIND.name);
    let entries = repositories.filter_map(|repository| {
        let settings = supplied.get(&repository.physical_id).filter(|settings| !settings.is_empty())?;
        let mut entry = StackResource { resource_type: ENTRY_TYPE.to_owned(), ..repository.clone() };
        // Tags sort last. Those that do not fit are still recognized while the creation template has them.
        for setting in settings {
            if entry.physical_id.len() + setting.len() < ENTRY_BYTES {
                entry.physical_id.extend(["\n", setting]);
            }
        }
        Some(entry)
    });
    entries.collect()
}

/// Updates the supplied settings of the existing repositories, and hides them from the comparison with the file.
pub(super) async fn hide(plan: &mut StackPlan, account: &str, session: &Session) -> Result<(), CliError> {
    let mut templates = None;
    for step in plan.groups.iter_mut().flatten().filter(|step| step.kind.name == KIND.name) {
        let name = &step.resource.physical_id;
        let recorded = plan.supplied.remove(name).unwrap_or_default();
        let Some(live) = step.live.as_mut().map(|live| &mut live.properties) else { continue };
        let mut omitted = omitted_settings(&step.wanted, live);
        // The record lacks a repository that was created by hand or by an interrupted apply. Its settings count as
        // supplied if the creation template still has them.
        if templates.is_none() && omitted.keys().any(|setting| !recorded.contains(setting)) {
            templates = Some(creation_templates(session).await?);
        }
        let offered = covering(templates.as_deref().unwrap_or_default(), name);
        let offered = offered.map(|template| properties_from(template, account));
        let offered = offered.map(|offered| omitted_settings(&step.wanted, &offered)).unwrap_or_default();
        omitted.retain(|setting, value| {
            // The values of the encryption cannot be compared, because the template may leave the key open.
            let is_same = |offered: &Value| offered == value || setting == "EncryptionConfiguration";
            recorded.contains(setting) || offered.get(setting).is_some_and(is_same)
        });
        let mut settings: BTreeSet<String> = omitted.into_keys().collect();
        for property in KIND.properties.iter().filter(|property| settings.contains(property.name)) {
            live.insert(property.name.to_owned(), property.default.value().unwrap_or_default());
        }
        if let Some(Value::Array(tags)) = live.get_mut("Tags") {
            tags.retain(|tag| !settings.contains(&tag_setting(tag)));
        }
        if let Some(alias) = alias_setting(&step.wanted)
            && (recorded.contains(&alias) || named_key(live) == named_key(&step.wanted))
        {
            live["EncryptionConfiguration"]["KmsKey"] = named_key(&step.wanted).into();
            settings.insert(alias);
        }
        plan.supplied.insert(name.clone(), settings);
    }
    Ok(())
}

/// Reads the repositories that this apply has created, and notes the settings that they did not get from the file.
pub(super) async fn learn(plan: &mut StackPlan, done: &StackOutcome, session: &Session) -> Result<(), CliError> {
    let is_created = |step: &&PlanStep| {
        step.kind.name == KIND.name && step.action == Action::Create && done.changed.contains(&id(&step.resource))
    };
    let created: Vec<&PlanStep> = plan.groups.iter().flatten().filter(is_created).collect();
    if created.is_empty() {
        return Ok(());
    }
    let repositories = match KIND.handler.list(session).await {
        // The stack's own policies may have revoked the permission.
        Err(error) if error.is_access_denied() => return Ok(()),
        repositories => repositories?,
    };
    for step in created {
        if let Some(live) = repositories.get(&step.resource.physical_id) {
            let settings = omitted_settings(&step.wanted, &live.properties).into_keys();
            let settings = settings.chain(alias_setting(&step.wanted)).collect();
            plan.supplied.insert(step.resource.physical_id.clone(), settings);
        }
    }
    Ok(())
}

/// Returns the settings in `live` that the file leaves out and that do not have their default value.
fn omitted_settings(wanted: &Properties, live: &Properties) -> BTreeMap<String, Value> {
    let changed = differences(KIND.properties, &Properties::new(), live).into_iter();
    let mut settings: BTreeMap<String, Value> = changed.map(|one| (one.property.to_owned(), one.from)).collect();
    if let Some(Value::Array(tags)) = settings.remove("Tags") {
        settings.extend(tags.into_iter().map(|tag| (tag_setting(&tag), tag)));
    }
    settings.retain(|setting, _| !wanted.contains_key(setting));
    for tag in wanted.get("Tags").and_then(Value::as_array).into_iter().flatten() {
        settings.remove(&tag_setting(tag));
    }
    // The filters belong to the mutability.
    if wanted.contains_key("ImageTagMutability") {
        settings.remove("ImageTagMutabilityExclusionFilters");
    }
    settings
}

fn tag_setting(tag: &Value) -> String {
    format!("Tags.{}", tag["Key"].as_str().unwrap_or_default().escape_debug())
}

fn alias_setting(wanted: &Properties) -> Option<String> {
    named_key(wanted).filter(|key| is_alias(key)).map(|alias| format!("KmsKey.{alias}"))
}

/// Lists the creation templates that apply to `CreateRepository`. A caller may manage repositories without the
/// permission to list them, and then gets none.
async fn creation_templates(session: &Session) -> Result<Vec<RepositoryCreationTemplate>, CliError> {
    let input = DescribeRepositoryCreationTemplatesInput { max_results: Some(1000), ..Default::default() };
    let mut templates = match session.call_all::<DescribeRepositoryCreationTemplates>(input).await {
        Err(error) if error.is_access_denied() => Vec::new(),
        output => output?.repository_creation_templates,
    };
    templates.retain(|template| template.applied_for.iter().any(|scenario| scenario == SCENARIO));
    Ok(templates)
}

/// Returns the template with the longest prefix of `name`, or else the one for `ROOT`.
fn covering<'a>(templates: &'a [RepositoryCreationTemplate], name: &str) -> Option<&'a RepositoryCreationTemplate> {
    let is_above = |prefix: &str| name.strip_prefix(prefix).is_some_and(|rest| rest.starts_with('/'));
    let above = templates.iter().filter(|template| is_above(template.prefix.trim_end_matches('/')));
    let longest = above.max_by_key(|template| template.prefix.len());
    longest.or_else(|| templates.iter().find(|template| template.prefix == "ROOT"))
}
