//! Explains a pull step by step without performing it. This changes nothing and is not charged to any rate limit. The
//! upstream is contacted only if the request sets `live`.

use std::sync::Arc;

use flotilla_aws::flotilla::PullSettingKind as Setting;
use flotilla_oci::{Digest, Name, Reference};
use flotilla_registry::{access::Action, cache_rule::Target, mapping::Namespace};

use crate::{
    Access, Caller, Decision, Denial, DescribedSignatures, ExplainedStep, Explanation, MissingPermission, PULL, Permit,
    Prefetch, Pull, RequestedContent, ServiceError, Step, StepResult, servable::Servable,
};

/// The pull to explain.
#[derive(Clone, Debug)]
pub struct ExplainRequest<'a> {
    pub namespace: Namespace<'a>,
    pub name: Name,
    pub reference: Reference,
    /// The caller whose permissions are checked.
    pub puller: Caller,
    /// Whether to contact the upstream too.
    pub live: bool,
}

pub struct Explain {
    access: Arc<Access>,
    servable: Arc<Servable>,
    pull: Arc<Pull>,
    prefetch: Arc<Prefetch>,
}

impl Explain {
    pub(crate) fn new(access: Arc<Access>, servable: Arc<Servable>, pull: Arc<Pull>, prefetch: Arc<Prefetch>) -> Self {
        Self { access, servable, pull, prefetch }
    }

