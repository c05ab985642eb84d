//! Evaluates the individual steps of a pull for `explain`, without side effects.

mod layers;
mod parts;

use flotilla_aws::flotilla::PullSettingKind as Setting;
use flotilla_base::causes;
use flotilla_oci::{Digest, Reference};
use flotilla_registry::{Prefix, RepositoryCreation, cache_rule::Target, template::Scenario};
use flotilla_state::View;
use flotilla_upstream::{Priority, UpstreamError};

use self::parts::examine_blobs;
use super::{Freshness, Pull, ServedManifest, failure::Failure};
use crate::{ExplainedStep, Explanation, RequestedContent, ServiceError, Step, StepResult};

/// The cache state of a reference.
enum CacheState {
    NotCached,
    /// The manifest is cached and needs no revalidation.
    Fresh(ServedManifest),
    /// The manifest is cached, but a pull would revalidate it first. It is still served if the upstream fails.
    Due(ServedManifest),
}

impl CacheState {
    fn manifest(&self) -> Option<&ServedManifest> {
        match self {
            Self::NotCached => None,
            Self::Fresh(manifest) | Self::Due(manifest) => Some(manifest),
        }
    }
}

/// The upstream's answer about a reference.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Answer {
    /// The upstream was not asked.
    None,
    Has(Option<Digest>),
    Lacks,
    Fails,
}

impl Pull {
    /// Returns whether this node refuses all pulls, because its state may be outdated.
    pub(crate) fn refuses_pulls(&self) -> bool {
        self.context.check_isolated().is_err()
    }

    /// Works out what each step of a pull would do, for `flotilla explain`. Two steps are left to the caller: mapping
    /// the name and checking permissions.
    pub(crate) async fn examine(
        &self,
        target: &Target,
        reference: &Reference,
        live: bool,
    ) -> Result<Explanation, ServiceError> {
        let view = self.context.view.load();
        let cached = self.cache_state(&view, target, reference).map_err(Failure::into_error)?;
        let repository = view.tables().repository(&target.repository)?;
        let exists = repository.is_some();
        let is_frozen =
            repository.zip(reference.tag()).is_some_and(|(it, tag)| it.settings.mutability.is_immutable(tag));
        let of_rule = |step: ExplainedStep| match target.rule().filter(|_| step.hint.is_some()) {
            Some(rule) => step.due_to(Setting::CacheRule, rule),
            None => step,
        };
        let mut steps = vec![
            of_rule(self.examine_rule(&view, target, cached.manifest().is_some())),
            examine_template(&view, target, exists),
        ];
        drop(view);
        let (upstream, answer) = self.examine_upstream(target, reference, &cached, live).await;
        if (target.origin.is_none() || answer == Answer::Fails)
            && let Some(alias) = self.open_alias(target, RequestedContent::Manifest(reference)).await?
        {
            let mut explained = Box::pin(self.examine(&alias, reference, false)).await?;
            let text = format!("the upstream cannot be asked, so '{}' serves its stored image", alias.repository);
            explained.steps[0] = ExplainedStep::ok(Step::Rule, text);
            return Ok(explained);
        }
        let named = if let Answer::Has(digest) = answer { digest } else { None };
        let mut blobs = Vec::new();
        let mut of_blobs = match cached.manifest() {
            Some(manifest) => {
                blobs = self.parts_of(target, manifest).await?;
                examine_blobs(target, manifest, &blobs)
            }
            None => ExplainedStep::skipped(Step::Blobs, "no manifest is stored, so the blobs are unknown"),
        };
        let digest = cached.manifest().map(|manifest| manifest.digest);
        let may_move = matches!(cached, CacheState::Due(_)) && !is_frozen;
        // A blocked image is not imported, so its tag stays with the stored one.
        let checked = self.context.servable.check_manifest(&target.repository, None, named.as_ref()).await;
        let stays = matches!(checked, Err(ServiceError::Blocked { .. }));
        let served = if may_move && !stays { named.or(digest) } else { digest.or(named) };
        let archived = self.examine_archive(target, served, may_move && named.is_none())?;
        let withheld = archived.or(self.examine_hiding(target, reference, &cached, answer)?.map(of_rule));
        steps.push(withheld.unwrap_or_else(|| examine_tag(target, reference, &cached, exists)));
        let mut listed = Vec::new();
        if let Some(origin) = target.origin.as_ref().filter(|_| live && upstream.finding != StepResult::Failed) {
            let served = served.map_or_else(|| reference.clone(), Reference::Digest);
            let mut tried = of_rule(Box::pin(self.try_layers(&target.repository, origin, served, &mut listed)).await?);
            if digest.is_some() {
                tried.text = format!("{}; {}", of_blobs.text, tried.text);
            }
            // The upstream cannot be blamed for lacking what was pushed.
            let are_lost = of_blobs.finding == StepResult::Failed && tried.finding != StepResult::Ok;
            of_blobs = if are_lost { ExplainedStep { text: tried.text, ..of_blobs } } else { tried };
        }
        steps.extend([of_rule(upstream), of_blobs]);
        let repository = Some(target.repository.clone());
        Ok(Explanation { repository, steps, blobs, digest, served, listed, ..Explanation::default() })
    }

