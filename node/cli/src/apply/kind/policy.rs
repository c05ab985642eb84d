//! Inline and attached policies of users and roles. Each is tracked as a resource of its own, with an id such as
//! `role/ci/pull` (inline) or `role/ci/arn:aws:iam::…:policy/pull` (attached).
//!
//! Several resources, stacks and operators may add policies to the same role, and each removes only the policies that
//! it added.

use std::collections::BTreeMap;

use flotilla_aws::iam::{ListRoles, ListRolesInput, ListUsers, ListUsersInput};
use futures_util::{StreamExt, TryStreamExt, stream};

use super::{
    super::{
        WIDTH,
        evaluate::is_known,
        property::{Change, NAMES, Shape, property},
    },
    holder::{role, user},
    *,
};

pub(super) static KIND: Kind = Kind {
    name: "AWS::IAM::Policy",
    properties: &[
        property("PolicyName", Shape::Text, Change::Unseen),
        property(DOCUMENT, Shape::Document, Change::InPlace),
        property("Users", NAMES, Change::Unseen),
        property("Roles", NAMES, Change::Unseen),
    ],
    identity: Identity::Named("PolicyName"),
    attributes: &["Ref"],
    api: &Policies,
};

const DOCUMENT: &str = "PolicyDocument";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum HolderKind {
    User,
    Role,
}

/// A parsed policy id: the user or role that has the policy, and the policy itself.
struct Place<'a> {
    kind: HolderKind,
    holder: &'a str,
    /// The name of an inline policy, or the ARN of an attached one.
    policy: &'a str,
}

impl<'a> Place<'a> {
    /// Parses an id. Only the first two slashes separate parts, because an ARN may contain further ones.
    fn of(id: &'a str) -> Self {
        let mut parts = id.splitn(3, '/');
        let kind = if parts.next() == Some("role") { HolderKind::Role } else { HolderKind::User };
        Self { kind, holder: parts.next().unwrap_or_default(), policy: parts.next().unwrap_or_default() }
    }

    fn is_attached(&self) -> bool {
        self.policy.starts_with("arn:")
    }

    /// Returns the document of an inline policy, or `None` for an attached policy.
    fn text(&self, wanted: &Properties) -> Option<String> {
        (!self.is_attached()).then(|| document(wanted, DOCUMENT).unwrap_or_default())
    }
}

fn id(kind: HolderKind, holder: &str, policy: &str) -> String {
    let kind = match kind {
        HolderKind::User => "user",
        HolderKind::Role => "role",
    };
    format!("{kind}/{holder}/{policy}")
}

/// Builds the resource for attaching a managed policy to a user or role.
pub(super) fn attached(kind: HolderKind, holder: &str, arn: &str) -> Thing {
    Thing { kind: &KIND, id: id(kind, holder, arn), wanted: Properties::new() }
}

/// Builds the resource for an inline policy from a map with its `PolicyName` and `PolicyDocument`.
pub(super) fn inline(kind: HolderKind, holder: &str, given: &Properties) -> Thing {
    let wanted = given.get(DOCUMENT).map(|document| (DOCUMENT.to_owned(), document.clone())).into_iter().collect();
    Thing { kind: &KIND, id: id(kind, holder, &text(given, "PolicyName").unwrap_or_default()), wanted }
}

/// Returns the users and roles in a policy's `Users` and `Roles` properties.
///
/// # Errors
/// Fails if their names are not known yet.
pub(super) fn holders(wanted: &Properties) -> Result<Vec<(HolderKind, String)>, TemplateError> {
    let mut holders = Vec::new();
    for (property, kind) in [("Users", HolderKind::User), ("Roles", HolderKind::Role)] {
        if !wanted.get(property).is_none_or(is_known) {
            return Err(TemplateError::Name(property));
        }
        let names: Vec<String> = verbatim(wanted, property).unwrap_or_default();
        holders.extend(names.into_iter().map(|name| (kind, name)));
    }
    Ok(holders)
}

struct Policies;