    /// Runs through the steps of a pull. It continues after a failed step wherever possible, so that the operator sees
    /// all problems at once.
    ///
    /// # Errors
    /// Fails if the state cannot be read. Problems with the pull itself are reported in the steps.
    pub async fn explain(&self, permit: Permit<'_>, request: &ExplainRequest<'_>) -> Result<Explanation, ServiceError> {
        let target = match self.pull.map(request.namespace, &request.name) {
            Ok(target) => target,
            Err(ServiceError::Unmapped(unmapped)) => {
                let hint = "`flotilla rule list` shows the mirror rules, and `flotilla rule update PREFIX --mirror` \
                     adds one";
                let failed =
                    ExplainedStep::failed(Step::Mapping, unmapped.to_string(), hint).due_to(Setting::CacheRules, "");
                return Ok(Explanation { steps: vec![failed], ..Explanation::default() });
            }
            Err(error) => return Err(error),
        };
        let mut steps = vec![mapping_step(request, &target)];
        if !self.access.visibility(permit)?.shows(&target.repository) {
            let text = "a policy denies you this repository, so it is not examined";
            let denied = ExplainedStep::failed(Step::Decision, text, "ask someone who may read it");
            // The decision about another puller would reveal the repository's policy.
            let own = (request.puller.principal == permit.caller().principal).then(|| self.decision(request, &target));
            steps.push(own.transpose()?.filter(|own| own.finding == StepResult::Failed).unwrap_or(denied));
            return Ok(Explanation { repository: Some(target.repository), steps, ..Explanation::default() });
        }
        let alias = self.access.readable_alias(&request.puller, PULL[0], &target)?;
        let target = self
            .access
            .visibility(permit)
            .map(|it| Target { alias: alias.filter(|alias| it.shows(alias)), ..target })?;
        let mut examined = self.pull.examine(&target, &request.reference, request.live).await?;
        let (reference, allowed) = (&request.reference, self.decision(request, &target)?);
        // In an outage, the other spelling may serve the image.
        let holder = &examined.repository.take().unwrap_or_else(|| target.repository.clone());
        let (name, digest) = (&target.repository, examined.served.as_ref().or(reference.digest()));
        let (mut checked, mut concerns) =
            (self.servable.check_manifest(name, reference.tag(), digest).await, String::new());
        if checked.is_ok() && holder != name {
            checked = self.servable.check_manifest(holder, reference.tag(), digest).await;
        }
        if checked.is_ok()
            && let Some((part, refusal)) = self.servable.blocked_part(holder, digest, &examined.listed)?
        {
            (checked, concerns) = (Err(refusal), format!("; this concerns the index's image {part}"));
        }
        let visibility = self.access.visibility(permit)?;
        if let Err(ServiceError::Blocked { what, .. }) = &mut checked
            && let Some((_, digest)) = what.split_once('@').filter(|_| !visibility.shows_image(what))
        {
            *what = format!("{name}@{digest}");
        }
        let decision = match checked {
            Err(ref blocked @ ServiceError::Blocked { ref what, .. }) => {
                let hint = "`flotilla image unblock` removes the block";
                ExplainedStep::failed(Step::Decision, format!("{blocked}{concerns}"), hint).due_to(Setting::Block, what)
            }
            _ if allowed.finding != StepResult::Ok => allowed,
            _ if self.pull.refuses_pulls() => {
                let text =
                    "this node refuses all pulls until it has caught up with a leader, as pull.isolated_pulls asks";
                ExplainedStep::failed(Step::Decision, text, "`flotilla status` shows which nodes it cannot reach")
            }
            Err(ServiceError::KeyUnusable(why) | ServiceError::KeyUnreachable(why)) => {
                let hint = "`aws kms describe-key` shows the key's state, and `aws kms enable-key` enables it";
                ExplainedStep::failed(Step::Decision, why, hint).due_to(Setting::Encryption, &target.repository)
            }
            Err(error) => return Err(error),
            Ok(()) => {
                let is_stored = match examined.served {
                    Some(other) if examined.digest != Some(other) => {
                        self.pull.is_stored(&target, &Reference::Digest(other))?
                    }
                    _ => true,
                };
                self.with_gates(allowed, &request.puller, name, examined.served.filter(|_| is_stored)).await?
            }
        };
        // Keep the order of a real pull: the permission check comes after the rule and template steps, and before the
        // tag step.
        let after = examined.steps.iter().position(|step| step.step == Step::Tag).unwrap_or(examined.steps.len());
        examined.steps.insert(after, decision);
        steps.append(&mut examined.steps);
        let is_complete = self.prefetch.are_complete(permit, holder, examined.digest.as_slice()).await?.pop();
        if let (Some(is_complete), Some(blobs)) = (is_complete, steps.iter_mut().find(|step| step.step == Step::Blobs))
        {
            blobs.text += match (is_complete, blobs.finding) {
                (true, StepResult::Failed) => "; the platforms that the rule prefetches are complete",
                (true, _) => "; the image is complete",
                (false, _) => "; the image is incomplete",
            };
            if !is_complete {
                blobs.hint.get_or_insert_with(|| {
                    "a pull needs the upstream; `flotilla cache warm` fetches the rest".to_owned()
                });
            }
        }
        let signatures = match examined.digest {
            Some(digest) if self.servable.check_open(&target.repository).await.is_ok() => {
                self.signatures(permit, &target.repository, &digest).await?
            }
            _ => DescribedSignatures::default(),
        };
        Ok(Explanation { repository: Some(target.repository), steps, is_complete, signatures, ..examined })
    }

    /// Verifies the stored signatures of an image and of the indexes that list it, whether a gate demands one or not.
    ///
    /// # Errors
    /// Fails if the repository's key closes it, or if the state cannot be read.
    pub async fn signatures(
        &self,
        permit: Permit<'_>,
        repository: &Name,
        digest: &Digest,
    ) -> Result<DescribedSignatures, ServiceError> {
        self.servable.check_open(repository).await?;
        let mut names = self.servable.spellings(repository);
        {
            let visibility = self.access.visibility(permit)?;
            names.retain(|name| name == repository || visibility.shows(name));
        }
        self.servable.gates.signatures(&names, digest).await
    }

