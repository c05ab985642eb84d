use std::collections::BTreeMap;

use flotilla_aws::{
    kms::{AliasInput, CreateAlias, DeleteAlias, ListAliases, ListInput, UpdateAlias},
    validate,
};

use super::{
    super::property::{Change, Shape, property},
    *,
};
use crate::session::paged;

const TARGET: &str = "TargetKeyId";

pub(super) static KIND: ResourceKind = ResourceKind {
    name: "AWS::KMS::Alias",
    properties: &[property("AliasName", Shape::Text, Change::Replaces), property(TARGET, Shape::Text, Change::InPlace)],
    identity: Identity::Named("AliasName"),
    attributes: &["Ref"],
    handler: &Aliases,
};

paged!(ListAliases, aliases, marker, next_marker);

struct Aliases;

impl ResourceHandler for Aliases {
    fn list<'a>(&'a self, session: &'a Session) -> Pending<'a, BTreeMap<String, LiveResource>> {
        Box::pin(async {
            let all = session.call_all::<ListAliases>(ListInput { limit: Some(100), ..Default::default() }).await?;
            let live = all.aliases.iter().map(|alias| {
                let attributes = only_ref(&alias.alias_name);
                (alias.alias_name.clone(), LiveResource { properties: properties(alias), attributes })
            });
            Ok(live.collect())
        })
    }

    /// Lets a key's ARN in the template match the key's id, which is all that the node reports.
    fn fetch_details<'a>(
        &'a self,
        _: &'a Session,
        wanted: &'a Properties,
        live: &'a mut LiveResource,
    ) -> Pending<'a, ()> {
        if let (Some(given), Some(id)) = (text(wanted, TARGET), text(&live.properties, TARGET))
            && key::is_arn_of(&given, &id)
        {
            live.properties.insert(TARGET.into(), given.into());
        }
        Box::pin(async { Ok(()) })
    }

    fn check(&self, id: &str, wanted: &Properties) -> Checked {
        validate::required(TARGET, &text(wanted, TARGET).unwrap_or_default())?;
        CreateAlias::check(&input(id, wanted))
    }

    fn create<'a>(&'a self, session: &'a Session, id: &'a str, wanted: &'a Properties) -> Pending<'a, Attributes> {
        Box::pin(async move {
            session.call::<CreateAlias>(&input(id, wanted)).await?;
            Ok(only_ref(id))
        })
    }

    fn update<'a>(&'a self, session: &'a Session, change: Update<'a>) -> Pending<'a, ()> {
        Box::pin(async move { session.call::<UpdateAlias>(&input(change.id, change.wanted)).await.map(drop) })
    }

    fn delete<'a>(&'a self, session: &'a Session, id: &'a str, _: bool) -> Pending<'a, ()> {
        Box::pin(async move { session.call::<DeleteAlias>(&input(id, &Properties::new())).await.map(drop) })
    }
}

fn input(id: &str, wanted: &Properties) -> AliasInput {
    AliasInput { alias_name: id.to_owned(), target_key_id: text(wanted, TARGET) }
}
