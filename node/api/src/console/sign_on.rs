//! Lends the console the steps of single sign-on.

use flotilla_aws::ErrorCode;
use flotilla_console::{ApiError, Callback, ConsoleSession, Departure, Offer, OfferedRole, SignOn};
use flotilla_runtime::BoxFuture;
use flotilla_service::{RoleOffer, SignOnAnswer, SignOnError};

use super::Node;
use crate::aws::AwsError;

impl Node<'_> {
    fn sign_on_error(&self, error: &SignOnError) -> ApiError {
        let code = match error {
            SignOnError::Service(error) => return self.service_error(error),
            SignOnError::NotConfigured => ErrorCode::RESOURCE_NOT_FOUND,
            SignOnError::TooManyAttempts(_) => ErrorCode::THROTTLING,
            _ if error.is_outage() => ErrorCode::IDP_COMMUNICATION,
            _ => ErrorCode::ACCESS_DENIED,
        };
        ApiError { is_temporary: error.is_outage(), ..self.error(&AwsError::new(code, error.to_string())) }
    }
}

impl SignOn for Node<'_> {
    fn issuers(&self) -> Vec<String> {
        self.app.services.sessions.providers().map(|(provider, _)| provider.issuer.clone()).collect()
    }

    fn begin<'a>(
        &'a self,
        issuer: &'a str,
        redirect_uri: &'a str,
        next: &'a str,
    ) -> BoxFuture<'a, Result<Departure, ApiError>> {
        Box::pin(async move {
            let start = self.app.services.sessions.begin_sign_on(issuer, redirect_uri, next).await;
            let start = start.map_err(|error| self.sign_on_error(&error))?;
            Ok(Departure { url: start.url, flow: start.cookie, seconds: start.lifetime.as_secs() })
        })
    }

    fn finish<'a>(&'a self, flow: &'a str, callback: Callback<'a>) -> BoxFuture<'a, Result<Offer, ApiError>> {
        Box::pin(async move {
            let Callback { state, code, issuer, error, error_description } = callback;
            let answer = SignOnAnswer { state, code, issuer, error, error_description };
            let offer = self.app.services.sessions.finish_sign_on(&self.visitor, flow, answer).await;
            let RoleOffer { identity, roles, next, hints } = offer.map_err(|error| self.sign_on_error(&error))?;
            let roles = roles.into_iter().map(|(role, ticket)| OfferedRole {
                name: role.name,
                description: role.description.unwrap_or_default(),
                ticket,
            });
            Ok(Offer {
                session_name: identity.session_name(),
                subject: identity.subject,
                claims: identity.claims,
                hints,
                roles: roles.collect(),
                next,
            })
        })
    }

    fn choose<'a>(&'a self, flow: &'a str, ticket: &'a str) -> BoxFuture<'a, Result<ConsoleSession, ApiError>> {
        Box::pin(async move {
            let services = &self.app.services;
            let person = services.sessions.accept_ticket(flow, ticket).await;
            let person = person.map_err(|error| self.sign_on_error(&error))?;
            let issued = services.console.sign_on(&self.visitor, person).map_err(|error| self.service_error(&error))?;
            Ok(ConsoleSession { token: issued.token, expires_at: issued.expires_at })
        })
    }
}