    /// Adds the decision of the repository's gates to the step that has `allowed` the pull.
    async fn with_gates(
        &self,
        mut allowed: ExplainedStep,
        puller: &Caller,
        repository: &Name,
        digest: Option<Digest>,
    ) -> Result<ExplainedStep, ServiceError> {
        let gates = &self.servable.gates;
        let decision = match digest {
            Some(digest) => gates.decide(repository, &digest).await?,
            None => Decision::default(),
        };
        match (decision.refusal, decision.report) {
            (Some(_), _) if gates.is_exempt(puller, repository)? => {
                allowed.text += ", and bypasses a gate that refuses it";
            }
            (Some(refusal), _) => {
                let hint = match (refusal.is_about_signatures, refusal.is_temporary()) {
                    (true, true) => "a pull waits for managed signing, and fetches a cached image's signatures",
                    (true, false) => "sign the image, or add its signer with `flotilla gate update`",
                    _ => "`flotilla image scan` lists the findings, and `flotilla gate update` accepts them",
                };
                return Ok(
                    ExplainedStep::failed(Step::Decision, refusal.reason, hint).due_to(Setting::Gate, refusal.gate)
                );
            }
            (None, Some(report)) => {
                allowed.text += &format!(", but {}", report.reason);
                return Ok(allowed.due_to(Setting::Gate, report.gate));
            }
            (None, None) if gates.cover(repository) => {
                allowed.text += "; a gate may still refuse an image that has no scan yet";
            }
            (None, None) if digest.is_none() && gates.demand_signature(repository) => {
                allowed.text += "; a gate checks its signatures once it is stored";
            }
            (None, None) => {}
        }
        Ok(allowed)
    }

    /// Checks that the caller may pull the image, and may import it and create its repository where that is needed.
    fn decision(&self, request: &ExplainRequest<'_>, target: &Target) -> Result<ExplainedStep, ServiceError> {
        let actions = if target.origin.is_some() { &PULL[..] } else { &PULL[..1] };
        let Caller { principal, .. } = &request.puller;
        let may_not = |action: Action| format!("{principal} may not {} on '{}'", action.0, target.repository);
        let requested = RequestedContent::Manifest(&request.reference);
        Ok(match self.access.missing_permission(&request.puller, actions, target, requested)? {
            None => ExplainedStep::ok(Step::Decision, format!("{principal} may pull it")),
            Some(MissingPermission::Import(action, denial)) if self.pull.is_stored(target, &request.reference)? => {
                let text = format!("{principal} may pull stored images, but {}: {denial}", may_not(action));
                ExplainedStep { finding: StepResult::Ok, ..denied(text, &denial, &principal.0, target) }
            }
            Some(MissingPermission::Read(action, denial) | MissingPermission::Import(action, denial)) => {
                denied(format!("{}: {denial}", may_not(action)), &denial, &principal.0, target)
            }
        })
    }
}

/// Returns the step of a denial, with the policy, rule or principal in which it can be lifted.
fn denied(text: String, denial: &Denial, principal: &str, target: &Target) -> ExplainedStep {
    let step = ExplainedStep::failed(Step::Decision, text, denial.hint());
    let role = principal.split_once(":assumed-role/").and_then(|(_, rest)| rest.split('/').next());
    let user = principal.split_once(":user/").and_then(|(_, rest)| rest.rsplit('/').next());
    match (denial, target.rule(), role, user) {
        (Denial::Principal, ..) => step.due_to(Setting::Identities, ""),
        (Denial::Statement(deny), ..) if &*deny.policy == "repository policy" => {
            step.due_to(Setting::RepositoryPolicy, &target.repository)
        }
        (Denial::Statement(deny), ..) if &*deny.policy == "registry policy" => step.due_to(Setting::RegistryPolicy, ""),
        (Denial::Credential, Some(rule), ..) => step.due_to(Setting::CacheRule, rule),
        (_, _, Some(role), _) => step.due_to(Setting::Role, role),
        (.., Some(user)) => step.due_to(Setting::User, user),
        _ => step,
    }
}

fn mapping_step(request: &ExplainRequest<'_>, target: &Target) -> ExplainedStep {
    let text = match request.namespace {
        Namespace::Own => format!("repository '{}'", target.repository),
        Namespace::Other(host) => format!("'{}' of {host} is repository '{}'", request.name, target.repository),
    };
    ExplainedStep::ok(Step::Mapping, text)
}
