//! The rules that a newcomer finds.

use flotilla_base::RequestId;
use flotilla_registry::{
    Refusal,
    access::{Action, PrincipalArn, Resource},
};
use flotilla_service::{CacheRuleOptionsUpdate, Caller, NewCacheRule, ServiceError};

use crate::{
    data_folder::write_private,
    node::{NodeError, Ready},
};

/// Prefix and upstream of the registries that everybody pulls from.
const DEFAULT_RULES: [(&str, &str); 7] = [
    ("docker-hub", "registry-1.docker.io"),
    ("quay", "quay.io"),
    ("ghcr", "ghcr.io"),
    ("mcr", "mcr.microsoft.com"),
    ("k8s", "registry.k8s.io"),
    ("redhat", "registry.access.redhat.com"),
    ("ecr-public", "public.ecr.aws"),
];

/// Made once for a data folder: a rule that its user has deleted does not come back.
///
/// # Errors
/// [`NodeError::DefaultRules`]; the next start goes on with those that are missing.
pub(crate) async fn make(ready: &Ready<'_>) -> Result<(), NodeError> {
    let mark = ready.folder.join("default-rules");
    if mark.exists() {
        return Ok(());
    }
    for (prefix, upstream_host) in DEFAULT_RULES {
        match create(ready, prefix, upstream_host).await {
            Ok(()) | Err(ServiceError::Refused(Refusal::RuleExists(_))) => {}
            Err(error) => return Err(NodeError::DefaultRules(error)),
        }
    }
    Ok(write_private(ready.host, &mark, "made\n")?)
}

/// Nobody who tries it out has written policies: who may pull may also cause the import. Said once for a data folder, so that
/// its user can change it.
///
/// # Errors
/// [`NodeError::DefaultRules`].
pub(crate) async fn import_by_rule(ready: &Ready<'_>) -> Result<(), NodeError> {
    let mark = ready.folder.join("import-by-rule");
    if mark.exists() {
        return Ok(());
    }
    let caller = root(ready);
    let access = &ready.services.access;
    let set = async {
        let permit = access.allow(&caller, Action("ecr:PutAccountSetting"), &Resource::Registry).await?;
        ready.admin.cluster.put_setting(permit, "PULL_THROUGH_IMPORT_PERMISSION", "RULE").await
    };
    match set.await {
        Ok(()) => Ok(write_private(ready.host, &mark, "set\n")?),
        // Some node of the cluster is of an earlier version: the next start says it.
        Err(ServiceError::Refused(Refusal::TooEarly)) => Ok(()),
        Err(error) => Err(NodeError::DefaultRules(error)),
    }
}

fn root(ready: &Ready<'_>) -> Caller {
    Caller::within(PrincipalArn::root(&ready.admin.cluster.account_id()), RequestId(ready.host.entropy.u128()))
}

async fn create(ready: &Ready<'_>, prefix: &str, upstream_host: &str) -> Result<(), ServiceError> {
    let caller = root(ready);
    let action = Action("ecr:CreatePullThroughCacheRule");
    let permit = ready.services.access.allow(&caller, action, &Resource::Registry).await?;
    let rule = NewCacheRule {
        prefix: prefix.parse().map_err(|_| ServiceError::Unexpected("a constant prefix"))?,
        upstream_url: upstream_host.to_owned(),
        upstream_registry: None,
        upstream_prefix: None,
        credential_arn: None,
        custom_role_arn: None,
        is_default: true,
        // One for each host, so that a mirror's client finds it.
        options: CacheRuleOptionsUpdate { mirror: Some(true), ..CacheRuleOptionsUpdate::default() },
    };
    ready.services.rules.create(permit, rule).await.map(|_| ())
}
