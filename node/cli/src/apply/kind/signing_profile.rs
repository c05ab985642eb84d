//! Signing profiles. Deleting one cancels it, as in CloudFormation, and a canceled one counts as absent.

use flotilla_aws::{ecr::Tag, signer::*};
use serde_json::json;

use super::{
    super::property::{Change, Default as Otherwise, Shape, TAGS, property},
    repository::tags,
    *,
};

const VALIDITY: Shape = Shape::Record(&[("Type", Shape::Text), ("Value", Shape::Number)]);

pub(in crate::apply) static KIND: ResourceKind = ResourceKind {
    name: "AWS::Signer::SigningProfile",
    properties: &[
        property("ProfileName", Shape::Text, Change::Replaces).or(Otherwise::Anything),
        // A replacement would destroy the key.
        property("PlatformId", Shape::Text, Change::Never),
        property("SignatureValidityPeriod", VALIDITY, Change::Never).or(Otherwise::Anything),
        property("Tags", TAGS, Change::InPlace),
    ],
    identity: Identity::Generated("ProfileName", ""),
    attributes: &["Ref", "Arn", "ProfileName", "ProfileVersion", "ProfileVersionArn"],
    handler: &Profiles,
};

struct Profiles;

impl ResourceHandler for Profiles {
    fn list<'a>(&'a self, session: &'a Session) -> Pending<'a, BTreeMap<String, LiveResource>> {
        Box::pin(async {
            let input =
                ListSigningProfilesInput { statuses: vec!["Active".into(), "Revoked".into()], ..Default::default() };
            Ok(session.call::<ListSigningProfiles>(&input).await?.profiles.into_iter().map(live).collect())
        })
    }

    fn predict_attributes(&self, context: &DeployContext, resource: &DesiredResource) -> Attributes {
        let arn = format!("arn:aws:signer:{}:{}:/signing-profiles/{}", context.region, context.account, resource.id);
        predictable(&resource.id, &arn)
    }

    fn check(&self, id: &str, wanted: &Properties) -> Checked {
        PutSigningProfile::check(&input(id, wanted))
    }

    fn create<'a>(&'a self, session: &'a Session, id: &'a str, wanted: &'a Properties) -> Pending<'a, Attributes> {
        Box::pin(async move {
            let created = session.call::<PutSigningProfile>(&input(id, wanted)).await?;
            Ok(attributes(id, &created.arn, &created.profile_version))
        })
    }

    fn update<'a>(&'a self, session: &'a Session, change: Update<'a>) -> Pending<'a, ()> {
        Box::pin(async move {
            let resource_arn = change.live.attributes.get("Arn").cloned().unwrap_or_default();
            let (wanted, tag_keys) = tags(&change);
            if !tag_keys.is_empty() {
                session
                    .call::<UntagResource>(&UntagResourceInput { resource_arn: resource_arn.clone(), tag_keys })
                    .await?;
            }
            if !wanted.is_empty() {
                session.call::<TagResource>(&TagResourceInput { resource_arn, tags: Some(tag_map(wanted)) }).await?;
            }
            Ok(())
        })
    }

    fn delete<'a>(&'a self, session: &'a Session, id: &'a str, _: bool) -> Pending<'a, ()> {
        Box::pin(async move {
            let input = CancelSigningProfileInput { profile_name: id.to_owned() };
            session.call::<CancelSigningProfile>(&input).await.map(drop)
        })
    }
}

fn input(id: &str, wanted: &Properties) -> PutSigningProfileInput {
    // A period that cannot be read becomes an invalid one, so that it is refused and not replaced by the default.
    let period = || member(wanted, "SignatureValidityPeriod").unwrap_or_default();
    PutSigningProfileInput {
        profile_name: id.to_owned(),
        platform_id: text(wanted, "PlatformId").unwrap_or_default(),
        signature_validity_period: wanted.contains_key("SignatureValidityPeriod").then(period),
        tags: verbatim(wanted, "Tags").map(tag_map),
    }
}

fn tag_map(tags: Vec<Tag>) -> BTreeMap<String, String> {
    tags.into_iter().map(|tag| (tag.key, tag.value)).collect()
}

fn live(profile: SigningProfile) -> (String, LiveResource) {
    let mut properties = properties(&profile);
    let tags = profile.tags.iter().map(|(key, value)| json!({"Key": key, "Value": value}));
    properties.insert("Tags".into(), tags.collect());
    let attributes = attributes(&profile.profile_name, &profile.arn, &profile.profile_version);
    (profile.profile_name, LiveResource { properties, attributes })
}

fn predictable(name: &str, arn: &str) -> Attributes {
    [("Ref", arn), ("Arn", arn), ("ProfileName", name)].map(|(key, value)| (key.to_owned(), value.to_owned())).into()
}

fn attributes(name: &str, arn: &str, version: &str) -> Attributes {
    let mut attributes = predictable(name, arn);
    attributes.insert("ProfileVersion".into(), version.to_owned());
    attributes.insert("ProfileVersionArn".into(), format!("{arn}/{version}"));
    attributes
}
