//! Renews a login with the provider's refresh token, and revokes both at the end. Each renewal asks the provider and
//! the trust policy again, so a person who leaves keeps access no longer than one session lasts.

use std::{thread, time::Duration};

use flotilla_aws::{ErrorCode, ecr::NoInput, flotilla::EndSession};

use super::{
    provider::{Answer, Provider, failure},
    provider_http::ProviderHttp,
    roles::Roles,
};
use crate::{
    client,
    error::CliError,
    options::ClientOptions,
    session::{Session, WARNING},
    settings::{Environment, login::Login},
};

/// A login is renewed this long before its end, so that a command does not start with keys that are about to expire.
const MARGIN: Duration = Duration::from_secs(5 * 60);

fn is_due(login: &Login) -> bool {
    login.refresh.is_some() && login.keys(client::now().plus(MARGIN)).is_err()
}

/// Returns the login, renewed if that is due.
///
/// # Errors
/// Fails if it has ended and cannot be renewed.
pub(crate) fn current(login: Login, options: &ClientOptions, environment: &Environment) -> Result<Login, CliError> {
    if !is_due(&login) {
        return Ok(login);
    }
    // Sessions are opened without `await`, both inside and outside of a runtime.
    let work = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(CliError::Runtime)?;
        runtime.block_on(Box::pin(renew(&login, options, environment)))
    };
    let renewed = thread::scope(|scope| scope.spawn(work).join()).unwrap_or_else(|it| std::panic::resume_unwind(it));
    renewed.or_else(|cause| match login.keys(client::now()) {
        Ok(_) => Ok(login),
        Err(expired) => Err(CliError::Outcome(format!("{}\n{expired}", cause.chain()))),
    })
}

async fn renew(known: &Login, options: &ClientOptions, environment: &Environment) -> Result<Login, CliError> {
    // A provider may revoke a refresh token that is used twice, and docker starts several helpers at once.
    // A session that is still valid need not wait for another command's attempt.
    let patience = if known.keys(client::now()).is_ok() { Duration::ZERO } else { MARGIN };
    let Ok(lock) = tokio::time::timeout(patience, Login::lock(environment)).await else { return Ok(known.clone()) };
    let _lock = lock?;
    let stored = Login::of(&known.endpoint, environment)?;
    let mut login = stored.ok_or_else(|| CliError::Outcome("you have signed out".into()))?;
    let Some(mut refresh) = login.refresh.clone().filter(|_| is_due(&login)) else { return Ok(login) };
    let node = Session::unsigned(login.endpoint.clone(), login.ca_file.as_ref(), options, environment)?;
    let http = ProviderHttp::new(environment, known.ca_file.as_ref());
    let provider = Provider::discover(&refresh.client, &http, &node).await?;
    let form = [("grant_type", "refresh_token"), ("refresh_token", &refresh.token.0), ("scope", &refresh.scope)];
    // Entra ID needs the scopes for an ID token. Other providers refuse them if they have granted fewer.
    let mut reply = provider.post("token_endpoint", &form).await?;
    if Answer::of(&reply).error.as_deref() == Some("invalid_scope") {
        reply = provider.post("token_endpoint", &form[..2]).await?;
    }
    let answer = Answer::of(&reply);
    // The next refresh token is stored first, because the used one may be void now.
    refresh.token = answer.refresh_token.clone().unwrap_or(refresh.token);
    login.refresh = (answer.error.as_deref() != Some("invalid_grant")).then_some(refresh);
    login.update(environment)?;
    if answer.id_token.is_none() {
        let why = answer.refusal().unwrap_or_else(|| format!("{} without an ID token", reply.status()));
        return Err(failure(format!("did not renew your login: {why}")));
    }
    let roles = Roles::of(&answer, &node).await?;
    login.replaced = Login { refresh: None, ..login.clone() }.with_replaced(client::now());
    login.credentials = roles.assume(roles.named(&login.role_name)?, &node).await?.credentials;
    login.update(environment).map(|()| login)
}

/// Ends the session at the cluster, and revokes the refresh token. Returns a warning for each that stays valid.
pub(super) async fn revoke(login: &Login, options: &ClientOptions, environment: &Environment) -> Vec<String> {
    let mut warnings = Vec::new();
    let end = async {
        let session = Session::of_login(Login { refresh: None, ..login.clone() }, options, environment)?;
        match session.client.call::<EndSession>(&NoInput {}).await {
            // The session has ended before, for example with its role.
            Err(error) if error.code() == Some(ErrorCode::UNRECOGNIZED_CLIENT.0) => Ok(()),
            ended => ended.map(drop).map_err(CliError::from),
        }
    };
    if login.keys(client::now()).is_ok()
        && let Err(error) = end.await
    {
        let end = login.credentials.expiration.0.to_rfc3339();
        warnings.push(format!("{WARNING}the session and its passwords may stay valid until {end}: {}", error.chain()));
    }
    if let Err(error) = revoke_refresh_token(login, options, environment).await {
        warnings.push(format!("{WARNING}the refresh token is deleted here, but not revoked: {}", error.chain()));
    }
    warnings
}

async fn revoke_refresh_token(
    login: &Login,
    options: &ClientOptions,
    environment: &Environment,
) -> Result<(), CliError> {
    let Some(refresh) = &login.refresh else { return Ok(()) };
    let node = Session::unsigned(login.endpoint.clone(), login.ca_file.as_ref(), options, environment)?;
    let http = ProviderHttp::new(environment, login.ca_file.as_ref());
    let provider = Provider::discover(&refresh.client, &http, &node).await?;
    if provider.discovery["revocation_endpoint"].is_null() {
        return Err(failure("offers no revocation".into()));
    }
    let form = [("token_type_hint", "refresh_token"), ("token", &refresh.token.0)];
    let status = provider.post("revocation_endpoint", &form).await?.status();
    if status.is_success() { Ok(()) } else { Err(failure(format!("answered {status}"))) }
}