    /// Returns whether the reference can be served without the upstream.
    pub(crate) fn is_stored(&self, target: &Target, reference: &Reference) -> Result<bool, ServiceError> {
        let cached = self.cache_state(&self.context.view.load(), target, reference).map_err(Failure::into_error)?;
        Ok(cached.manifest().is_some())
    }

    fn cache_state(&self, view: &View, target: &Target, reference: &Reference) -> Result<CacheState, Failure> {
        let (digest, is_fresh) = match reference {
            Reference::Digest(digest) => (*digest, true),
            Reference::Tag(tag) => match view.tables().tag(&target.repository, tag)? {
                None => return Ok(CacheState::NotCached),
                Some(record) => {
                    let fresh = |origin| self.manifests.is_fresh(view, origin, &target.repository, tag, &record);
                    (record.digest, target.origin.as_ref().is_none_or(fresh))
                }
            },
        };
        match self.manifests.stored_manifest(view, &target.repository, &digest, Freshness::Hit) {
            Ok(manifest) if is_fresh => Ok(CacheState::Fresh(manifest)),
            Ok(manifest) => Ok(CacheState::Due(manifest)),
            Err(Failure::Absent) => Ok(CacheState::NotCached),
            Err(failure) => Err(failure),
        }
    }

    /// Returns a failed step if the image or one of its parts is archived.
    fn examine_archive(
        &self,
        target: &Target,
        image: Option<Digest>,
        may_move: bool,
    ) -> Result<Option<ExplainedStep>, ServiceError> {
        let (Some(image), view) = (image, self.context.view.load()) else { return Ok(None) };
        let (name, tables) = (&target.repository, view.tables());
        for part in tables.with_parts(name, image)? {
            if tables.is_archived(name, &part)? {
                let what = if part == image { "the image".to_owned() } else { format!("its part {part}") };
                let unless = if may_move { ", unless the upstream has moved the tag" } else { "" };
                let text = format!("{what} is archived, so a pull fails{unless}");
                let hint = "`aws ecr update-image-storage-class --target-storage-class STANDARD` restores it";
                return Ok(Some(ExplainedStep::failed(Step::Tag, text, hint).due_to(Setting::Images, name)));
            }
        }
        Ok(None)
    }

    /// Returns a failed step if the upstream has deleted the tag, and the rule hides such tags.
    fn examine_hiding(
        &self,
        target: &Target,
        reference: &Reference,
        cached: &CacheState,
        answer: Answer,
    ) -> Result<Option<ExplainedStep>, ServiceError> {
        let (Some(origin), Some(tag), CacheState::Due(_)) = (&target.origin, reference.tag(), cached) else {
            return Ok(None);
        };
        let is_hidden = match (answer, self.context.view.load().tables().tag(&target.repository, tag)?) {
            (Answer::Has(_), _) | (_, None) => false,
            (Answer::Lacks, _) => self.manifests.hides_missing(origin),
            (_, Some(record)) => self.manifests.is_hidden(target, &target.repository, tag, &record),
        };
        let hint = format!("`flotilla rule update {} --on-upstream-missing serve` serves such tags", origin.rule);
        Ok(is_hidden
            .then(|| ExplainedStep::failed(Step::Tag, "the upstream has deleted the tag, so it is hidden", hint)))
    }

