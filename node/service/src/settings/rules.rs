//! Creates, changes, validates and deletes pull-through cache rules.
//!
//! A rule and its options are created by one command. Retries are recognised by the call's id, so a second command
//! under that id would be taken for a repetition.

pub(crate) mod budget;
pub(crate) mod content;
mod login;
pub(super) mod probe;

use std::{sync::Arc, time::Duration};

use flotilla_base::Timestamp;
use flotilla_oci::Name;
use flotilla_registry::{
    Glob, Prefix, Refusal,
    access::{Action, Resource},
    cache_rule::{CacheRule, CacheRuleOptions, Origin},
    document::{CacheRuleContent, CacheRulePrefetch},
    mapping::Namespace,
    secret::Secret,
    template::Scenario,
    upstream,
};
use flotilla_runtime::Published;
use flotilla_state::{CacheRuleUpdate, Op, Outcome, View};
use flotilla_transfer::{CredentialError, Origins};
use parking_lot::RwLock;
use serde::Deserialize;

pub use self::content::CacheRuleContentUpdate;
use crate::{Access, Caller, Parts, Permit, Proposer, ServiceError, settings::secrets};

/// The permission needed to attach a secret to a cache rule. It is the same as for reading the secret, because pulling
/// through the rule gives access to the private images that the secret protects.
const READ_SECRET: Action = Action("secretsmanager:GetSecretValue");
/// The permission needed to give a cache rule a role, for the same reason.
const PASS_ROLE: Action = Action("iam:PassRole");

/// Maximum attempts to change a rule's options while the rule is being changed concurrently.
const MAX_OPTIONS_ATTEMPTS: usize = 4;

/// The `[rules]` section of the configuration.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RulesConfig {
    /// Upstream hosts that are allowed in addition to the built-in list, as `host[:port]`, or as `http://host[:port]`
    /// for a host without TLS.
    pub allowed_upstreams: Vec<String>,
}

/// A request to create a cache rule. The API layer checks the syntax of the fields, and this module checks their
/// meaning.
#[derive(Clone, Debug)]
pub struct NewCacheRule {
    pub prefix: Prefix,
    pub upstream_url: String,
    pub upstream_registry: Option<String>,
    pub upstream_prefix: Option<String>,
    pub credential_arn: Option<String>,
    pub custom_role_arn: Option<String>,
    pub is_default: bool,
    pub options: CacheRuleOptionsUpdate,
}

/// A change to a rule's options. `None` keeps the current value, or the default for a new rule.
#[derive(Clone, Debug, Default)]
pub struct CacheRuleOptionsUpdate {
    pub mirror: Option<bool>,
    pub anonymous_allowed: Option<bool>,
    pub allow: Option<Vec<Glob>>,
    pub deny: Option<Vec<Glob>>,
    pub revalidate_after: Option<Duration>,
}

impl CacheRuleOptionsUpdate {
    fn apply_to(self, rule: &CacheRule, current: &CacheRuleOptions) -> CacheRuleOptions {
        CacheRuleOptions {
            mirror: self.mirror.unwrap_or(current.mirror),
            anonymous_allowed: self.anonymous_allowed.unwrap_or(current.anonymous_allowed),
            allow: self.allow.map_or_else(|| current.allow.clone(), |given| rule.full_patterns(&given)),
            deny: self.deny.map_or_else(|| current.deny.clone(), |given| rule.full_patterns(&given)),
        }
    }
}

/// The repository, cache rule and template that a name resolves to.
#[derive(Clone, Debug)]
pub struct NameResolution {
    pub repository: Name,
    pub rule: Option<CacheRule>,
    pub upstream_name: Option<Name>,
    /// Whether the rule's filters exclude the name, so that only stored images are served.
    pub filtered: bool,
    pub template: Option<Prefix>,
    pub repository_exists: bool,
    pub notes: Vec<String>,
}

/// Manages the cache rules, which give the repositories below a prefix their upstream.
pub struct Rules {
    view: Published<View>,
    origins: Arc<Origins>,
    config: RwLock<RulesConfig>,
    pub(crate) access: Arc<Access>,
    proposer: Proposer,
}

impl Rules {
    pub(crate) fn new(parts: &Parts, config: RulesConfig, access: Arc<Access>, proposer: Proposer) -> Self {
        Self { view: parts.view.clone(), origins: parts.origins.clone(), config: RwLock::new(config), access, proposer }
    }

