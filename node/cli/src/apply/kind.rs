//! The resource types that `flotilla apply` supports. Each submodule declares the properties of a type and implements
//! the API calls that read and change it.

mod alias;
pub(super) mod cache_rule;
pub(super) mod creation_template;
mod exclusion;
pub(super) mod gate;
mod holder;
pub(super) mod key;
mod managed_policy;
mod password;
pub(super) mod policy;
mod principal;
pub(super) mod registry;
pub(super) mod repository;
mod secret;
pub(super) mod signing_profile;

use std::collections::BTreeMap;

use flotilla_aws::{Operation, flotilla::StackResource, validate::Checked};
use futures_util::future::BoxFuture;
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Map, Value};

use super::{
    TemplateError,
    evaluate::{Attributes, DeployContext},
    property::{Properties, Property},
};
use crate::{error::CliError, session::Session};

/// A supported CloudFormation resource type.
pub(super) struct ResourceKind {
    /// The CloudFormation type name, such as `AWS::ECR::Repository`.
    pub(super) name: &'static str,
    pub(super) properties: &'static [Property],
    pub(super) identity: Identity,
    /// The attribute names that `Ref` and `Fn::GetAtt` may ask for.
    pub(super) attributes: &'static [&'static str],
    pub(super) handler: &'static dyn ResourceHandler,
}

/// The state that the template wants for one resource in the cluster. `id` is the resource's id in the cluster (its
/// physical id).
///
/// Usually one resource in the template yields one `DesiredResource`. A user or role yields one more for each of its
/// policies.
pub(super) struct DesiredResource {
    pub(super) kind: &'static ResourceKind,
    pub(super) id: String,
    pub(super) wanted: Properties,
}

/// How the physical id of a resource is determined.
pub(super) enum Identity {
    /// The id is the value of this required property.
    Named(&'static str),
    /// The id is the value of an optional property, and is generated if the template omits it. The fields are the
    /// property's name and the prefix for generated ids.
    Generated(&'static str, &'static str),
    /// A registry has only one such resource, and its id is the registry's id.
    Registry,
    /// The node assigns the id when it creates the resource. The stack's record maps the logical id to it.
    Assigned,
}

impl Identity {
    pub(super) fn property(&self) -> Option<&'static str> {
        match self {
            Self::Named(property) | Self::Generated(property, _) => Some(property),
            Self::Registry | Self::Assigned => None,
        }
    }
}

/// All supported resource kinds. A prune deletes them from last to first, so each precedes those that can refer to it.
pub(super) static KINDS: &[&ResourceKind] = &[
    // A gate goes last, so that a prune that fails opens nothing.
    &gate::KIND,
    &managed_policy::KIND,
    &principal::USER,
    &principal::ROLE,
    &policy::KIND,
    &key::KIND,
    &alias::KIND,
    &secret::KIND,
    &signing_profile::KIND,
    &repository::KIND,
    &creation_template::KIND,
    &cache_rule::KIND,
    &registry::REPLICATION,
    &registry::SCANNING,
    &registry::SIGNING,
    &exclusion::KIND,
    &registry::POLICY,
];

/// Resource types that `cdk synth` adds for its own use. They are ignored.
pub(super) const CDK_INTERNAL_TYPES: &[&str] = &["AWS::CDK::Metadata"];

/// A resource as it currently exists in the cluster.
#[derive(Clone, Debug, Default)]
pub(super) struct LiveResource {
    /// The current property values, under the names that templates use.
    pub(super) properties: Properties,
    pub(super) attributes: Attributes,
}

pub(super) type Pending<'a, T> = BoxFuture<'a, Result<T, CliError>>;