    fn examine_rule(&self, view: &View, target: &Target, is_stored: bool) -> ExplainedStep {
        if let Some(rule) = target.filtered_by.as_ref().filter(|rule| view.is_offline(rule)) {
            let text = format!("rule '{rule}' is offline: only stored images are served");
            let hint = format!("`flotilla rule update {rule} --offline=false`, or `flotilla rule offline off` for all");
            return match is_stored {
                true => ExplainedStep { hint: Some(hint), ..ExplainedStep::ok(Step::Rule, text) },
                false => ExplainedStep::failed(Step::Rule, text, hint),
            };
        }
        if let Some(rule) = &target.filtered_by {
            let text = format!("the filters of rule '{rule}' exclude this name");
            let hint = format!("`flotilla rule update {rule} --allow … --deny …` changes its filters");
            return match is_stored {
                true => {
                    ExplainedStep { hint: Some(hint), ..ExplainedStep::ok(Step::Rule, text + "; the image is stored") }
                }
                false => ExplainedStep::failed(Step::Rule, text, hint),
            };
        }
        let Some(origin) = &target.origin else {
            return ExplainedStep::ok(Step::Rule, "no cache rule covers it: only stored images are served");
        };
        let Some(rule) = view.rules.get(&origin.rule) else {
            return ExplainedStep::failed(Step::Rule, "the rule was deleted", "try again");
        };
        let account = match (&rule.credential_arn, rule.role()) {
            (None, None) => "without a credential".to_owned(),
            (None, Some(role)) => format!("with role {role}"),
            (Some(secret), _) => format!("with secret {secret}"),
        };
        let text = format!("rule '{}' fetches '{}' from {} {account}", rule.prefix, origin.name, rule.upstream_host);
        match self.context.origins.resolve(origin) {
            Ok(_) => ExplainedStep::ok(Step::Rule, text),
            Err(error) => {
                let hint = "`flotilla rule validate` and `flotilla secret show` give details";
                let text = format!("{text}: {}", causes(&error));
                match is_stored {
                    true => ExplainedStep { hint: Some(hint.to_owned()), ..ExplainedStep::ok(Step::Rule, text) },
                    false => ExplainedStep::failed(Step::Rule, text, hint),
                }
            }
        }
    }

    async fn examine_upstream(
        &self,
        target: &Target,
        reference: &Reference,
        cached: &CacheState,
        live: bool,
    ) -> (ExplainedStep, Answer) {
        let Some(origin) = &target.origin else {
            return (ExplainedStep::skipped(Step::Upstream, "the repository has no upstream"), Answer::None);
        };
        if !live {
            return (ExplainedStep::skipped(Step::Upstream, "not checked; use --live to contact it"), Answer::None);
        }
        let resolved = match self.context.origins.resolve(origin) {
            Ok(resolved) => resolved,
            Err(error) => return (ExplainedStep::skipped(Step::Upstream, causes(&error)), Answer::None),
        };
        let upstream = resolved.upstream.with_priority(Priority::Authenticated);
        let named = match upstream.head(&resolved.name, reference).await {
            Err(error) if error.may_be_specific_to_head() => {
                upstream.manifest(&resolved.name, reference).await.map(|fetched| Some(fetched.digest))
            }
            head => head.map(|head| head.digest),
        };
        let named = match (named, cached.manifest()) {
            (Err(error), Some(stored)) if error.is_definite_absence() => {
                Box::pin(upstream.confirm_absence(&resolved.name, stored.digest)).await.and(Err(error))
            }
            (named, _) => named,
        };
        let answer = match &named {
            Ok(digest) => Answer::Has(*digest),
            Err(error) if error.is_definite_absence() => Answer::Lacks,
            Err(_) => Answer::Fails,
        };
        let step = match named {
            Ok(digest) => {
                let digest = digest.map_or_else(|| "an unknown digest".to_owned(), |d| d.to_string());
                ExplainedStep::ok(Step::Upstream, format!("{} has the manifest, {digest}", resolved.host))
            }
            Err(error) => {
                let text = causes(&error);
                match cached.manifest() {
                    Some(_) => ExplainedStep::ok(Step::Upstream, format!("{text}; the image is stored")),
                    None => ExplainedStep::failed(Step::Upstream, text, hint(&error, &origin.rule)),
                }
            }
        };
        (step, answer)
    }
}

