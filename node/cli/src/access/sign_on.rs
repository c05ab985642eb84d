//! `flotilla login` and `flotilla logout`: single sign-on for this program, the AWS tools and docker.
//!
//! A login asks the node for its identity provider, gets an ID token there by the device flow, and exchanges the token
//! for a session of a role. It stores that session, and any refresh token for its [renewal].

mod aws_profile;
mod choice;
mod device_flow;
mod docker_config;
mod provider;
mod provider_http;
pub(crate) mod renewal;
mod roles;
#[cfg(test)]
mod tests;

use std::{io::Write, time::Duration};

use clap::Args;
use flotilla_aws::{
    ErrorCode,
    ecr::NoInput,
    flotilla::{DescribeSignIn, SignInProvider},
};
use serde_json::json;

use self::{device_flow::DeviceFlow, provider::Provider, provider_http::ProviderHttp, roles::Roles};
use crate::{
    client::transport::Endpoint,
    error::CliError,
    options::ClientOptions,
    output::{facts, plain},
    session::{Report, Session, WARNING, json},
    settings::{
        self, Environment,
        login::{Login, Refresh},
    },
};

#[derive(Args, Clone, Debug)]
#[command(after_long_help = "Prints a link to open in any browser. Later commands use this node and this session. \
    The command also adds a profile to ~/.aws/config and a credential helper to ~/.docker/config.json, and changes \
    nothing that those files already say.\n\nExample:\n  \
    flotilla login --endpoint https://registry.example.com")]
pub struct LoginOptions {
    /// Role to assume, by name or ARN; default: the only role that trusts you, or the one that you choose
    #[arg(long, value_name = "NAME")]
    pub role: Option<String>,

    /// Identity provider to sign in with, if the node has several
    #[arg(long, value_name = "URL")]
    pub issuer: Option<String>,
}

pub(crate) async fn login(
    command: &LoginOptions,
    options: &ClientOptions,
    environment: &Environment,
) -> Result<Report, CliError> {
    let endpoint = endpoint(options, environment)?;
    // A folder that cannot be created must fail the command before the person goes to the browser.
    Login::prepare(&endpoint, environment)?;
    let former = Login::of_host(endpoint.authority(), environment).ok().flatten();
    let ca_file = environment.ca_file(options.ca_file.as_deref());
    let ca_file = ca_file.or_else(|| former.as_ref()?.ca_file.clone().filter(|file| file.is_file()));
    let node = Session::unsigned(endpoint.clone(), ca_file.as_ref(), options, environment)?;

    let (clients, http) =
        (clients(&node, command.issuer.as_deref()).await?, ProviderHttp::new(environment, ca_file.as_ref()));
    let flow = start_flow(&clients, &http, &node).await?;
    write!(crate::output::terminal::stderr(), "{}", flow.instructions()).map_err(CliError::Write)?;
    let answer = flow.finish().await?;
    let roles = Roles::of(&answer, &node).await?;
    let role = match &command.role {
        Some(name) => roles.named(name)?,
        None => roles.chosen()?,
    };
    let assumed = roles.assume(role, &node).await?;
    let _lock = Login::lock(environment).await?;
    let former = Login::of_host(endpoint.authority(), environment).ok().flatten();
    let refresh_lifetime = answer.refresh_expires_in.as_u64().filter(|seconds| *seconds > 0).map(Duration::from_secs);
    let cannot_renew = refresh_lifetime.is_some_and(|it| node.now.plus(it) < assumed.credentials.expiration.0);
    let mut login = Login {
        endpoint,
        refresh: answer.refresh_token.map(|token| Refresh {
            client: flow.provider.client.clone(),
            scope: flow.scope,
            token,
        }),
        ca_file,
        role_name: role.role_name.clone(),
        credentials: assumed.credentials,
        configured_docker: former.as_ref().is_some_and(|former| former.configured_docker),
        replaced: former.map(|former| former.with_replaced(node.now)).unwrap_or_default(),
    };
    login.store(environment)?;

    // The login works without these two files, so a failure to change one is only a warning.
    let profile = aws_profile::add(&login, node.client.region(), environment);
    let docker = docker_config::add(login.endpoint.authority(), environment);
    if matches!(docker, Ok(docker_config::Helper::Added)) {
        login.configured_docker = true;
        login.store(environment)?;
    }
    let summary = Summary {
        login: &login,
        principal: &assumed.assumed_role_user.arn,
        aws_profile: profile.as_deref().ok(),
        has_docker_helper: matches!(docker, Ok(docker_config::Helper::Added | docker_config::Helper::Present)),
    };
    let mut report = Report::of(if options.json { summary.json() } else { summary.text() });
    let failures = [("aws", profile.as_ref().err()), ("docker", docker.as_ref().err())];
    report.notes.extend(
        failures
            .iter()
            .filter_map(|(tool, error)| Some(format!("{WARNING}{tool} is not set up: {}", (*error)?.chain()))),
    );
    report.notes.extend(cannot_renew.then(|| {
        format!(
            "{WARNING}the login will outlast its refresh token and not renew: the node's `scopes` lack offline_access"
        )
    }));
    report.notes.extend(overrides(&login.endpoint, environment).map(|text| format!("{WARNING}{text}")));
    Ok(report)
}