    pub(crate) fn set_config(&self, config: RulesConfig) {
        *self.config.write() = config;
    }

    /// Creates a cache rule.
    ///
    /// # Errors
    /// - `UnsupportedUpstream` for a host that is not allowed.
    /// - `Invalid` for fields that contradict each other.
    /// - `Denied` for a secret that the caller may not read, or a role that the caller may not pass.
    /// - `Refused` if the prefix already has a rule.
    /// - `Refused` if the secret is missing, is scheduled for deletion, or belongs to another upstream.
    pub async fn create(&self, permit: Permit<'_>, new: NewCacheRule) -> Result<CacheRule, ServiceError> {
        let options = new.options.clone();
        let rule = self.build_rule(new)?;
        self.check_secret(permit, rule.credential_arn.as_deref()).await?;
        self.check_role(permit.caller(), rule.role()).await?;
        self.spare_edited_default(&rule.prefix).await?;
        let options = options.apply_to(&rule, &self.inherited_options(&rule));
        let op = match options == CacheRuleOptions::default() {
            true => Op::CreateCacheRule(Box::new(rule)),
            false => Op::CreateCacheRuleWithOptions { rule: Box::new(rule), options: Box::new(options) },
        };
        match self.proposer.propose(permit, op).await? {
            Outcome::Rule(rule) => Ok(*rule),
            _ => Err(ServiceError::Unexpected("CreateCacheRule")),
        }
    }

    /// Refuses to replace a default rule that a user has changed, because its filters or credential would be lost.
    async fn spare_edited_default(&self, prefix: &Prefix) -> Result<(), ServiceError> {
        if self.view.load().rules.get(prefix).is_some_and(|rule| rule.is_default) {
            self.proposer.barrier().await?;
        }
        let view = self.view.load();
        let has_documents = view.documents.get::<CacheRulePrefetch>(prefix.as_str()).is_some()
            || view.documents.get::<CacheRuleContent>(prefix.as_str()).is_some();
        match view.rules.get(prefix) {
            Some(rule) if rule.is_default && (has_documents || rule.updated_at != rule.created_at) => {
                Err(Refusal::RuleExists(prefix.clone()).into())
            }
            _ => Ok(()),
        }
    }

    /// Returns the initial options of a new rule. These are the defaults, with one exception.
    ///
    /// `flotilla dev` creates default rules, and a new rule with the same prefix replaces one of them. If both have the
    /// same upstream host, the new rule keeps the old rule's `mirror` option. If that option were lost, clients that
    /// use the cluster as a registry mirror would silently bypass it.
    ///
    /// Anonymous access is never inherited, because the new rule may fetch private content with a credential.
    fn inherited_options(&self, rule: &CacheRule) -> CacheRuleOptions {
        let view = self.view.load();
        let is_replaced = |current: &CacheRule| current.is_default && current.upstream_host == rule.upstream_host;
        let mirror = view.rules.get(&rule.prefix).is_some_and(is_replaced) && view.rules.options(&rule.prefix).mirror;
        CacheRuleOptions { mirror, ..CacheRuleOptions::default() }
    }

    /// Returns the rules with the given `prefixes`, in that order. Without `prefixes`, lists at most `limit` rules,
    /// starting after `after`.
    ///
    /// # Errors
    /// `Refused(NoRule)` if a requested rule does not exist.
    pub async fn describe(
        &self,
        _: Permit<'_>,
        prefixes: Option<&[Prefix]>,
        after: Option<&str>,
        limit: usize,
    ) -> Result<Vec<CacheRule>, ServiceError> {
        let Some(prefixes) = prefixes else {
            let view = self.view.load();
            let mut rules: Vec<_> =
                view.rules.iter().filter(|rule| after.is_none_or(|after| rule.prefix.as_str() > after)).collect();
            rules.sort_by(|a, b| a.prefix.as_str().cmp(b.prefix.as_str()));
            return Ok(rules.into_iter().take(limit).cloned().collect());
        };
        let mut rules = Vec::with_capacity(prefixes.len());
        for prefix in prefixes {
            rules.push(self.get(prefix).await?);
        }
        Ok(rules)
    }

