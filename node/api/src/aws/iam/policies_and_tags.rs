//! Operations on the inline policies, attached policies and tags of users and roles.

use std::collections::BTreeMap;

use flotilla_aws::iam::AttachedPolicy;

/// Describes an attached managed policy. Its name is the last segment of its ARN.
fn attached(arn: &str) -> AttachedPolicy {
    AttachedPolicy { policy_name: arn.rsplit('/').next().unwrap_or_default().to_owned(), policy_arn: arn.to_owned() }
}

/// Returns the path in a managed policy's ARN, such as `/teams/a/`.
fn path(arn: &str) -> &str {
    arn.find('/').zip(arn.rfind('/')).map_or("", |(first, last)| &arn[first..=last])
}

macro_rules! serve_held {
    (
        $put:ident $get:ident $delete:ident $list:ident, $attach:ident $detach:ident $attached:ident,
        $tag:ident $untag:ident $tags:ident
    ) => {
        use flotilla_aws::{iam::Done, query::PolicyText};

        use crate::aws::iam::{Kind, check_policy, page_of, serve, tag_map, tag_page};

        serve!($put, |call, input| {
            check_policy(&input.policy_document, Kind::Identity)?;
            let (holder, text) = (&input.owner, &input.policy_document);
            call.principals().put_policy::<Holder>(call.permit, holder, &input.policy_name, text).await?;
            Done {}
        });
        serve!($get, |call, input| {
            let text = call.principals().inline_policy::<Holder>(call.permit, &input.owner, &input.policy_name).await?;
            InlinePolicy { owner: input.owner, policy_name: input.policy_name, policy_document: PolicyText(text) }
        });
        serve!($delete, |call, input| {
            call.principals().remove_policy::<Holder>(call.permit, &input.owner, &input.policy_name).await?;
            Done {}
        });
        serve!($list, |call, input| {
            let holder = call.principals().find::<Holder>(call.permit, &input.owner).await?.value;
            let names = holder.policies.inline.into_keys().collect();
            let window = (input.marker.as_deref(), input.max_items);
            let (policy_names, marker) = page_of::<Self, _>(call, names, window, String::clone)?;
            PolicyNames { policy_names, is_truncated: marker.is_some(), marker }
        });
        serve!($attach, |call, input| {
            call.principals().attach::<Holder>(call.permit, &input.owner, &input.policy_arn).await?;
            Done {}
        });
        serve!($detach, |call, input| {
            call.principals().detach::<Holder>(call.permit, &input.owner, &input.policy_arn).await?;
            Done {}
        });
        serve!($attached, |call, input| {
            let holder = call.principals().find::<Holder>(call.permit, &input.owner).await?.value;
            let prefix = input.path_prefix.as_deref().unwrap_or_default();
            let arns = holder.policies.attached.into_iter().filter(|arn| super::path(arn).starts_with(prefix));
            let window = (input.marker.as_deref(), input.max_items);
            let (arns, marker) = page_of::<Self, _>(call, arns.collect(), window, String::clone)?;
            let attached_policies = arns.iter().map(|arn| super::attached(arn)).collect();
            AttachedPolicies { attached_policies, is_truncated: marker.is_some(), marker }
        });
        serve!($tag, |call, input| {
            call.principals().tag::<Holder>(call.permit, &input.owner, &tag_map(input.tags), &[]).await?;
            Done {}
        });
        serve!($untag, |call, input| {
            call.principals()
                .tag::<Holder>(call.permit, &input.owner, &super::BTreeMap::new(), &input.tag_keys)
                .await?;
            Done {}
        });
        serve!($tags, |call, input| {
            let holder = call.principals().find::<Holder>(call.permit, &input.owner).await?.value;
            tag_page::<Self>(call, &holder.tags, (input.marker.as_deref(), input.max_items))?
        });
    };
}

mod role {
    use flotilla_aws::iam::role::*;
    use flotilla_registry::document::Role as Holder;

    serve_held! {
        PutRolePolicy GetRolePolicy DeleteRolePolicy ListRolePolicies,
        AttachRolePolicy DetachRolePolicy ListAttachedRolePolicies,
        TagRole UntagRole ListRoleTags
    }
}

mod user {
    use flotilla_aws::iam::user::*;
    use flotilla_registry::document::User as Holder;

    serve_held! {
        PutUserPolicy GetUserPolicy DeleteUserPolicy ListUserPolicies,
        AttachUserPolicy DetachUserPolicy ListAttachedUserPolicies,
        TagUser UntagUser ListUserTags
    }
}
