//! Plans the calls that create a team, complete it or change it.

use flotilla_aws::{
    ErrorCode,
    ecr::{
        CreateRepositoryCreationTemplate, CreateRepositoryCreationTemplateInput, DescribeRepositoryCreationTemplates,
        DescribeRepositoryCreationTemplatesInput, ImageScanningConfiguration, NoInput, RepositoryCreationTemplate, Tag,
        UpdateRepositoryCreationTemplate, UpdateRepositoryCreationTemplateInput,
    },
    flotilla::{CreateRobot, CreateRobotInput, DescribeSignIn, PutQuota, PutTeamInput, TeamRobotSettings, glob_below},
    iam::{
        CreatePolicy, CreatePolicyInput, CreateRole, CreateRoleInput, UpdateAssumeRolePolicy,
        UpdateAssumeRolePolicyInput,
        role::{AttachRolePolicy, PolicyAt},
        trust::{GroupTrust, PERSON_SESSION_SECONDS},
    },
    validate::InvalidParameter,
};
use flotilla_base::ByteLen;
use flotilla_registry::{
    document::User,
    template::{LIFECYCLE_DESCRIPTION, Scenario, Template},
};
use flotilla_service::DATABASE_PREFIX;

use super::{
    parts::{Inventory, Part, TEAM_TAG, creates_on_push, is_immutable, robot_name, template_description, usage},
    plan::{Plan, read},
    policies::Members,
    removal::{delete_role, quota},
};
use crate::aws::{AwsError, Call, Failure, repository};

const CREATE_ON_PUSH: &str = "CREATE_ON_PUSH";
const CREATE_REPOSITORY: &str = "CREATE_REPOSITORY";

pub(super) async fn plan(
    call: Call<'_>,
    inventory: &Inventory,
    prefix: &str,
    input: &PutTeamInput,
) -> Result<Plan, Failure> {
    let mut planner = Planner { call, inventory, prefix, input, plan: Plan::default() };
    if !inventory.prefixes().contains(prefix) {
        planner.check_prefix().await?;
    }
    for members in Members::ALL {
        planner.policy(members)?;
    }
    planner.template().await?;
    if input.limit_bytes == Some(0) {
        return Err(InvalidParameter::new("limitBytes", "must be at least 1 byte").into());
    }
    // The limit is in place before anybody may push.
    if input.limit_bytes.is_some() || input.remove_limit == Some(true) {
        planner.plan.add::<PutQuota>(&quota(prefix, input.limit_bytes))?;
    }
    planner.role(Members::Readers, input.reader_groups.as_deref()).await?;
    planner.role(Members::Writers, input.writer_groups.as_deref()).await?;
    if let Some(settings) = &input.robot {
        planner.robot(settings)?;
    }
    Ok(planner.plan)
}

struct Planner<'a> {
    call: Call<'a>,
    inventory: &'a Inventory,
    prefix: &'a str,
    input: &'a PutTeamInput,
    plan: Plan,
}

