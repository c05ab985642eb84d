//! Chooses the source of AWS keys. This reads files, but runs no program and sends no request.

use std::{
    io::ErrorKind,
    path::{Path, PathBuf},
};

use flotilla_base::Secret;
use url::Url;

use super::{
    config::{AwsConfig, AwsVariables},
    metadata,
    process::Program,
    profile::{Profile, Profiles},
    sts::Role,
};
use crate::AwsKeys;

/// Maximum number of profiles that lead to each other through `source_profile`.
const MAX_CHAINED_PROFILES: usize = 5;

#[derive(Debug)]
pub(crate) enum Source {
    Keys(AwsKeys),
    Process(Program),
    WebIdentity {
        role: Role,
        token_file: PathBuf,
    },
    /// A role that is assumed with the keys of `base`.
    Role {
        role: Role,
        base: Box<Source>,
    },
    /// The credential endpoint of EKS Pod Identity or ECS.
    Container {
        url: Url,
        token_file: Option<PathBuf>,
        token: Option<Secret>,
    },
    /// The instance metadata service.
    Instance(Url),
}

/// Returns the first source that is configured. A broken one is an error, because the next one would be another
/// identity.
///
/// `own_file` is the `credentials_file` of a section other than `[aws]`. Its profile `default` replaces the whole
/// chain.
pub(crate) fn choose(config: &AwsConfig, own_file: Option<&Path>) -> Result<Source, String> {
    let variables = &config.variables;
    if let Some(file) = own_file.or(config.credentials_file.as_deref()) {
        let mut profiles = Profiles::default();
        profiles.add_file(file).map_err(|error| format!("cannot read {}: {error}", file.display()))?;
        let name = config.profile.as_deref().filter(|_| own_file.is_none());
        return required_profile(config, &profiles, name.unwrap_or("default"), 1);
    }
    if let Some(name) = &config.profile {
        return required_profile(config, &standard_profiles(variables)?, name, 1);
    }
    if let Some(source) = variable_keys(variables)? {
        return Ok(source);
    }
    let profiles = standard_profiles(variables)?;
    let named = variables.get("AWS_PROFILE").or(variables.get("AWS_DEFAULT_PROFILE"));
    let name = named.unwrap_or("default");
    let profile = profiles.get(name);
    if named.is_some() && profile.is_none() {
        return Err(format!("there is no {} (AWS_PROFILE)", profiles.describe(name)));
    }
    let has_role = profile.is_some_and(|profile| profile.get("role_arn").is_some());
    if let Some(file) = variables.get("AWS_WEB_IDENTITY_TOKEN_FILE").filter(|_| !has_role) {
        let arn = variables.get("AWS_ROLE_ARN").ok_or("AWS_WEB_IDENTITY_TOKEN_FILE is set, but AWS_ROLE_ARN is not")?;
        let session_name = variables.get("AWS_ROLE_SESSION_NAME").map(str::to_owned);
        return Ok(Source::WebIdentity { role: Role { session_name, ..Role::new(arn) }, token_file: file.into() });
    }
    if let Some(source) = of_profile(config, &profiles, name, 1)? {
        return Ok(source);
    }
    match container(variables)? {
        Some(source) => Ok(source),
        None if config.instance_role => instance(config),
        None => Err("none were found in AWS_ACCESS_KEY_ID, AWS_WEB_IDENTITY_TOKEN_FILE, a profile or \
                     AWS_CONTAINER_CREDENTIALS_FULL_URI; a node can also use aws.credentials_file, or on EC2 \
                     aws.instance_role"
            .to_owned()),
    }
}

/// Reads the files in which the AWS tools look for profiles. Those may be missing.
pub(crate) fn standard_profiles(variables: &AwsVariables) -> Result<Profiles, String> {
    let mut profiles = Profiles::default();
    for (variable, default) in
        [("AWS_CONFIG_FILE", "~/.aws/config"), ("AWS_SHARED_CREDENTIALS_FILE", "~/.aws/credentials")]
    {
        let named = variables.get(variable);
        let file = named.unwrap_or(default);
        let path = match (file.strip_prefix("~/"), variables.get("HOME")) {
            (Some(rest), Some(home)) => Path::new(home).join(rest),
            (Some(_), None) => continue,
            (None, _) => file.into(),
        };
        match profiles.add_file(&path) {
            Ok(()) => {}
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {}
            // A service often has a home folder that it may not enter.
            Err(error) if error.kind() == ErrorKind::PermissionDenied && named.is_none() && !path.exists() => {}
            Err(error) => return Err(format!("cannot read {}: {error}", path.display())),
        }
    }
    Ok(profiles)
}