    /// Changes a cache rule's credential or role. An argument of `None` keeps the current value.
    ///
    /// # Errors
    /// - `Refused` if the rule does not exist.
    /// - `Refused` if the secret does not exist, is scheduled for deletion, or belongs to another upstream.
    /// - `Denied` if the caller may not read the secret, or pass the role.
    pub async fn update(
        &self,
        permit: Permit<'_>,
        prefix: &Prefix,
        credential_arn: Option<String>,
        custom_role_arn: Option<String>,
    ) -> Result<CacheRule, ServiceError> {
        let stored = self.get(prefix).await?;
        self.check_secret(permit, credential_arn.as_deref()).await?;
        let updated = CacheRule { credential_arn, custom_role_arn, ..stored };
        // An allowed role is checked whatever the rule's host is, because the rule can be replaced meanwhile.
        let allowed = updated.custom_role_arn.as_deref().filter(|arn| self.origins.allows_role(arn));
        let role = updated.role().or(allowed.filter(|_| updated.credential_arn.is_none()));
        self.check_role(permit.caller(), role).await?;
        let CacheRule { credential_arn, custom_role_arn, .. } = updated;
        let update =
            CacheRuleUpdate { prefix: prefix.clone(), credential_arn, custom_role_arn, revalidate_after: None };
        match self.proposer.propose(permit, Op::UpdateCacheRule(update)).await? {
            Outcome::Rule(rule) => Ok(*rule),
            _ => Err(ServiceError::Unexpected("UpdateCacheRule")),
        }
    }

    /// Pairs each rule with its current options.
    pub fn with_options(&self, _: Permit<'_>, rules: Vec<CacheRule>) -> Vec<(CacheRule, CacheRuleOptions)> {
        let view = self.view.load();
        let paired = |rule: CacheRule| {
            let options = view.rules.options(&rule.prefix).clone();
            (rule, options)
        };
        rules.into_iter().map(paired).collect()
    }

    /// Changes a cache rule's options. Returns the rule and its new options.
    ///
    /// # Errors
    /// `Refused(NoRule)` if no rule has this prefix.
    pub async fn update_options(
        &self,
        permit: Permit<'_>,
        prefix: &Prefix,
        update: CacheRuleOptionsUpdate,
    ) -> Result<(CacheRule, CacheRuleOptions), ServiceError> {
        for _ in 0..MAX_OPTIONS_ATTEMPTS {
            let rule = self.get(prefix).await?;
            let current = self.view.load().rules.options(prefix).clone();
            let options = update.clone().apply_to(&rule, &current);
            let revalidates = update.revalidate_after.is_none_or(|after| rule.revalidate_after == Some(after));
            // Write nothing if the update changes nothing. A write would raise the rule's version, and that discards
            // the cached upstream responses.
            if revalidates && options == current {
                return Ok((rule, options));
            }
            let op = Op::PutCacheRuleOptions {
                prefix: prefix.clone(),
                expect_version: rule.version,
                options: Box::new(options.clone()),
                revalidate_after: update.revalidate_after,
            };
            match self.proposer.propose(permit, op).await {
                Ok(Outcome::Rule(rule)) => return Ok((*rule, options)),
                Ok(_) => return Err(ServiceError::Unexpected("PutCacheRuleOptions")),
                // The rule was changed concurrently. Catch up, and apply this update on top of that change.
                Err(ServiceError::Refused(Refusal::Moved)) => self.proposer.barrier().await.map(|_| ())?,
                Err(error) => return Err(error),
            }
        }
        Err(Refusal::Moved.into())
    }

    /// Deletes a cache rule. Its repositories and images are still served, but the upstream is no longer contacted for
    /// them.
    ///
    /// # Errors
    /// `Refused(NoRule)` if there is no rule with this prefix.
    pub async fn delete(&self, permit: Permit<'_>, prefix: &Prefix) -> Result<CacheRule, ServiceError> {
        match self.proposer.propose(permit, Op::DeleteCacheRule { prefix: prefix.clone() }).await? {
            Outcome::Rule(rule) => Ok(*rule),
            _ => Err(ServiceError::Unexpected("DeleteCacheRule")),
        }
    }