impl Planner<'_> {
    /// Checks that a new team could push below the prefix, and that it shares no repository with another team.
    async fn check_prefix(&mut self) -> Result<(), Failure> {
        let (prefix, services) = (self.prefix, self.call.services());
        if prefix == DATABASE_PREFIX || is_below(prefix, DATABASE_PREFIX) {
            return Err(refusal(format!("the prefix {DATABASE_PREFIX}/ is reserved for the scanner's databases")));
        }
        let overlaps = |other: &&str| is_below(prefix, other) || is_below(other, prefix);
        if let Some(other) = self.inventory.prefixes().into_iter().find(overlaps) {
            return Err(refusal(format!(
                "{prefix}/ overlaps the team {other}, so one team would own the other's images: choose another prefix"
            )));
        }
        if let Some((size @ 1.., _)) = usage(self.call, prefix).await {
            self.plan.notes.push(format!("the team gets the {} of images that are already below it", ByteLen(size)));
        }
        let rules = services.rules.describe(self.call.permit, None, None, usize::MAX).await?;
        let covered = repository("prefix", &format!("{prefix}/any"))?;
        let covering = rules.iter().filter(|rule| rule.prefix.rest(&covered).is_some());
        if let Some(rule) = covering.map(|rule| &rule.prefix).max_by_key(|rule| rule.precedence()) {
            if !services.push.rule_allows(&covered) {
                return Err(refusal(format!(
                    "the cache rule {rule} covers {prefix}/ and refuses pushes: choose another prefix, or run \
                     `flotilla rule update {rule} --allow-push`"
                )));
            }
            self.plan
                .notes
                .push(format!("the cache rule {rule} covers {prefix}/, so the team can pull from its cache"));
        }
        for rule in rules.iter().map(|rule| rule.prefix.as_str()).filter(|rule| is_below(rule, prefix)) {
            self.plan
                .notes
                .push(format!("the cache rule {rule} is below {prefix}/, so the team can pull from its cache"));
        }
        Ok(())
    }

    /// Creates a missing policy. An existing one stays as it is, so that an administrator can edit it.
    fn policy(&mut self, members: Members) -> Result<(), Failure> {
        let prefix = self.prefix;
        match self.inventory.policy(prefix, members) {
            Part::Own(_) => Ok(()),
            Part::Foreign(policy) => Err(self.taken("policy", &policy.name)),
            Part::Missing => self.plan.add::<CreatePolicy>(&CreatePolicyInput {
                policy_name: members.policy_name(prefix),
                path: None,
                policy_document: members.policy(&self.inventory.account_id, prefix),
                description: Some(format!("Permissions of the {} of the team {prefix}", members.noun())),
                tags: self.tags(),
            }),
        }
    }

    async fn template(&mut self) -> Result<(), Failure> {
        let prefix = self.prefix;
        match self.inventory.template(prefix) {
            Part::Missing => self.create_template().await,
            Part::Own(template) => match self.template_update(template) {
                Some(update) => self.plan.add::<UpdateRepositoryCreationTemplate>(&update),
                None => Ok(()),
            },
            Part::Foreign(template) if template.description.as_deref() == Some(LIFECYCLE_DESCRIPTION) => {
                let update = UpdateRepositoryCreationTemplateInput {
                    prefix: prefix.to_owned(),
                    description: Some(template_description(prefix)),
                    ..self.template_update(template).unwrap_or_default()
                };
                self.plan.add::<UpdateRepositoryCreationTemplate>(&update)
            }
            Part::Foreign(template) if self.template_update(template).is_none() => {
                self.plan.notes.push(format!("the template {prefix} was not made for the team, and stays as it is"));
                Ok(())
            }
            Part::Foreign(_) => Err(refusal(format!(
                "the template {prefix} was not made for the team, so it is not changed: with `flotilla template \
                 update`, apply it for {CREATE_ON_PUSH} and give it the settings that the team needs"
            ))),
        }
    }

    /// Creates the team's template as a copy of the one that it hides. Otherwise the team's repositories would lose the
    /// encryption and the policies that the registry gives to all others.
    async fn create_template(&mut self) -> Result<(), Failure> {
        let prefix = self.prefix;
        let parents = prefix.rmatch_indices('/').map(|(at, _)| &prefix[..at]).filter(|parent| parent.len() > 1);
        let prefixes = Some(parents.chain(["ROOT"]).map(str::to_owned).collect());
        let input = DescribeRepositoryCreationTemplatesInput { prefixes, ..Default::default() };
        let found = read::<DescribeRepositoryCreationTemplates>(self.call, &input).await?.repository_creation_templates;
        let used_for = |scenario| found.iter().find(|template| template.applied_for.iter().any(|it| it == scenario));
        let hidden = used_for(CREATE_ON_PUSH).or_else(|| used_for(CREATE_REPOSITORY)).cloned();
        // The copy must not hide another template than its original.
        let serves_calls = used_for(CREATE_REPOSITORY).is_none_or(|used| Some(used) == hidden.as_ref());
        let applied_for = [CREATE_ON_PUSH].into_iter().chain(serves_calls.then_some(CREATE_REPOSITORY));
        let copied = |hidden: &RepositoryCreationTemplate| {
            format!("the template {prefix} starts with the settings of the template {}", hidden.prefix)
        };
        self.plan.notes.extend(hidden.as_ref().map(copied));
        let hidden = hidden.unwrap_or_default();
        let was_immutable = hidden.image_tag_mutability.starts_with("IMMUTABLE");
        let (mode, exclusions) = match self.input.immutable_tags.filter(|wanted| *wanted != was_immutable) {
            Some(is_immutable) => (mutability(is_immutable), None),
            None => (hidden.image_tag_mutability, hidden.image_tag_mutability_exclusion_filters),
        };
        self.plan.add::<CreateRepositoryCreationTemplate>(&CreateRepositoryCreationTemplateInput {
            prefix: prefix.to_owned(),
            description: Some(template_description(prefix)),
            encryption_configuration: hidden.encryption_configuration,
            resource_tags: hidden.resource_tags,
            image_tag_mutability: Some(mode).filter(|mode| !mode.is_empty()),
            image_tag_mutability_exclusion_filters: exclusions,
            repository_policy: hidden.repository_policy,
            lifecycle_policy: hidden.lifecycle_policy,
            applied_for: Some(applied_for.map(str::to_owned).collect()),
            custom_role_arn: hidden.custom_role_arn,
            image_scanning_configuration: self.input.scan_on_push.map(scanning).or(hidden.image_scanning_configuration),
        })
    }

    /// Returns the change that `template` needs, if any.
    fn template_update(&self, template: &Template) -> Option<UpdateRepositoryCreationTemplateInput> {
        let settings = &template.settings;
        let immutable = self.input.immutable_tags.filter(|wanted| *wanted != is_immutable(&settings.mutability));
        let scans = self.input.scan_on_push.filter(|wanted| *wanted != settings.scan_on_push);
        let applied_for = (!creates_on_push(template)).then(|| {
            let names = template.applied_for.iter().map(|scenario| match scenario {
                Scenario::PullThroughCache => "PULL_THROUGH_CACHE",
                Scenario::Replication => "REPLICATION",
                Scenario::CreateOnPush => CREATE_ON_PUSH,
                Scenario::CreateRepository => CREATE_REPOSITORY,
            });
            names.chain([CREATE_ON_PUSH]).map(str::to_owned).collect::<Vec<_>>()
        });
        let is_needed = immutable.is_some() || scans.is_some() || applied_for.is_some();
        is_needed.then(|| UpdateRepositoryCreationTemplateInput {
            prefix: self.prefix.to_owned(),
            image_tag_mutability: immutable.map(mutability),
            image_scanning_configuration: scans.map(scanning),
            applied_for,
            ..Default::default()
        })
    }

    async fn role(&mut self, members: Members, groups: Option<&[String]>) -> Result<(), Failure> {
        let role_name = members.role_name(self.prefix);
        let policy_arn = self.inventory.policy_arn(self.prefix, members);
        let role = self.inventory.role(self.prefix, members);
        match (&role, groups) {
            (Part::Missing | Part::Foreign(_), None | Some([])) => return Ok(()),
            (Part::Foreign(_), Some(_)) => return Err(self.taken("role", &role_name)),
            (Part::Missing, Some(groups)) => {
                let input = CreateRoleInput {
                    role_name: role_name.clone(),
                    assume_role_policy_document: self.trust(groups).await?.text(),
                    description: Some(format!("The {} of the team {}", members.noun(), self.prefix)),
                    max_session_duration: Some(PERSON_SESSION_SECONDS),
                    tags: self.tags(),
                    ..Default::default()
                };
                self.plan.add::<CreateRole>(&input)?;
            }
            (Part::Own(_), None) => {}
            (Part::Own(role), Some([])) => return delete_role(&mut self.plan, role),
            (Part::Own(role), Some(groups)) => self.change_groups(&role_name, &role.trust, groups).await?,
        }
        if role.own().is_some_and(|role| role.policies.attached.contains(&policy_arn)) {
            return Ok(());
        }
        self.plan.add::<AttachRolePolicy>(&PolicyAt { owner: role_name, policy_arn })
    }

    async fn change_groups(&mut self, role_name: &str, stored: &str, groups: &[String]) -> Result<(), Failure> {
        let Some(stored) = GroupTrust::parse(stored) else {
            return Err(refusal(format!(
                "the trust policy of the role {role_name} was edited, and new groups would undo that: change it with \
                 `flotilla role update`"
            )));
        };
        let trust = self.trust(groups).await?;
        if trust == stored {
            return Ok(());
        }
        if stored.groups.iter().any(|group| !groups.contains(group)) {
            self.plan.notes.push(format!("people who are signed in as {role_name} keep it until their session ends"));
        }
        let input = UpdateAssumeRolePolicyInput { role_name: role_name.to_owned(), policy_document: trust.text() };
        self.plan.add::<UpdateAssumeRolePolicy>(&input)
    }

    /// Builds a trust policy. Unless the input names a provider, a team keeps its own while that is configured.
    async fn trust(&self, groups: &[String]) -> Result<GroupTrust, Failure> {
        let providers = read::<DescribeSignIn>(self.call, &NoInput::default()).await?.providers;
        let stored = |members| GroupTrust::parse(&self.inventory.role(self.prefix, members).own()?.trust);
        let stored = Members::ALL.into_iter().find_map(stored);
        let kept = stored.as_ref().map(GroupTrust::issuer);
        let kept = kept.filter(|issuer| providers.iter().any(|provider| provider.condition_prefix == *issuer));
        GroupTrust::new(&providers, self.input.issuer.as_deref().or(kept), groups).map_err(refusal)
    }

    fn robot(&mut self, settings: &TeamRobotSettings) -> Result<(), Failure> {
        let (name, own) = (robot_name(self.prefix), glob_below(self.prefix));
        let is_user = self.call.services().principals.get_local::<User>(&name).is_some();
        match self.inventory.robot(self.prefix) {
            Part::Own(_) => {
                let note =
                    format!("the robot {name} exists and is unchanged; `flotilla key rotate` gives it a new key");
                self.plan.notes.push(note);
                Ok(())
            }
            Part::Foreign(_) => Err(self.taken("robot", &name)),
            Part::Missing if is_user => Err(self.taken("user", &name)),
            Part::Missing if settings.expires_at.is_some_and(|at| at <= self.call.app.host.clock.now().seconds()) => {
                Err(InvalidParameter::new("robot.expiresAt", "must be in the future").into())
            }
            Part::Missing => self.plan.add::<CreateRobot>(&CreateRobotInput {
                robot_name: name,
                repositories: [std::slice::from_ref(&own), &settings.repositories].concat(),
                push_repositories: vec![own],
                expires_at: settings.expires_at,
            }),
        }
    }

    fn tags(&self) -> Vec<Tag> {
        vec![Tag { key: TEAM_TAG.to_owned(), value: self.prefix.to_owned() }]
    }

    fn taken(&self, kind: &str, name: &str) -> Failure {
        let text = format!(
            "the {kind} {name} exists and was not made for the team {}: delete it, or choose another prefix",
            self.prefix
        );
        AwsError::new(ErrorCode::ENTITY_ALREADY_EXISTS, text).into()
    }
}

fn is_below(name: &str, prefix: &str) -> bool {
    name.strip_prefix(prefix).is_some_and(|rest| rest.starts_with('/'))
}

fn mutability(is_immutable: bool) -> String {
    if is_immutable { "IMMUTABLE" } else { "MUTABLE" }.to_owned()
}

fn scanning(scan_on_push: bool) -> ImageScanningConfiguration {
    ImageScanningConfiguration { scan_on_push }
}

fn refusal(text: String) -> Failure {
    AwsError::new(ErrorCode::VALIDATION, text).into()
}
