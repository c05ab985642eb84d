use std::collections::BTreeMap;

use flotilla_aws::ecr::{
    DeregisterPullTimeUpdateExclusion, ListPullTimeUpdateExclusions, ListPullTimeUpdateExclusionsInput,
    PullTimeUpdateExclusionInput, RegisterPullTimeUpdateExclusion,
};

use super::{
    super::property::{Change, Shape, property},
    *,
};
use crate::session::paged;

pub(super) static KIND: ResourceKind = ResourceKind {
    name: "AWS::ECR::PullTimeUpdateExclusion",
    properties: &[property("PrincipalArn", Shape::Text, Change::Replaces)],
    identity: Identity::Named("PrincipalArn"),
    attributes: &["Ref"],
    handler: &Exclusions,
};

paged!(ListPullTimeUpdateExclusions, pull_time_update_exclusions);

/// Handles `AWS::ECR::PullTimeUpdateExclusion` resources. Each one names a principal whose pulls do not update an
/// image's last pull time.
struct Exclusions;

impl ResourceHandler for Exclusions {
    fn list<'a>(&'a self, session: &'a Session) -> Pending<'a, BTreeMap<String, LiveResource>> {
        Box::pin(async {
            let input = ListPullTimeUpdateExclusionsInput { max_results: Some(1000), next_token: None };
            let arns = session.call_all::<ListPullTimeUpdateExclusions>(input).await?.pull_time_update_exclusions;
            let to_live = |arn: String| {
                let attributes = only_ref(&arn);
                (arn, LiveResource { properties: Properties::new(), attributes })
            };
            Ok(arns.into_iter().map(to_live).collect())
        })
    }

    fn check(&self, id: &str, _: &Properties) -> Checked {
        RegisterPullTimeUpdateExclusion::check(&input(id))
    }

    fn create<'a>(&'a self, session: &'a Session, id: &'a str, _: &'a Properties) -> Pending<'a, Attributes> {
        Box::pin(async move {
            session.call::<RegisterPullTimeUpdateExclusion>(&input(id)).await?;
            Ok(only_ref(id))
        })
    }

    fn update<'a>(&'a self, _: &'a Session, _: Update<'a>) -> Pending<'a, ()> {
        Box::pin(async { Ok(()) })
    }

    fn delete<'a>(&'a self, session: &'a Session, id: &'a str, _: bool) -> Pending<'a, ()> {
        Box::pin(async move {
            session.call::<DeregisterPullTimeUpdateExclusion>(&input(id)).await?;
            Ok(())
        })
    }
}

fn input(arn: &str) -> PullTimeUpdateExclusionInput {
    PullTimeUpdateExclusionInput { principal_arn: arn.to_owned() }
}
