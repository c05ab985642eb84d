//! The operations on the policies and tags of users and of roles. A macro generates both sets, which differ only in
//! their names and in the member that identifies the user or role.

macro_rules! principal_operations {
    (
        $member:literal, $name_max:literal,
        $put:ident $get:ident $delete:ident $list:ident, $attach:ident $detach:ident $attached:ident,
        $tag:ident $untag:ident $tags:ident
    ) => {
        use serde::{Deserialize, Serialize};

        use crate::{
            ecr::Tag,
            iam::common::{
                AttachedPolicy, Done, Tags, check_document, check_name, check_page, check_policy_arn, check_tags,
            },
            operation::operation,
            query::PolicyText,
            validate::{self, Checked},
        };

        operation!(
            /// Adds an inline policy, or replaces the one with the same name.
            Iam::$put(PolicyToPut) -> Done, check = check_put
        );
        operation!(Iam::$get(PolicyNamed) -> InlinePolicy, check = check_named);
        operation!(Iam::$delete(PolicyNamed) -> Done, check = check_named);
        operation!(Iam::$list(Listing) -> PolicyNames, check = check_listing);
        operation!(Iam::$attach(PolicyAt) -> Done, check = check_at);
        operation!(Iam::$detach(PolicyAt) -> Done, check = check_at);
        operation!(Iam::$attached(Listing) -> AttachedPolicies, check = check_listing);
        operation!(Iam::$tag(TagsToPut) -> Done, check = check_tagging);
        operation!(Iam::$untag(TagsToRemove) -> Done, check = check_untagging);
        operation!(Iam::$tags(Listing) -> Tags, check = check_listing);

        #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
        #[serde(rename_all = "PascalCase", default)]
        pub struct PolicyToPut {
            #[serde(rename = $member)]
            pub owner: String,
            pub policy_name: String,
            pub policy_document: String,
        }

        #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
        #[serde(rename_all = "PascalCase", default)]
        pub struct PolicyNamed {
            #[serde(rename = $member)]
            pub owner: String,
            pub policy_name: String,
        }

        #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
        #[serde(rename_all = "PascalCase", default)]
        pub struct InlinePolicy {
            #[serde(rename = $member)]
            pub owner: String,
            pub policy_name: String,
            pub policy_document: PolicyText,
        }

        /// The input of the listing operations. The response is never paginated, because all items always fit in one.
        #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
        #[serde(rename_all = "PascalCase", default)]
        pub struct Listing {
            #[serde(rename = $member)]
            pub owner: String,
            #[serde(skip_serializing_if = "Option::is_none")]
            pub marker: Option<String>,
            #[serde(skip_serializing_if = "Option::is_none")]
            pub max_items: Option<i64>,
        }

        #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
        #[serde(rename_all = "PascalCase", default)]
        pub struct PolicyNames {
            pub policy_names: Vec<String>,
            pub is_truncated: bool,
        }

        #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
        #[serde(rename_all = "PascalCase", default)]
        pub struct PolicyAt {
            #[serde(rename = $member)]
            pub owner: String,
            pub policy_arn: String,
        }

        #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
        #[serde(rename_all = "PascalCase", default)]
        pub struct AttachedPolicies {
            pub attached_policies: Vec<AttachedPolicy>,
            pub is_truncated: bool,
        }

        #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
        #[serde(rename_all = "PascalCase", default)]
        pub struct TagsToPut {
            #[serde(rename = $member)]
            pub owner: String,
            pub tags: Vec<Tag>,
        }

        #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
        #[serde(rename_all = "PascalCase", default)]
        pub struct TagsToRemove {
            #[serde(rename = $member)]
            pub owner: String,
            pub tag_keys: Vec<String>,
        }

        pub(in crate::iam) fn check_owner(owner: &str) -> Checked {
            check_name($member, owner, $name_max)
        }

        fn check_put(input: &PolicyToPut) -> Checked {
            check_owner(&input.owner)?;
            check_name("PolicyName", &input.policy_name, 128)?;
            check_document("PolicyDocument", &input.policy_document)
        }

        fn check_named(input: &PolicyNamed) -> Checked {
            check_owner(&input.owner)?;
            check_name("PolicyName", &input.policy_name, 128)
        }

        fn check_listing(input: &Listing) -> Checked {
            check_owner(&input.owner)?;
            check_page(input.marker.as_deref(), input.max_items)
        }

        fn check_at(input: &PolicyAt) -> Checked {
            check_owner(&input.owner)?;
            check_policy_arn(&input.policy_arn)
        }

        fn check_tagging(input: &TagsToPut) -> Checked {
            check_owner(&input.owner)?;
            check_tags(&input.tags)
        }

        fn check_untagging(input: &TagsToRemove) -> Checked {
            check_owner(&input.owner)?;
            validate::count("TagKeys", &input.tag_keys, 0, 50)
        }
    };
}

pub mod role {
    principal_operations! {
        "RoleName", 64,
        PutRolePolicy GetRolePolicy DeleteRolePolicy ListRolePolicies,
        AttachRolePolicy DetachRolePolicy ListAttachedRolePolicies,
        TagRole UntagRole ListRoleTags
    }
}

pub mod user {
    principal_operations! {
        "UserName", 64,
        PutUserPolicy GetUserPolicy DeleteUserPolicy ListUserPolicies,
        AttachUserPolicy DetachUserPolicy ListAttachedUserPolicies,
        TagUser UntagUser ListUserTags
    }
}
