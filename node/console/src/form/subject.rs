//! The stored things that a call replaces or deletes as a whole. A form notes their fingerprints when it is opened, and
//! refuses to save if one has changed. An operation that sets only the changed fields needs no entry here.

use flotilla_aws::{
    Operation,
    ecr::*,
    flotilla::*,
    secretsmanager::*,
    signer::{CancelSigningProfile, GetSigningProfile, RevokeSigningProfile},
};
use serde_json::{Value, json};

use crate::{ApiError, Call, Scope, context::Context};

/// One stored thing, and the call that reads it.
pub(super) struct Subject {
    read: Call,
    /// The JSON pointer to the part of the output that counts.
    part: &'static str,
    /// The member and value that select one entry, if that part is a list of several things.
    entry: Option<(&'static str, String)>,
    owner: Owner,
}

/// The resource on which the user needs the permission to read a subject.
#[derive(Clone)]
enum Owner {
    Registry,
    Repository(String),
    Secret(String),
    SigningProfile(String),
}

impl Owner {
    fn has<O: Operation>(&self, input: &Value, part: &'static str) -> Subject {
        let read = Call { service: O::SERVICE, operation: O::NAME, input: input.to_string().into(), region: None };
        Subject { read, part, entry: None, owner: self.clone() }
    }
}

/// Returns the subjects of a call. The creation time of a thing tells it from a later one with the same name.
pub(super) fn of(call: &Call) -> Vec<Subject> {
    let input: Value = serde_json::from_slice(&call.input).unwrap_or_default();
    let text = |member: &str| input[member].as_str().unwrap_or_default().to_owned();
    let name = text("repositoryName");
    let (registry, repository) = (Owner::Registry, Owner::Repository(name.clone()));
    let (nothing, named) = (json!({}), json!({"repositoryName": name}));
    let rule = json!({"ecrRepositoryPrefixes": [input["ecrRepositoryPrefix"]]});
    let template = json!({"prefixes": [input["prefix"]]});
    let replaced = match call.operation {
        PutRegistryPolicy::NAME | DeleteRegistryPolicy::NAME => {
            Some(registry.has::<GetRegistryPolicy>(&nothing, "/policyText"))
        }
        SetRepositoryPolicy::NAME | DeleteRepositoryPolicy::NAME => {
            Some(repository.has::<GetRepositoryPolicy>(&named, "/policyText"))
        }
        PutLifecyclePolicy::NAME | DeleteLifecyclePolicy::NAME => {
            Some(repository.has::<GetLifecyclePolicy>(&named, "/lifecyclePolicyText"))
        }
        PutPrefixLifecyclePolicy::NAME | DeletePrefixLifecyclePolicy::NAME => {
            let part = "/repositoryCreationTemplates/0/lifecyclePolicy";
            Some(registry.has::<DescribeRepositoryCreationTemplates>(&template, part))
        }
        PutReplicationConfiguration::NAME => {
            Some(registry.has::<DescribeRegistry>(&nothing, "/replicationConfiguration"))
        }
        PutRegistryScanningConfiguration::NAME => {
            Some(registry.has::<GetRegistryScanningConfiguration>(&nothing, "/scanningConfiguration"))
        }
        PutSigningConfiguration::NAME => {
            Some(registry.has::<GetSigningConfiguration>(&nothing, "/signingConfiguration"))
        }
        CancelSigningProfile::NAME | RevokeSigningProfile::NAME => {
            let (owner, named) =
                (Owner::SigningProfile(text("profileName")), json!({"profileName": text("profileName")}));
            Some(owner.has::<GetSigningProfile>(&named, "/profileVersionArn"))
        }
        UpdatePullThroughCacheRule::NAME | PutCacheRuleOptions::NAME => {
            Some(registry.has::<DescribePullThroughCacheRules>(&rule, "/pullThroughCacheRules/0/createdAt"))
        }
        DeletePullThroughCacheRule::NAME => {
            Some(registry.has::<DescribePullThroughCacheRules>(&rule, "/pullThroughCacheRules"))
        }
        UpdateRepositoryCreationTemplate::NAME => Some(
            registry.has::<DescribeRepositoryCreationTemplates>(&template, "/repositoryCreationTemplates/0/createdAt"),
        ),
        DeleteRepositoryCreationTemplate::NAME => {
            Some(registry.has::<DescribeRepositoryCreationTemplates>(&template, "/repositoryCreationTemplates"))
        }
        // Without a tag, the image goes with all its tags, also with those that the user has not seen.
        BatchDeleteImage::NAME if input["imageIds"][0]["imageTag"].is_null() => {
            let image = json!({"repositoryName": name, "imageIds": input["imageIds"]});
            Some(repository.has::<DescribeImages>(&image, "/imageDetails/0/imageTags"))
        }
        PutScanGate::NAME | DeleteScanGate::NAME => {
            let owner = if ScanGate::is_prefix(&name) { &registry } else { &repository };
            Some(owner.has::<GetScanGate>(&named, ""))
        }
        PutSecretValue::NAME | DeleteSecret::NAME | RestoreSecret::NAME => {
            let id = text("SecretId");
            let owner = Owner::Secret(id.rsplit(':').next().unwrap_or_default().to_owned());
            Some(owner.has::<DescribeSecret>(&json!({"SecretId": id}), "/VersionIdsToStages"))
        }
        DeleteRobot::NAME => {
            let entry = Some(("robotName", text("robotName")));
            Some(Subject { entry, ..registry.has::<ListRobots>(&json!({"maxResults": 1000}), "/robots") })
        }
        DeleteRemote::NAME => {
            let entry = Some(("name", text("name")));
            Some(Subject { entry, ..registry.has::<DescribeRemotes>(&nothing, "/remotes") })
        }
        DeleteTeam::NAME => Some(registry.has::<ListTeams>(&json!({"prefix": input["prefix"]}), "/teams/0/writers")),
        BlockImage::NAME | UnblockImage::NAME => {
            let reference = [("@", text("imageDigest")), (":", text("imageTag"))];
            let reference = reference.iter().find(|(_, it)| !it.is_empty()).map(|(sign, it)| format!("{sign}{it}"));
            let entry = Some(("image", format!("{name}{}", reference.unwrap_or_default())));
            Some(Subject { entry, ..registry.has::<ListBlockedImages>(&json!({"maxResults": 1000}), "/blockedImages") })
        }
        _ => None,
    };
    let is_in_repository = !name.is_empty() && call.operation != CreateRepository::NAME;
    let listed = json!({"repositoryNames": [name]});
    let created =
        is_in_repository.then(|| repository.has::<DescribeRepositories>(&listed, "/repositories/0/createdAt"));
    replaced.into_iter().chain(created).collect()
}

impl Subject {
    /// Returns a short name that is the same in each request for a form.
    pub(super) fn key(&self) -> String {
        let entry = self.entry.as_ref().map(|(_, value)| value);
        fingerprint(&json!([self.read.operation, String::from_utf8_lossy(&self.read.input), self.part, entry]))
    }

