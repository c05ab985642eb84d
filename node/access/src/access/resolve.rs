//! Turns the name that a call gives into the one resource that both its check and its handler use.

use flotilla_base::store::StoreError;
use flotilla_registry::{
    access::{Entity, PrincipalArn, Resource},
    document::{ManagedPolicy, Role, SigningProfile, User},
    event::{ApiDestination, BusRule, Connection},
    policy::{NO_TAGS, Tags},
};
use flotilla_state::View;

/// Returns the resource under its only name: a secret's name, a key's id, or an ARN.
pub(super) fn resolve(view: &View, caller: &PrincipalArn, resource: &Resource) -> Result<Resource, StoreError> {
    let resolved = match resource {
        Resource::Named(kind, name) => Some(Resource::Arn(arn_of(view, caller, *kind, name)?)),
        Resource::Secret(id) if foreign_account(view, id).is_none() => {
            view.tables().secret_by_id(id)?.map(|secret| Resource::Secret(secret.name))
        }
        Resource::Key { reference, is_via_ecr } => {
            let key = view.documents.find_key(reference, &view.settings.account_id);
            key.map(|(_, key)| Resource::Key { reference: key.name.clone(), is_via_ecr: *is_via_ecr })
        }
        _ => None,
    };
    Ok(resolved.unwrap_or_else(|| resource.clone()))
}

/// Returns whether a resolved resource is one that this node does not know.
pub(super) fn is_missing(view: &View, resource: &Resource) -> Result<bool, StoreError> {
    Ok(match resource {
        Resource::Repository(name) => view.tables().repository(name)?.is_none(),
        Resource::Secret(name) => view.tables().secret(name)?.is_none(),
        Resource::Key { reference, .. } => view.documents.find_key(reference, &view.settings.account_id).is_none(),
        Resource::SigningProfile(name) => view.documents.get::<SigningProfile>(name).is_none(),
        Resource::Arn(arn) => tags_of(view, arn).is_none(),
        _ => false,
    })
}

fn arn_of(view: &View, caller: &PrincipalArn, kind: Entity, name: &str) -> Result<String, StoreError> {
    let (documents, account) = (&view.documents, &view.settings.account_id);
    let of_iam = |kind: &str, stored: Option<String>| {
        stored.unwrap_or_else(|| format!("arn:aws:iam::{account}:{kind}/{}", name.strip_prefix('/').unwrap_or(name)))
    };
    let of_events = |kind: &str| format!("arn:aws:events::{account}:{kind}/{name}");
    Ok(match kind {
        Entity::User if name.is_empty() => caller.0.clone(),
        Entity::User => of_iam("user", documents.get::<User>(name).map(|user| user.arn(account))),
        Entity::Role => of_iam("role", documents.get::<Role>(name).map(|role| role.arn(account))),
        Entity::Policy => of_iam("policy", documents.get::<ManagedPolicy>(name).map(|policy| policy.arn(account))),
        Entity::KeyOwner => of_iam("user", view.tables().access_key(name)?.map(|key| key.principal.0)),
        Entity::Root => PrincipalArn::root(account).0,
        Entity::EventBus => of_events("event-bus"),
        Entity::EventRule => of_events("rule"),
        Entity::Connection => of_events("connection"),
        Entity::ApiDestination => of_events("api-destination"),
    })
}

/// Returns the type and the name in an ARN of this account.
fn parts<'a>(view: &View, arn: &'a str) -> Option<(&'a str, &'a str)> {
    let (account, resource) = arn.splitn(5, ':').nth(4)?.split_once(':')?;
    resource.split('/').next().zip(resource.rsplit('/').next()).filter(|_| account == view.settings.account_id)
}

pub(super) fn role_of<'v>(view: &'v View, arn: &str) -> Option<&'v Role> {
    view.documents.get::<Role>(parts(view, arn)?.1).filter(|role| role.arn(&view.settings.account_id) == arn)
}

/// Returns the tags of a resource of IAM or EventBridge, if it exists.
pub(super) fn tags_of<'v>(view: &'v View, arn: &str) -> Option<&'v Tags> {
    let documents = &view.documents;
    match parts(view, arn)? {
        ("user", name) => Some(&documents.get::<User>(name)?.tags),
        ("role", name) => Some(&documents.get::<Role>(name)?.tags),
        ("policy", name) => Some(&documents.get::<ManagedPolicy>(name)?.tags),
        ("rule", name) => Some(&documents.get::<BusRule>(name)?.tags),
        ("connection", name) => documents.get::<Connection>(name).map(|_| &NO_TAGS),
        ("api-destination", name) => documents.get::<ApiDestination>(name).map(|_| &NO_TAGS),
        _ => Some(&NO_TAGS),
    }
}

/// Returns the ARN of a connection or an API destination with the id at its end. Policies are written with and without.
pub(super) fn arn_with_id(view: &View, arn: &str) -> Option<String> {
    let stored = match parts(view, arn)? {
        ("connection", name) => view.documents.get::<Connection>(name).map(|it| &it.arn),
        ("api-destination", name) => view.documents.get::<ApiDestination>(name).map(|it| &it.arn),
        _ => return None,
    };
    Some(format!("{arn}/{}", stored.and_then(|stored| stored.rsplit('/').next()).unwrap_or_default()))
}

/// Returns the AWS account id in the secret ARN `id`, if it differs from this cluster's account id.
pub fn foreign_account<'a>(view: &View, id: &'a str) -> Option<&'a str> {
    id.strip_prefix("arn:")?.split(':').nth(3).filter(|account| *account != view.settings.account_id)
}