    /// Tests the connection to the upstream with the rule's credential. Returns the rule and the result of the test. A
    /// failed test says which step failed and why.
    ///
    /// # Errors
    /// `Refused(NoRule)` if the rule does not exist. A failed test is not an error of this call.
    pub async fn validate(
        &self,
        _: Permit<'_>,
        prefix: &Prefix,
    ) -> Result<(CacheRule, Result<(), String>), ServiceError> {
        let rule = self.get(prefix).await?;
        // The name is only a placeholder: the probe contacts the upstream without requesting a repository.
        let any: Name = "library/any".parse().map_err(|_| ServiceError::Unexpected("parsing a constant name"))?;
        let resolved = self.origins.resolve(&Origin { rule: prefix.clone(), name: any });
        let result = probe::probe_upstream(resolved).await;
        Ok((rule, result))
    }

    /// Shows which repository, cache rule and template a pull of `name` would use. Makes no network request.
    ///
    /// # Errors
    /// `Unmapped` if the name maps to no repository. Also fails if the state cannot be read.
    pub fn check(&self, _: Permit<'_>, namespace: Namespace<'_>, name: &Name) -> Result<NameResolution, ServiceError> {
        let view = self.view.load();
        let target = view.rules.map(namespace, name)?;
        let name = &target.repository;
        let origin = view.rules.origin_of(name);
        let rule = origin.as_ref().and_then(|origin| view.rules.get(&origin.rule)).cloned();
        let upstream_name = origin.map(|origin| origin.name);
        let template =
            view.templates.covering(name, Scenario::PullThroughCache).map(|template| template.prefix.clone());
        let mut notes = Vec::new();
        if let (Some(rule), Some(upstream_name)) = (&rule, &upstream_name) {
            let rest = rule.prefix.rest(name).unwrap_or_default();
            if upstream::is_docker_hub(&rule.upstream_host) && upstream_name.as_str() == format!("library/{rest}") {
                notes.push(format!(
                    "'{name}' and '{}/library/{rest}' are two repositories; their blobs are shared",
                    rule.prefix
                ));
            }
        } else {
            notes.push("no cache rule covers this name: only stored images are served".to_owned());
        }
        if rule.as_ref().is_some_and(|rule| view.is_offline(&rule.prefix)) {
            notes.push("the rule is offline: only stored images are served".to_owned());
        }
        let filtered = target.filtered_by.is_some();
        if filtered {
            notes.push("the rule's filters exclude this name: only stored images are served".to_owned());
        }
        let repository = view.tables().repository(name)?;
        if namespace != Namespace::Own && repository.as_ref().is_some_and(|repository| repository.cached_by.is_none()) {
            notes.push(format!("'{name}' was created here, not by its rule: clients of a mirror do not see it"));
        }
        let repository_exists = repository.is_some();
        Ok(NameResolution {
            repository: target.repository,
            rule,
            upstream_name,
            filtered,
            template,
            repository_exists,
            notes,
        })
    }

    /// Finds a cache rule. Before reporting it as missing, this node catches up with the leader.
    async fn get(&self, prefix: &Prefix) -> Result<CacheRule, ServiceError> {
        if let Some(rule) = self.view.load().rules.get(prefix) {
            return Ok(rule.clone());
        }
        self.proposer.barrier().await?;
        let view = self.view.load();
        Ok(view.rules.get(prefix).cloned().ok_or_else(|| Refusal::NoRule(prefix.clone()))?)
    }

    async fn check_secret(&self, permit: Permit<'_>, id: Option<&str>) -> Result<(), ServiceError> {
        let Some(id) = id else { return Ok(()) };
        self.usable_secret(permit.caller(), id).await.map(drop)
    }

    /// Returns the secret `id` if a cache rule may use it:
    /// - The secret exists in this account.
    /// - The caller may read it.
    /// - Its value is a valid credential. It may also have no value yet, because infrastructure tools set the value
    ///   later.
    ///
    /// Two more checks follow when the rule is applied to the replicated state. The secret must not be deleted, and
    /// must not be tied to another upstream host.
    async fn usable_secret(&self, caller: &Caller, id: &str) -> Result<Secret, ServiceError> {
        let invalid = |why: String| ServiceError::Invalid { member: "credentialArn", why };
        if let Some(account) = crate::foreign_account(&self.view.load(), id) {
            let own = self.view.load().settings.account_id.clone();
            return Err(invalid(format!("the secret must be in the registry's account {own}, not in {account}")));
        }
        let found = secrets::find(&self.view, &self.proposer, id).await;
        // Check the permission before reporting a missing secret, so that unauthorized callers cannot learn which
        // secrets exist.
        let name = match &found {
            Ok(secret) => secret.name.clone(),
            Err(_) => id.to_owned(),
        };
        self.access.allow(caller, READ_SECRET, &Resource::Secret(name)).await?;
        let secret = found?;
        match self.origins.check_secret(&secret) {
            Err(error @ CredentialError::Syntax { .. }) => Err(invalid(error.to_string())),
            Err(CredentialError::Undecryptable(name)) => Err(ServiceError::Decrypt(name)),
            _ => Ok(secret),
        }
    }