pub(crate) async fn logout(options: &ClientOptions, environment: &Environment) -> Result<Report, CliError> {
    let endpoint = endpoint(options, environment)?;
    let host = endpoint.authority();
    let lock = Login::lock(environment).await?;
    let login = Login::of_host(host, environment).ok().flatten();
    let existed = Login::delete(host, environment)?;
    drop(lock);
    let mut report = Report::of(match (options.json, existed) {
        (true, _) => json(&json!({"endpoint": endpoint, "signedOut": existed})),
        (false, true) => format!("signed out of {endpoint}\n"),
        (false, false) => format!("there is no login to {endpoint}\n"),
    });
    if let Some(login) = login {
        if let Some(error) = login.configured_docker.then(|| docker_config::remove(host, environment).err()).flatten() {
            report.notes.push(format!("{WARNING}docker still asks Flotilla for logins: {}", error.chain()));
        }
        for login in login.with_replaced(crate::client::now()) {
            report.notes.extend(renewal::revoke(&login, options, environment).await);
        }
        report.notes.dedup();
    } else if existed {
        report.notes.push(format!("{WARNING}the login was damaged, so its session and refresh token stay valid"));
    }
    if let Ok(Some(next)) = Login::latest(environment) {
        report.notes.push(format!("the default endpoint is now {}, where you also have a login", next.endpoint));
    }
    Ok(report)
}

fn endpoint(options: &ClientOptions, environment: &Environment) -> Result<Endpoint, CliError> {
    if options.socket.is_some() {
        return Err(CliError::Usage("`flotilla admin` acts as root, and has no login".into()));
    }
    Ok(settings::find_login_endpoint(options.one_endpoint()?, environment)?)
}

/// Returns the clients at an identity provider: the one called `issuer`, the only one, or the chosen one.
async fn clients(node: &Session, issuer: Option<&str>) -> Result<Vec<SignInProvider>, CliError> {
    let absent = |why: &str| CliError::Outcome(format!("{} offers no single sign-on: {why}", node.client.endpoint()));
    let clients = match node.call::<DescribeSignIn>(&NoInput {}).await {
        Err(error) if error.service_code() == Some(ErrorCode::MISSING_AUTHENTICATION_TOKEN.0) => {
            return Err(absent("its release is too old"));
        }
        answer => answer?.providers,
    };
    let mut issuers: Vec<&str> = clients.iter().map(|client| client.issuer.as_str()).collect();
    issuers.sort_unstable();
    issuers.dedup();
    if issuers.is_empty() {
        return Err(absent("no [[access.oidc]] entry of its configuration has a client_id"));
    }
    let at = match issuer {
        Some(wanted) => {
            let at = issuers.iter().position(|issuer| issuer.trim_end_matches('/') == wanted.trim_end_matches('/'));
            at.ok_or_else(|| CliError::Usage(format!("the node has no issuer {wanted}, only {}", issuers.join(", "))))?
        }
        None => choice::choose("issuer", &issuers)?,
    };
    Ok(clients.iter().filter(|client| client.issuer == issuers[at]).cloned().collect())
}

/// Gets a code with the first client that may use the device flow. Public clients come first, and the console's last.
async fn start_flow<'a>(
    clients: &'a [SignInProvider],
    http: &'a ProviderHttp<'a>,
    node: &'a Session,
) -> Result<DeviceFlow<'a>, CliError> {
    let mut refusals = Vec::new();
    for client in clients.iter().filter(|it| !it.has_secret).chain(clients.iter().rev().filter(|it| it.has_secret)) {
        match DeviceFlow::start(Provider::discover(client, http, node).await?).await {
            Ok(flow) => return Ok(flow),
            Err(error) => refusals.push(error.chain()),
        }
    }
    refusals.dedup();
    Err(CliError::Outcome(refusals.join("\n")))
}

/// Describes the settings that would keep the next command from using the login to `endpoint`.
fn overrides(endpoint: &Endpoint, environment: &Environment) -> Option<String> {
    if let Some(variable) = settings::variable_with_keys(environment) {
        return Some(format!("{variable} is set, so `flotilla` uses other keys until you unset it"));
    }
    let default = settings::find_endpoint(None, environment).ok().filter(|default| default != endpoint)?;
    Some(format!("a variable or ./flotilla-data names {default}, so give `flotilla` --endpoint {endpoint}"))
}

/// The result of a login, without its keys.
struct Summary<'a> {
    login: &'a Login,
    principal: &'a str,
    aws_profile: Option<&'a str>,
    has_docker_helper: bool,
}

impl Summary<'_> {
    fn json(&self) -> String {
        json(&json!({
            "endpoint": self.login.endpoint,
            "principal": plain(self.principal),
            "expiresAt": self.login.credentials.expiration.0.seconds(),
            "awsProfile": self.aws_profile,
            "dockerHelper": self.has_docker_helper,
        }))
    }

    fn text(&self) -> String {
        let (endpoint, host) = (&self.login.endpoint, self.login.endpoint.authority());
        let docker = match self.has_docker_helper {
            true => format!("docker pull {host}/NAME"),
            false => format!("flotilla login-password | docker login --username AWS --password-stdin {host}"),
        };
        facts([
            ("signed in to", Some(endpoint.to_string())),
            ("as", Some(self.principal.to_owned())),
            ("until", Some(self.login.credentials.expiration.0.to_rfc3339())),
            ("with aws", self.aws_profile.map(|name| format!("aws --profile {name} ecr describe-repositories"))),
            ("with docker", Some(docker)),
        ])
    }
}