    /// Returns the stored value, which is null if there is none. Returns `None` if the user may not read it.
    pub(super) async fn read(&self, cx: &Context<'_>) -> Result<Option<Value>, ApiError> {
        let scope = match &self.owner {
            Owner::Registry => Scope::Registry,
            Owner::Repository(name) => Scope::Repository(name),
            Owner::Secret(name) => Scope::Secret(name),
            Owner::SigningProfile(name) => Scope::SigningProfile(name),
        };
        if !cx.backend.allows(self.read.service, self.read.operation, scope) {
            return Ok(None);
        }
        let mut output: Value = match cx.backend.call(&self.read).await {
            Ok(output) => serde_json::from_slice(&output).unwrap_or_default(),
            // Without a majority, the API cannot confirm that something is missing.
            Err(error) if error.is_not_found() || (error.is_temporary && cx.request.is_isolated) => Value::Null,
            Err(error) if error.is_temporary => return Err(error),
            // The form's input is incomplete or invalid, which its own step reports.
            Err(_) => return Ok(None),
        };
        // A gate's warnings describe the cluster, and change by themselves.
        output.as_object_mut().and_then(|members| members.remove("warnings"));
        let part = output.pointer(self.part).unwrap_or(&Value::Null);
        let value = match &self.entry {
            Some((member, value)) => part.as_array().into_iter().flatten().find(|entry| entry[*member] == *value),
            None => Some(part),
        };
        Ok(Some(value.cloned().unwrap_or_default()))
    }
}

pub(super) fn fingerprint(value: &Value) -> String {
    blake3::hash(value.to_string().as_bytes()).to_hex()[..16].to_owned()
}