    /// Checks that the caller may pass the role `arn`. That includes a role that the operator has not allowed,
    /// because allowing it later would enable the rule. A role with which a remote writes is refused.
    async fn check_role(&self, caller: &Caller, arn: Option<&str>) -> Result<(), ServiceError> {
        let Some(arn) = arn else { return Ok(()) };
        self.access.allow(caller, PASS_ROLE, &Resource::Arn(arn.to_owned())).await?;
        login::check_reading_role(&self.view.load(), arn)
    }

    /// Parses the URL of a new rule's upstream.
    ///
    /// # Errors
    /// `UnsupportedUpstream` for a host that is not allowed.
    pub fn allowed_upstream(&self, text: &str) -> Result<upstream::UpstreamUrl, ServiceError> {
        let url = upstream::parse_url(text).ok().filter(|url| self.allows(url));
        url.ok_or_else(|| ServiceError::UnsupportedUpstream(text.to_owned()))
    }

    fn build_rule(&self, new: NewCacheRule) -> Result<CacheRule, ServiceError> {
        let url = self.allowed_upstream(&new.upstream_url)?;
        let known = upstream::known(&url.host).map(|known| known.id);
        if let (Some(sent), Some(known)) = (new.upstream_registry.as_deref(), known)
            && sent != known
        {
            let why = format!("'{}' is the upstream registry '{known}', not '{sent}'", url.host);
            return Err(ServiceError::Invalid { member: "upstreamRegistry", why });
        }
        let upstream_prefix = upstream_prefix(&new, url.prefix)?;
        Ok(CacheRule {
            prefix: new.prefix,
            upstream_url: new.upstream_url,
            upstream_host: url.host,
            upstream_prefix,
            upstream_prefix_sent: new.upstream_prefix,
            upstream_registry: new.upstream_registry.or(known.map(str::to_owned)),
            credential_arn: new.credential_arn,
            custom_role_arn: new.custom_role_arn,
            // The state machine sets these when it applies the change.
            created_at: Timestamp::default(),
            updated_at: Timestamp::default(),
            version: 0,
            revalidate_after: new.options.revalidate_after,
            is_default: new.is_default,
        })
    }

    fn allows(&self, url: &upstream::UpstreamUrl) -> bool {
        let listed = |plain: bool| {
            self.config
                .read()
                .allowed_upstreams
                .iter()
                .filter_map(|entry| upstream::parse_url(entry).ok())
                .any(|entry| entry.host == url.host && entry.plain == plain)
        };
        if url.plain {
            listed(true)
        } else {
            upstream::is_allowed_by_default(&url.host) || listed(false) || listed(true)
        }
    }
}

/// Returns the prefix to put before repository names in requests to the upstream.
///
/// The user can give it in `new.upstream_prefix`, or as the path of the upstream URL (`path`). Giving both is an error.
fn upstream_prefix(new: &NewCacheRule, path: Option<Name>) -> Result<Option<Name>, ServiceError> {
    let invalid = |why: &str| ServiceError::Invalid { member: "upstreamRepositoryPrefix", why: why.to_owned() };
    let sent = match new.upstream_prefix.as_deref() {
        None => return Ok(path),
        Some(sent) => sent.parse::<Prefix>().map_err(|_| invalid("must be a repository prefix or ROOT"))?,
    };
    match (sent, path) {
        (_, Some(_)) => Err(invalid("must be absent when the upstream registry URL carries a path")),
        (Prefix::Root, None) => Ok(None),
        (Prefix::Below(_), None) if new.prefix == Prefix::Root => {
            Err(invalid("must be absent or ROOT when the repository prefix is ROOT"))
        }
        (Prefix::Below(name), None) => Ok(Some(name)),
    }
}