fn required_profile(config: &AwsConfig, profiles: &Profiles, name: &str, depth: usize) -> Result<Source, String> {
    of_profile(config, profiles, name, depth)?.ok_or_else(|| match profiles.get(name) {
        Some(_) => format!("{} has no aws_access_key_id, credential_process or role_arn", profiles.describe(name)),
        None => format!("there is no {}", profiles.describe(name)),
    })
}

fn of_profile(config: &AwsConfig, profiles: &Profiles, name: &str, depth: usize) -> Result<Option<Source>, String> {
    let Some(profile) = profiles.get(name) else { return Ok(None) };
    let wrong = |why: &str| format!("{}: {why}", profiles.describe(name));
    let own = || own_keys(profile).map_err(|why| wrong(&why));
    // As in the SDKs, a source profile's keys take precedence over its role.
    let has_source_keys = depth > 1 && profile.get("aws_access_key_id").is_some();
    let Some(arn) = profile.get("role_arn").filter(|_| !has_source_keys) else { return own() };
    let text = |key| profile.get(key).map(str::to_owned);
    let role = Role { session_name: text("role_session_name"), external_id: text("external_id"), ..Role::new(arn) };
    if let Some(file) = profile.get("web_identity_token_file") {
        return Ok(Some(Source::WebIdentity { role, token_file: file.into() }));
    }
    let base = match (profile.get("source_profile"), profile.get("credential_source")) {
        (Some(other), None) if other == name => own()?,
        (Some(_), None) if depth == MAX_CHAINED_PROFILES => return Err(wrong("source_profile leads in a circle")),
        (Some(other), None) => Some(required_profile(config, profiles, other, depth + 1)?),
        (None, Some("Environment")) => variable_keys(&config.variables)?,
        (None, Some("EcsContainer")) => container(&config.variables)?,
        (None, Some("Ec2InstanceMetadata")) => Some(instance(config)?),
        _ => {
            return Err(wrong(
                "role_arn needs one of web_identity_token_file, source_profile and credential_source (Environment, \
                 EcsContainer or Ec2InstanceMetadata)",
            ));
        }
    };
    let base = base.ok_or_else(|| wrong("its source has no keys with which to assume role_arn"))?;
    Ok(Some(Source::Role { role, base: Box::new(base) }))
}

fn own_keys(profile: &Profile) -> Result<Option<Source>, String> {
    let names = ["aws_access_key_id", "aws_secret_access_key", "aws_session_token"];
    if let Some(keys) = keys(names, |name| profile.get(name))? {
        return Ok(Some(keys));
    }
    if let Some(line) = profile.verbatim("credential_process") {
        return Ok(Some(Source::Process(Program::parse(line)?)));
    }
    if ["sso_session", "sso_start_url", "login_session"].iter().any(|key| profile.get(key).is_some()) {
        return Err(
            "signing in through a browser is not supported; use another profile with `credential_process = aws \
                    configure export-credentials --profile NAME`"
                .to_owned(),
        );
    }
    Ok(None)
}

fn variable_keys(variables: &AwsVariables) -> Result<Option<Source>, String> {
    keys(["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"], |name| variables.get(name))
}

fn keys<'a>([id, secret, token]: [&str; 3], get: impl Fn(&str) -> Option<&'a str>) -> Result<Option<Source>, String> {
    match (get(id), get(secret)) {
        (Some(id), Some(secret)) => Ok(Some(Source::Keys(AwsKeys {
            access_key_id: id.to_owned(),
            secret_access_key: secret.to_owned().into(),
            session_token: get(token).map(|token| token.to_owned().into()),
        }))),
        (Some(_), None) => Err(format!("{id} is set, but {secret} is not")),
        (None, Some(_)) => Err(format!("{secret} is set, but {id} is not")),
        (None, None) => Ok(None),
    }
}

fn container(variables: &AwsVariables) -> Result<Option<Source>, String> {
    Ok(metadata::container_url(variables)?.map(|url| Source::Container {
        url,
        token_file: variables.get("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE").map(PathBuf::from),
        token: variables.get("AWS_CONTAINER_AUTHORIZATION_TOKEN").map(|token| token.to_owned().into()),
    }))
}

fn instance(config: &AwsConfig) -> Result<Source, String> {
    if !config.instance_role {
        return Err("the instance role is used only if aws.instance_role is true".to_owned());
    }
    metadata::instance_url(&config.variables).map(Source::Instance)
}