fn examine_template(view: &View, target: &Target, exists: bool) -> ExplainedStep {
    if exists {
        return ExplainedStep::ok(Step::Template, "the repository exists, so its own settings apply");
    }
    if target.filtered_by.is_some() {
        return ExplainedStep::skipped(Step::Template, "the rule fetches nothing, so no repository is created");
    }
    if target.origin.is_none() {
        let text = format!("repository '{}' does not exist, and no rule would create it", target.repository);
        let hint = "name another registry's image with its host, such as docker.io/; or create a rule with `flotilla \
            rule create PREFIX HOST`, or a repository with `aws ecr create-repository`";
        return ExplainedStep::failed(Step::Template, text, hint).due_to(Setting::CacheRules, "");
    }
    match view.templates.covering(&target.repository, Scenario::PullThroughCache) {
        Some(template) => {
            ExplainedStep::ok(Step::Template, format!("would be created from template '{}'", template.prefix))
        }
        None if view.settings.repository_creation == RepositoryCreation::TemplateRequired => ExplainedStep::failed(
            Step::Template,
            "no creation template covers it, and one is required",
            "`flotilla template create`, or account setting PULL_THROUGH_REPOSITORY_CREATION = DEFAULTS",
        )
        .due_to(Setting::Templates, ""),
        None => ExplainedStep::ok(Step::Template, "would be created with the defaults: no template covers it"),
    }
}

fn examine_tag(target: &Target, reference: &Reference, cached: &CacheState, exists: bool) -> ExplainedStep {
    match cached {
        CacheState::Fresh(manifest) => ExplainedStep::ok(Step::Tag, format!("stored and fresh, {}", manifest.digest)),
        CacheState::Due(manifest) => {
            ExplainedStep::ok(Step::Tag, format!("stored, and due to be checked upstream, {}", manifest.digest))
        }
        CacheState::NotCached if target.origin.is_some() => {
            ExplainedStep::ok(Step::Tag, "not stored: upstream would be asked")
        }
        CacheState::NotCached if !exists => ExplainedStep::skipped(Step::Tag, "the repository does not exist"),
        CacheState::NotCached => {
            let text = format!("'{reference}' is not in '{}'", target.repository);
            ExplainedStep::failed(Step::Tag, text, "`flotilla image list` shows what is there")
                .due_to(Setting::Images, &target.repository)
        }
    }
}

/// Returns advice for the operator on how to fix an upstream error.
fn hint(error: &UpstreamError, rule: &Prefix) -> String {
    match error {
        _ if error.credential_failure().is_some() => {
            format!("replace the credential of rule '{rule}', in its form or with `flotilla secret create`")
        }
        UpstreamError::NotFound { .. } => "check the name and the tag".to_owned(),
        UpstreamError::Denied { .. } | UpstreamError::Unauthorized { .. } => {
            format!(
                "it does not exist there, or rule '{rule}' needs a credential that may read it: \
                `flotilla secret create`"
            )
        }
        UpstreamError::Throttled { .. } | UpstreamError::Reserved { .. } => {
            format!(
                "most registries have higher limits for signed-in users: `flotilla rule update {rule} --secret NAME`"
            )
        }
        UpstreamError::Blocked { .. } => {
            "upstream.allow_hosts, allow_networks and realm_allow list the allowed destinations".to_owned()
        }
        _ => format!("`flotilla rule validate {rule}` gives details"),
    }
}
