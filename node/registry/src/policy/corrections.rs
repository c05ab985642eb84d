//! Says how the effect of a policy differs from the one that it had in release 0.3.0.

use super::{
    Kind, Policy,
    keys::Key,
    service_keys,
    statement::{Effect, Statement},
};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Correction {
    pub text: String,
    /// Whether an operator must see this before the level rises.
    pub needs_review: bool,
}

/// Says whether an additional action of a call needs an Allow. A Deny of that action always refuses the call.
#[derive(Clone, Copy, PartialEq)]
enum Must {
    Nothing,
    BeAllowed,
    BeAllowedUnlessNamed,
}

const TEMPLATES: &str = "ecr:CreateRepositoryCreationTemplate ecr:UpdateRepositoryCreationTemplate";
const ROBOTS: &str = "flotilla:CreateRobot flotilla:CreateAccessKey iam:CreateAccessKey";
const CLUSTER_KEYS: &str = "flotilla:CreateBackup flotilla:CreateJoinToken flotilla:ApproveJoinRequest";
const ROBOTS_OTHER_ACTIONS: &str = "ecr:BatchCheckLayerAvailability ecr:DescribeImages ecr:DescribeRepositories \
    ecr:ListImages ecr:ListTagsForResource ecr:BatchImportUpstreamImage ecr:CreateRepository ecr:InitiateLayerUpload \
    ecr:UploadLayerPart ecr:CompleteLayerUpload sts:AssumeRole signer:SignPayload";

/// Actions, and the further actions to which some of their calls amount.
const FURTHER: &[(&str, &str, Must)] = &[
    ("ecr:CreateRepository", "ecr:TagResource", Must::Nothing),
    (TEMPLATES, "ecr:SetRepositoryPolicy ecr:PutLifecyclePolicy", Must::BeAllowed),
    (TEMPLATES, "ecr:TagResource iam:PassRole", Must::Nothing),
    ("kms:CreateKey", "kms:TagResource", Must::BeAllowed),
    ("kms:CreateKey", "kms:PutKeyPolicy", Must::Nothing),
    ("iam:CreateUser", "iam:TagUser", Must::Nothing),
    ("iam:CreateRole", "iam:TagRole", Must::Nothing),
    ("iam:CreatePolicy", "iam:TagPolicy", Must::Nothing),
    ("sts:AssumeRole", "sts:TagSession", Must::Nothing),
    ("events:PutRule", "events:TagResource", Must::Nothing),
    ("signer:PutSigningProfile", "signer:TagResource", Must::Nothing),
    ("secretsmanager:CreateSecret", "secretsmanager:TagResource", Must::Nothing),
    ("flotilla:CreateAccessKey", "iam:CreateAccessKey", Must::BeAllowed),
    ("flotilla:ListAccessKeys", "iam:ListAccessKeys", Must::Nothing),
    ("flotilla:UpdateAccessKey", "iam:UpdateAccessKey", Must::BeAllowedUnlessNamed),
    ("flotilla:DeleteAccessKey", "iam:DeleteAccessKey", Must::BeAllowedUnlessNamed),
    ("flotilla:DeleteRobot", "iam:DeleteAccessKey", Must::Nothing),
    ("flotilla:CreateCacheRule", "ecr:CreatePullThroughCacheRule", Must::BeAllowedUnlessNamed),
    ("flotilla:PutCacheRuleOptions", "ecr:UpdatePullThroughCacheRule", Must::Nothing),
    ("flotilla:DescribeCacheRuleOptions", "ecr:DescribePullThroughCacheRules", Must::Nothing),
    (ROBOTS, "ecr:BatchGetImage ecr:GetDownloadUrlForLayer ecr:PutImage", Must::BeAllowedUnlessNamed),
    (ROBOTS, ROBOTS_OTHER_ACTIONS, Must::Nothing),
];

impl Policy {
    /// Returns the corrections of single statements.
    pub fn corrections(&self, kind: Kind, account_id: &str) -> Vec<Correction> {
        let mut all = Vec::new();
        for statement in &self.statements {
            let texts = statement
                .corrections(self, kind, account_id)
                .map(|how| format!("statement '{}' {how}", statement.name));
            all.extend(texts.map(|text| Correction { text, needs_review: true }));
        }
        all
    }