impl Api for Policies {
    /// Lists the policies of each user and role separately, because no API call lists them all. The documents are
    /// fetched later, only where needed.
    fn list<'a>(&'a self, session: &'a Session) -> Pending<'a, BTreeMap<String, Held>> {
        Box::pin(async move {
            let users = ListUsersInput { max_items: Some(1000), ..Default::default() };
            let users = session.call_all::<ListUsers>(users).await?.users.into_iter();
            let roles = ListRolesInput { max_items: Some(1000), ..Default::default() };
            let roles = session.call_all::<ListRoles>(roles).await?.roles.into_iter();
            let users = users.map(|user| (HolderKind::User, user.user_name));
            let holders = users.chain(roles.map(|role| (HolderKind::Role, role.role_name)));
            let ids: Vec<_> = holders.map(|(kind, holder)| ids_of(session, kind, holder)).collect();
            let ids: Vec<Vec<String>> = stream::iter(ids).buffer_unordered(WIDTH).try_collect().await?;
            let held = |id: String| {
                let attributes = only_ref(&id);
                (id, Held { properties: Properties::new(), attributes })
            };
            Ok(ids.into_iter().flatten().map(held).collect())
        })
    }

    fn complete<'a>(&'a self, session: &'a Session, _: &'a Properties, held: &'a mut Held) -> Pending<'a, ()> {
        Box::pin(async move {
            let id = held.attributes.get("Ref").cloned().unwrap_or_default();
            let place = Place::of(&id);
            if place.is_attached() {
                return Ok(());
            }
            let text = match place.kind {
                HolderKind::User => user::read(session, place.holder, place.policy).await?,
                HolderKind::Role => role::read(session, place.holder, place.policy).await?,
            };
            held.properties.insert(DOCUMENT.into(), text.into());
            Ok(())
        })
    }

    /// Returns one inline policy for each user and role that the resource names.
    fn things(&self, _: &World, itself: Thing) -> Result<Vec<Thing>, TemplateError> {
        let holders = holders(&itself.wanted)?;
        if holders.is_empty() {
            return Err(TemplateError::Unsupported(vec!["Users or Roles must name at least one user or role".into()]));
        }
        Ok(holders.iter().map(|(kind, holder)| inline(*kind, holder, &itself.wanted)).collect())
    }

    fn parts(&self) -> Option<&'static Kind> {
        Some(&KIND)
    }

    /// Returns the part of the id that names the user or role, because its policies share one record.
    fn record<'a>(&self, id: &'a str) -> &'a str {
        let place = Place::of(id);
        id.strip_suffix(place.policy).unwrap_or(id)
    }

    fn check(&self, id: &str, wanted: &Properties) -> Checked {
        let place = Place::of(id);
        let text = place.text(wanted);
        match place.kind {
            HolderKind::User => user::check(place.holder, place.policy, text.as_deref()),
            HolderKind::Role => role::check(place.holder, place.policy, text.as_deref()),
        }
    }

    fn create<'a>(&'a self, session: &'a Session, id: &'a str, wanted: &'a Properties) -> Pending<'a, Attributes> {
        Box::pin(async move {
            give(session, id, wanted).await?;
            Ok(Attributes::new())
        })
    }

    fn update<'a>(&'a self, session: &'a Session, change: Update<'a>) -> Pending<'a, ()> {
        Box::pin(give(session, change.id, change.wanted))
    }

    fn delete<'a>(&'a self, session: &'a Session, id: &'a str, _: bool) -> Pending<'a, ()> {
        Box::pin(async move {
            let place = Place::of(id);
            match place.kind {
                HolderKind::User => user::take(session, place.holder, place.policy, place.is_attached()).await,
                HolderKind::Role => role::take(session, place.holder, place.policy, place.is_attached()).await,
            }
        })
    }
}

async fn give(session: &Session, id: &str, wanted: &Properties) -> Result<(), CliError> {
    let place = Place::of(id);
    let text = place.text(wanted);
    match place.kind {
        HolderKind::User => user::give(session, place.holder, place.policy, text.as_deref()).await,
        HolderKind::Role => role::give(session, place.holder, place.policy, text.as_deref()).await,
    }
}

fn ids_of(session: &Session, kind: HolderKind, holder: String) -> Pending<'_, Vec<String>> {
    Box::pin(async move {
        let policies = match kind {
            HolderKind::User => user::policies(session, &holder).await,
            HolderKind::Role => role::policies(session, &holder).await,
        };
        match policies {
            Ok(policies) => Ok(policies.iter().map(|policy| id(kind, &holder, policy)).collect()),
            // The user or role was deleted after it was listed.
            Err(error) if error.is_not_found() => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    })
}
