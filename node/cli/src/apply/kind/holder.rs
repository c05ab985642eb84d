//! API calls for the policies and tags of a policy holder, that is, a user or a role. The calls for users and roles
//! differ only in their names, so a macro generates both sets.

macro_rules! holder {
    (
        $holder:ident: $put:ident $get:ident $delete:ident $names:ident, $attach:ident $detach:ident $attached:ident,
        $tag:ident $untag:ident $tags:ident
    ) => {
        pub(super) mod $holder {
            use flotilla_aws::{
                Operation,
                ecr::Tag,
                iam::$holder::{
                    Listing, PolicyAt, PolicyNamed, PolicyToPut, TagsToPut, TagsToRemove, $attach, $attached, $delete,
                    $detach, $get, $names, $put, $tag, $tags, $untag,
                },
                validate::Checked,
            };

            use super::super::{Update, repository};
            use crate::{error::CliError, session::Session};

            /// Returns the names of the inline policies and the ARNs of the attached policies of the user or role
            /// `holder`.
            pub(in crate::apply::kind) async fn policies(
                session: &Session,
                holder: &str,
            ) -> Result<Vec<String>, CliError> {
                let put = session.call::<$names>(&listing(holder)).await?.policy_names;
                let attached = session.call::<$attached>(&listing(holder)).await?.attached_policies;
                Ok(put.into_iter().chain(attached.into_iter().map(|policy| policy.policy_arn)).collect())
            }

            /// Returns the document of an inline policy.
            pub(in crate::apply::kind) async fn read(
                session: &Session,
                holder: &str,
                policy: &str,
            ) -> Result<String, CliError> {
                Ok(session.call::<$get>(&named(holder, policy)).await?.policy_document.0)
            }

            pub(in crate::apply::kind) fn check(holder: &str, policy: &str, text: Option<&str>) -> Checked {
                match text {
                    Some(text) => $put::check(&to_put(holder, policy, text)),
                    None => $attach::check(&at(holder, policy)),
                }
            }

            /// Gives the user or role `holder` a policy. With `text`, stores that document as the inline policy named
            /// `policy`. Without `text`, attaches the managed policy whose ARN is `policy`.
            pub(in crate::apply::kind) async fn give(
                session: &Session,
                holder: &str,
                policy: &str,
                text: Option<&str>,
            ) -> Result<(), CliError> {
                match text {
                    Some(text) => session.call::<$put>(&to_put(holder, policy, text)).await.map(drop),
                    None => session.call::<$attach>(&at(holder, policy)).await.map(drop),
                }
            }

            pub(in crate::apply::kind) async fn take(
                session: &Session,
                holder: &str,
                policy: &str,
                is_attached: bool,
            ) -> Result<(), CliError> {
                match is_attached {
                    true => session.call::<$detach>(&at(holder, policy)).await.map(drop),
                    false => session.call::<$delete>(&named(holder, policy)).await.map(drop),
                }
            }

            pub(in crate::apply::kind) async fn tags(session: &Session, holder: &str) -> Result<Vec<Tag>, CliError> {
                Ok(session.call::<$tags>(&listing(holder)).await?.tags)
            }

            pub(in crate::apply::kind) async fn put_tags(
                session: &Session,
                change: Update<'_>,
            ) -> Result<(), CliError> {
                let (tags, tag_keys) = repository::tags(&change);
                if !tag_keys.is_empty() {
                    session.call::<$untag>(&TagsToRemove { owner: change.id.to_owned(), tag_keys }).await?;
                }
                if !tags.is_empty() {
                    session.call::<$tag>(&TagsToPut { owner: change.id.to_owned(), tags }).await?;
                }
                Ok(())
            }

            fn listing(holder: &str) -> Listing {
                Listing { owner: holder.to_owned(), ..Listing::default() }
            }

            fn named(holder: &str, policy: &str) -> PolicyNamed {
                PolicyNamed { owner: holder.to_owned(), policy_name: policy.to_owned() }
            }

            fn to_put(holder: &str, policy: &str, text: &str) -> PolicyToPut {
                let (owner, policy_name) = (holder.to_owned(), policy.to_owned());
                PolicyToPut { owner, policy_name, policy_document: text.to_owned() }
            }

            fn at(holder: &str, policy_arn: &str) -> PolicyAt {
                PolicyAt { owner: holder.to_owned(), policy_arn: policy_arn.to_owned() }
            }
        }
    };
}

holder! {
    user: PutUserPolicy GetUserPolicy DeleteUserPolicy ListUserPolicies,
    AttachUserPolicy DetachUserPolicy ListAttachedUserPolicies, TagUser UntagUser ListUserTags
}
holder! {
    role: PutRolePolicy GetRolePolicy DeleteRolePolicy ListRolePolicies,
    AttachRolePolicy DetachRolePolicy ListAttachedRolePolicies, TagRole UntagRole ListRoleTags
}