    /// Returns the calls that a principal with the policies `own` may lose, because they amount to further actions.
    pub fn lost_calls(own: &[Self], registry: Option<&Self>) -> Vec<Correction> {
        let statements = own.iter().chain(registry).flat_map(|policy| &policy.statements);
        let (allows, denies): (Vec<_>, Vec<_>) = statements.partition(|statement| statement.effect == Effect::Allow);
        let may = |action: &&str| {
            allows.iter().any(|it| it.actions.cover(action) && it.principals.is_none())
                && !denies.iter().any(|it| it.actions.cover(action) && it.is_general() && it.principals.is_none())
        };
        let has_all = |action| {
            allows.iter().any(|it| {
                it.actions.cover(action)
                    && it.is_general()
                    && it.principals.is_none()
                    && (action != "*" || !it.actions.negated)
            })
        };
        let is_named = |action| allows.iter().any(|statement| statement.actions.name(action));
        let mut lost = Vec::new();
        for (actions, further, must) in FURTHER {
            for action in actions.split(' ').filter(may) {
                let is_new = |deny: &Statement| match *actions {
                    ROBOTS => !deny.binds_everybody(),
                    _ => !deny.actions.cover(action) || deny.named_resources().is_some(),
                };
                let is_denied = |other: &&str| denies.iter().any(|deny| deny.actions.cover(other) && is_new(deny));
                let (denied, lacking) =
                    (further.split(' ').find(is_denied), further.split(' ').find(|it| !has_all(it)));
                let (text, needs_review) = match (denied, lacking, must) {
                    (Some(other), ..) => (format!("{action} obeys the Deny of {other}"), true),
                    (_, Some(other), Must::BeAllowed) => (format!("some calls of {action} also need {other}"), false),
                    (_, Some(other), Must::BeAllowedUnlessNamed) if !is_named(action) => {
                        (format!("some calls of {action} also need {other}, from level 18 on"), true)
                    }
                    _ => continue,
                };
                lost.push(Correction { text, needs_review });
            }
        }
        if !has_all("*") || denies.iter().any(|statement| !statement.binds_everybody()) {
            let unnamed = CLUSTER_KEYS.split(' ').filter(may).filter(|action| !is_named(action));
            let texts = unnamed.map(|it| format!("{it} may need an Allow without a wildcard, from level 18 on"));
            let root = may(&"flotilla:CreateAccessKey").then(|| "a key for root may be refused".to_owned());
            lost.extend(texts.chain(root).map(|text| Correction { text, needs_review: true }));
        }
        lost
    }
}

impl Statement {
    fn corrections(&self, policy: &Policy, kind: Kind, account_id: &str) -> impl Iterator<Item = &'static str> {
        let (allows, principals) = (self.effect == Effect::Allow, self.principals.as_ref());
        let concerns = |services: &[&str]| {
            let is_of = |pattern: &[u8]| services.iter().any(|service| pattern.starts_with(service.as_bytes()));
            self.actions.cover("") || self.actions.patterns.iter().any(|it| is_of(it) && &**it != b"iam:passrole")
        };
        let may_be_new =
            |arn: &String| arn.split(':').nth(2).is_none_or(|it| ["iam", "events"].contains(&it) || it.contains('*'));
        let has_key = |test: &dyn Fn(&Key) -> bool| self.conditions.iter().any(|condition| test(&condition.key));
        let is_tag = |key: &Key| matches!(key, Key::ResourceTag(_) | Key::RequestTag(_) | Key::TagKeys);
        let is_new = |key: &Key| match key {
            Key::Other(name) => service_keys::is_supplied(name) && !(allows && WERE_SUPPLIED.contains(&&**name)),
            Key::UserId | Key::PrincipalTag(_) | Key::SecureTransport | Key::RequestedRegion => kind == Kind::Trust,
            key => *key == Key::ResourceAccount,
        };
        let is_of_registry = matches!(kind, Kind::Repository | Kind::Registry);
        [
            (
                allows
                    && is_of_registry
                    && principals.is_some_and(|it| it.name_account(account_id) && !it.name_everybody()),
                "admits only those users and roles of the account whose own policies allow it, from level 18 on",
            ),
            (
                kind == Kind::Identity
                    && concerns(&["iam:", "sts:", "events:"])
                    && self.named_resources().iter().flatten().any(may_be_new),
                "is compared with the ARNs of IAM and EventBridge instead of with *",
            ),
            (
                !is_of_registry
                    && concerns(&["iam:", "sts:", "events:", "secretsmanager:", "signer:"])
                    && has_key(&is_tag),
                "sees the tags of every call and resource",
            ),
            (
                self.actions.cover("ecr:CreateRepository") && has_key(&|key| matches!(key, Key::ResourceTag(_))),
                "sees the tags with which a repository is created",
            ),
            (
                !allows && kind == Kind::Repository && !self.binds_everybody(),
                "also keeps its principals from giving robots that access",
            ),
            (has_key(&is_new), "has a condition key that had no value, and now has one"),
            (
                allows && kind == Kind::Trust && principals.is_some_and(|it| it.negated || it.name_everybody()),
                "admits no robots",
            ),
            (
                self.issuers().any(|it| policy.admits_strangers(&it)),
                "names no owner before its wildcards, and admits nobody",
            ),
            (
                self.issuers()
                    .flat_map(|it| it.claims)
                    .any(|(claim, values)| !["sub", "aud"].contains(&claim) && (!allows || values.is_empty())),
                "excludes people whose provider does not send the tested claim",
            ),
        ]
        .into_iter()
        .filter_map(|(applies, how)| applies.then_some(how))
    }
}

/// The keys of services that had values in release 0.3.0.
const WERE_SUPPLIED: [&str; 4] = ["kms:calleraccount", "kms:grantisforawsresource", "kms:viaservice", "sts:externalid"];
