//! The types of resources that can be applied: a table of what each has, and a file for how it is read and changed.

mod cache_rule;
mod creation_template;
mod exclusion;
mod holder;
mod managed_policy;
mod password;
mod policy;
mod principal;
mod registry;
mod repository;
mod secret;

use std::collections::BTreeMap;

use flotilla_aws::{Operation, validate::Checked};
use futures_util::future::BoxFuture;
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Map, Value};

use super::{
    TemplateError,
    evaluate::{Attributes, World},
    property::{Properties, Property},
};
use crate::{error::CliError, session::Session};

pub(super) struct Kind {
    /// As templates name it.
    pub(super) name: &'static str,
    pub(super) properties: &'static [Property],
    pub(super) identity: Identity,
    /// What `Ref` and `Fn::GetAtt` may ask for.
    pub(super) attributes: &'static [&'static str],
    pub(super) api: &'static dyn Api,
}

/// What a template wants, under the name that it has here. Most resources are one thing; a user or a role is himself, and
/// each of his policies.
pub(super) struct Thing {
    pub(super) kind: &'static Kind,
    pub(super) id: String,
    pub(super) wanted: Properties,
}

/// What tells one resource of a kind from the others.
pub(super) enum Identity {
    /// A property that has to be there.
    Named(&'static str),
    /// A property; without it a name is made, which begins like this.
    Generated(&'static str, &'static str),
    /// There is one in a registry, and it has the registry's id.
    Registry,
}

impl Identity {
    pub(super) fn property(&self) -> Option<&'static str> {
        match self {
            Self::Named(property) | Self::Generated(property, _) => Some(property),
            Self::Registry => None,
        }
    }
}

/// In the order in which they are made where nothing else orders them; they go in the opposite one.
pub(super) static KINDS: &[&Kind] = &[
    &managed_policy::KIND,
    &principal::USER,
    &principal::ROLE,
    &policy::KIND,
    &secret::KIND,
    &repository::KIND,
    &creation_template::KIND,
    &cache_rule::KIND,
    &registry::REPLICATION,
    &registry::SCANNING,
    &registry::SIGNING,
    &exclusion::KIND,
    // Last: it may take away what the others need.
    &registry::POLICY,
];

/// What `cdk synth` adds for itself.
pub(super) const OF_CDK: &[&str] = &["AWS::CDK::Metadata"];

/// A resource of the cluster.
#[derive(Clone, Debug, Default)]
pub(super) struct Held {
    /// By the names that templates have for them.
    pub(super) properties: Properties,
    pub(super) attributes: Attributes,
}

pub(super) type Pending<'a, T> = BoxFuture<'a, Result<T, CliError>>;

/// How resources of a kind are read and changed.
pub(super) trait Api: Sync {
    /// All that there are, by their names, in as few calls as pages allow.
    fn list<'a>(&'a self, session: &'a Session) -> Pending<'a, BTreeMap<String, Held>>;

    /// Reads what the listing does not tell of a resource, as far as the template asks for it.
    fn complete<'a>(&'a self, _: &'a Session, _: &'a Properties, _: &'a mut Held) -> Pending<'a, ()> {
        Box::pin(async { Ok(()) })
    }

    /// It is there for ever, and nobody has set it.
    fn is_unset(&self, _: &Held) -> bool {
        false
    }

    /// What is known of its answers before it is made.
    fn foretell(&self, _: &World, itself: &Thing) -> Attributes {
        only_ref(&itself.id)
    }

    /// What a resource of a template comes to here.
    ///
    /// # Errors
    /// For parts of nothing.
    fn things(&self, _: &World, itself: Thing) -> Result<Vec<Thing>, TemplateError> {
        Ok(vec![itself])
    }

    /// The kind of those of its things that are made after all others, and go as soon as the template does not say them.
    fn parts(&self) -> Option<&'static Kind> {
        None
    }

    /// Whose record a change of `id` is made to. One record is changed by one call at a time: of many at once all but one
    /// would be refused, and have to be tried again.
    fn record<'a>(&self, id: &'a str) -> &'a str {
        id
    }

    /// What the contract forbids is refused before anything is changed.
    fn check(&self, _id: &str, _wanted: &Properties) -> Checked {
        Ok(())
    }

    /// What it answers to `Ref` and `Fn::GetAtt` from then on.
    fn create<'a>(&'a self, session: &'a Session, id: &'a str, wanted: &'a Properties) -> Pending<'a, Attributes>;

    fn update<'a>(&'a self, session: &'a Session, change: Update<'a>) -> Pending<'a, ()>;

    /// Made anew, under the same name.
    fn replace<'a>(&'a self, session: &'a Session, id: &'a str, wanted: &'a Properties) -> Pending<'a, Attributes> {
        Box::pin(async move {
            self.delete(session, id, false).await?;
            self.create(session, id, wanted).await
        })
    }

    /// With what is in it, if `force`.
    fn delete<'a>(&'a self, session: &'a Session, id: &'a str, force: bool) -> Pending<'a, ()>;
}

#[derive(Clone, Copy)]
pub(super) struct Update<'a> {
    pub(super) id: &'a str,
    pub(super) wanted: &'a Properties,
    pub(super) held: &'a Held,
    /// Names of the properties that differ.
    pub(super) changed: &'a [&'static str],
}

impl Update<'_> {
    fn touches(&self, properties: &[&str]) -> bool {
        self.changed.iter().any(|changed| properties.contains(changed))
    }
}

impl Kind {
    pub(super) fn find(name: &str) -> Option<&'static Self> {
        KINDS.iter().copied().find(|kind| kind.name == name)
    }

    pub(super) fn has_parts(&self, name: &str) -> bool {
        self.api.parts().is_some_and(|part| part.name == name)
    }

    pub(super) fn order(&self) -> usize {
        KINDS.iter().position(|kind| kind.name == self.name).unwrap_or_default()
    }
}

/// A member of the API from a property of the template: their names differ in the case of their first letters.
fn member<T: DeserializeOwned>(properties: &Properties, name: &str) -> Option<T> {
    serde_json::from_value(renamed(properties.get(name)?, char::to_ascii_lowercase)).ok()
}

/// As it is in the template.
fn verbatim<T: DeserializeOwned>(properties: &Properties, name: &str) -> Option<T> {
    serde_json::from_value(properties.get(name)?.clone()).ok()
}

fn text(properties: &Properties, name: &str) -> Option<String> {
    properties.get(name).and_then(Value::as_str).map(str::to_owned)
}

/// A document as the API takes it.
fn document(properties: &Properties, name: &str) -> Option<String> {
    properties.get(name).filter(|value| !value.is_null()).map(Value::to_string)
}

/// The opposite of [`member`], for all members of a reply.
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

/// Where they are one thing to both sides: the name, and nothing else.
fn only_ref(id: &str) -> Attributes {
    [("Ref".to_owned(), id.to_owned())].into()
}
