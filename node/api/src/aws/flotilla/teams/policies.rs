//! The permissions of a team's readers and writers.

use flotilla_aws::flotilla::team_part_name;
use serde_json::json;

/// The actions that can only be granted on the whole registry. The second lists only what the caller may see anyway.
const REGISTRY_READS: [&str; 2] = ["ecr:GetAuthorizationToken", "flotilla:DescribeRepositorySettings"];

/// The actions with which a reader pulls and browses.
const READS: [&str; 19] = [
    "ecr:BatchCheckLayerAvailability",
    "ecr:BatchGetImage",
    "ecr:BatchGetRepositoryScanningConfiguration",
    "ecr:DescribeImageReplicationStatus",
    "ecr:DescribeImageScanFindings",
    "ecr:DescribeImageSigningStatus",
    "ecr:DescribeImages",
    "ecr:DescribeRepositories",
    "ecr:GetDownloadUrlForLayer",
    "ecr:GetLifecyclePolicy",
    "ecr:GetLifecyclePolicyPreview",
    "ecr:GetRepositoryPolicy",
    "ecr:ListImages",
    "ecr:ListTagsForResource",
    "flotilla:DescribeUsage",
    "flotilla:GetScanGate",
    "flotilla:ListDeletedImages",
    "flotilla:ListImageUses",
    "flotilla:ListPulls",
];

/// The further actions of a writer. Writers delete images and set lifecycle policies, so that they can stay within
/// their quota. Repository policies, gates and the settings of existing repositories are left to administrators.
const WRITES: [&str; 10] = [
    "ecr:BatchDeleteImage",
    "ecr:CompleteLayerUpload",
    "ecr:CreateRepository",
    "ecr:DeleteLifecyclePolicy",
    "ecr:InitiateLayerUpload",
    "ecr:PutImage",
    "ecr:PutLifecyclePolicy",
    "ecr:StartImageScan",
    "ecr:StartLifecyclePolicyPreview",
    "ecr:UploadLayerPart",
];

/// The two kinds of members.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Members {
    Readers,
    Writers,
}

impl Members {
    pub(super) const ALL: [Self; 2] = [Self::Readers, Self::Writers];

    pub(super) fn noun(self) -> &'static str {
        if self == Self::Readers { "readers" } else { "writers" }
    }

    pub(super) fn role_name(self, prefix: &str) -> String {
        team_part_name(prefix, self.noun())
    }

    pub(super) fn policy_name(self, prefix: &str) -> String {
        team_part_name(prefix, if self == Self::Readers { "read" } else { "write" })
    }

    pub(super) fn policy(self, account_id: &str, prefix: &str) -> String {
        let writes = if self == Self::Writers { &WRITES[..] } else { &[] };
        let actions = [&READS[..], writes].concat();
        let repositories = format!("arn:aws:ecr:*:{account_id}:repository/{prefix}/*");
        let policy = json!({"Version": "2012-10-17", "Statement": [
            {"Sid": "Registry", "Effect": "Allow", "Action": REGISTRY_READS, "Resource": "*"},
            {"Sid": "Repositories", "Effect": "Allow", "Action": actions, "Resource": repositories},
        ]});
        format!("{policy:#}")
    }
}
