//! Creates the default cache rules and settings of a development registry.

use flotilla_admin::Admin;
use flotilla_base::RequestId;
use flotilla_registry::{
    Refusal,
    access::{Action, PrincipalArn, Resource},
};
use flotilla_runtime::Host;
use flotilla_service::{CacheRuleOptionsUpdate, Caller, NewCacheRule, ServiceError, Services};
use flotilla_storage::data_folder::{DataFolder, write_private};

use crate::DevError;

/// The repository prefix and upstream host of each well-known public registry.
const DEFAULT_RULES: [(&str, &str); 7] = [
    ("docker-hub", "registry-1.docker.io"),
    ("quay", "quay.io"),
    ("ghcr", "ghcr.io"),
    ("mcr", "mcr.microsoft.com"),
    ("k8s", "registry.k8s.io"),
    ("redhat", "registry.access.redhat.com"),
    ("ecr-public", "public.ecr.aws"),
];

/// The node that serves in this process.
pub struct LocalNode<'a> {
    pub host: &'a Host,
    pub services: &'a Services,
    pub admin: &'a Admin,
    pub folder: &'a DataFolder,
}

/// Creates the default cache rules. This happens once per data folder, so a rule that the user deletes does not come
/// back.
///
/// # Errors
/// [`DevError::DefaultRules`] if a rule cannot be created. The next start then creates the missing rules.
pub async fn create_defaults(node: &LocalNode<'_>) -> Result<(), DevError> {
    let mark = node.folder.join("default-rules");
    if mark.exists() {
        return Ok(());
    }
    for (prefix, upstream_host) in DEFAULT_RULES {
        match create(node, prefix, upstream_host).await {
            Ok(()) | Err(ServiceError::Refused(Refusal::RuleExists(_))) => {}
            Err(error) => return Err(DevError::DefaultRules(error)),
        }
    }
    Ok(write_private(node.host, &mark, "made\n")?)
}

/// Lets everyone who may pull also import images from the upstream. This helps new users, who have not written any
/// policies yet. It is done only once per data folder, so that a user's later change is kept.
///
/// # Errors
/// [`DevError::DefaultRules`] if the setting cannot be changed.
pub async fn import_by_rule(node: &LocalNode<'_>) -> Result<(), DevError> {
    let mark = node.folder.join("import-by-rule");
    if mark.exists() {
        return Ok(());
    }
    let caller = root(node);
    let access = &node.services.access;
    let set = async {
        let permit = access.allow(&caller, Action("ecr:PutAccountSetting"), &Resource::Registry).await?;
        node.admin.account.put_setting(permit, "PULL_THROUGH_IMPORT_PERMISSION", "RULE").await
    };
    match set.await {
        Ok(()) => Ok(write_private(node.host, &mark, "set\n")?),
        // The setting is not available yet, because a node of the cluster runs an older release. The next start tries
        // again.
        Err(ServiceError::Refused(Refusal::TooEarly)) => Ok(()),
        Err(error) => Err(DevError::DefaultRules(error)),
    }
}

fn root(node: &LocalNode<'_>) -> Caller {
    Caller::internal(PrincipalArn::root(&node.admin.account.account_id()), RequestId(node.host.entropy.u128()))
}

async fn create(node: &LocalNode<'_>, prefix: &str, upstream_host: &str) -> Result<(), ServiceError> {
    let caller = root(node);
    let action = Action("ecr:CreatePullThroughCacheRule");
    let permit = node.services.access.allow(&caller, action, &Resource::Registry).await?;
    let rule = NewCacheRule {
        prefix: prefix.parse().map_err(|_| ServiceError::Unexpected("a default rule has an invalid prefix"))?,
        upstream_url: upstream_host.to_owned(),
        upstream_registry: None,
        upstream_prefix: None,
        credential_arn: None,
        custom_role_arn: None,
        is_default: true,
        // Let clients use this rule as a registry mirror. Such a client asks for `library/nginx`, for example, without
        // the rule's prefix.
        options: CacheRuleOptionsUpdate { mirror: Some(true), ..CacheRuleOptionsUpdate::default() },
    };
    node.services.rules.create(permit, rule).await.map(|_| ())
}