/// The resources that one prune deletes.
pub(super) type Pruned<'a> = &'a [&'a StackResource];

fn is_pruned(pruned: Pruned<'_>, kind: &ResourceKind, id: &str) -> bool {
    pruned.iter().any(|resource| resource.resource_type == kind.name && resource.physical_id == id)
}

/// The API calls that read and change the resources of one kind.
pub(super) trait ResourceHandler: Sync {
    /// Returns all existing resources of this kind, keyed by their id in the cluster. Implementations should request
    /// the largest pages that the API allows.
    fn list<'a>(&'a self, session: &'a Session) -> Pending<'a, BTreeMap<String, LiveResource>>;

    /// Fetches the properties of an existing resource that `list` does not return, and adds them to the resource. Only
    /// properties that must be compared with the template are fetched. A value that the template only spells
    /// differently gets the template's spelling.
    fn fetch_details<'a>(&'a self, _: &'a Session, _: &'a Properties, _: &'a mut LiveResource) -> Pending<'a, ()> {
        Box::pin(async { Ok(()) })
    }

    /// Returns whether to treat the resource as not yet created. Some resources are settings that always exist. Such a
    /// setting is treated as not created while it has its default value.
    fn is_unset(&self, _: &LiveResource) -> bool {
        false
    }

    /// Returns the attributes that can be predicted before the resource is created.
    fn predict_attributes(&self, _: &DeployContext, resource: &DesiredResource) -> Attributes {
        only_ref(&resource.id)
    }

    /// Splits one resource of the template into the separate resources that the cluster stores. For example, a role
    /// becomes the role itself plus one child resource per policy.
    ///
    /// # Errors
    /// Fails if a child's name, or the name of the resource that it belongs to, is missing or not known yet.
    fn expand(&self, _: &DeployContext, resource: DesiredResource) -> Result<Vec<DesiredResource>, TemplateError> {
        Ok(vec![resource])
    }

    /// Returns the kind of the child resources that `expand` creates, if any. For example, a role's children are its
    /// policies.
    ///
    /// Children are treated specially in two ways:
    /// - Among resources that are applied in the same step, children are created last.
    /// - A child that was removed from a parent that stays is deleted even without `--prune`.
    fn child_kind(&self) -> Option<&'static ResourceKind> {
        None
    }

    /// Returns the text with which the ids of all children of the resource `id` begin.
    fn child_id_start(&self, _id: &str) -> Option<String> {
        None
    }

    /// Returns a key for the server-side record that holds the resource `id`. Several resources can share one record.
    /// Changes with the same key are sent one at a time, because the server would accept only one of several concurrent
    /// changes.
    fn record_key<'a>(&self, id: &'a str) -> &'a str {
        id
    }

    /// Checks the properties against the API's constraints, so that invalid ones are rejected before anything is
    /// changed.
    fn check(&self, _id: &str, _wanted: &Properties) -> Checked {
        Ok(())
    }

    /// Creates the resource and returns its attributes for `Ref` and `Fn::GetAtt`.
    fn create<'a>(&'a self, session: &'a Session, id: &'a str, wanted: &'a Properties) -> Pending<'a, Attributes>;

    fn update<'a>(&'a self, session: &'a Session, change: Update<'a>) -> Pending<'a, ()>;

    /// Deletes the resource and creates it again under the same name.
    fn replace<'a>(&'a self, session: &'a Session, id: &'a str, wanted: &'a Properties) -> Pending<'a, Attributes> {
        Box::pin(async move {
            self.delete(session, id, false).await?;
            self.create(session, id, wanted).await
        })
    }

    /// Returns why the resource must not be deleted together with the `pruned` ones, as in "it has images".
    fn obstacles<'a>(&'a self, _: &'a Session, _: &'a StackResource, _pruned: Pruned<'a>) -> Pending<'a, Vec<String>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    /// Deletes the resource. With `force`, its contents are deleted too.
    fn delete<'a>(&'a self, session: &'a Session, id: &'a str, force: bool) -> Pending<'a, ()>;
}

#[derive(Clone, Copy)]
pub(super) struct Update<'a> {
    pub(super) id: &'a str,
    pub(super) wanted: &'a Properties,
    pub(super) live: &'a LiveResource,
    /// Names of the properties that differ.
    pub(super) changed: &'a [&'static str],
}

impl Update<'_> {
    fn touches(&self, properties: &[&str]) -> bool {
        self.changed.iter().any(|changed| properties.contains(changed))
    }
}

impl ResourceKind {
    pub(super) fn find(name: &str) -> Option<&'static Self> {
        KINDS.iter().copied().find(|kind| kind.name == name)
    }

    pub(super) fn has_child_kind(&self, name: &str) -> bool {
        self.handler.child_kind().is_some_and(|part| part.name == name)
    }

    pub(super) fn has_assigned_ids(&self) -> bool {
        matches!(self.identity, Identity::Assigned)
    }

    pub(super) fn order(&self) -> usize {
        KINDS.iter().position(|kind| kind.name == self.name).unwrap_or_default()
    }
}

/// Deserializes the template property `name` into an API type. Its keys are renamed first, because they start with an
/// upper-case letter in templates and with a lower-case letter in the API.
fn member<T: DeserializeOwned>(properties: &Properties, name: &str) -> Option<T> {
    serde_json::from_value(renamed(properties.get(name)?, char::to_ascii_lowercase)).ok()
}

/// Deserializes a template property without renaming its members.
fn verbatim<T: DeserializeOwned>(properties: &Properties, name: &str) -> Option<T> {
    serde_json::from_value(properties.get(name)?.clone()).ok()
}

fn text(properties: &Properties, name: &str) -> Option<String> {
    properties.get(name).and_then(Value::as_str).map(str::to_owned)
}

/// Serializes the property `name` as JSON text. A template holds documents such as policies as JSON objects, but the
/// API expects them as strings.
fn document(properties: &Properties, name: &str) -> Option<String> {
    properties.get(name).filter(|value| !value.is_null()).map(Value::to_string)
}

/// Converts all members of an API reply to template properties. This is the inverse of [`member`].
fn properties(reply: &impl Serialize) -> Properties {
    let reply = serde_json::to_value(reply).unwrap_or_default();
    match renamed(&reply, char::to_ascii_uppercase) {
        Value::Object(members) => members,
        _ => Map::new(),
    }
}

fn renamed(value: &Value, case: fn(&char) -> char) -> Value {
    match value {
        Value::Object(members) => {
            let rename = |name: &str| -> String {
                let mut letters = name.chars();
                letters.next().map(|first| case(&first)).into_iter().chain(letters).collect()
            };
            members.iter().map(|(name, value)| (rename(name), renamed(value, case))).collect()
        }
        Value::Array(items) => items.iter().map(|item| renamed(item, case)).collect(),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => value.clone(),
    }
}

/// Returns an attribute map whose only entry is `Ref`, with the value `id`. Use it for a resource that does not support
/// `Fn::GetAtt`.
fn only_ref(id: &str) -> Attributes {
    [("Ref".to_owned(), id.to_owned())].into()
}
