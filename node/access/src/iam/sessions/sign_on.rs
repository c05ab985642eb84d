//! Signs a person in to the console through OpenID Connect's code flow, with PKCE.
//!
//! 1. [`Sessions::begin_sign_on`] sends the browser to the issuer, and gives it an encrypted cookie.
//! 2. [`Sessions::finish_sign_on`] verifies the issuer's answer, and offers an encrypted ticket for each role that
//!    trusts the person. The groups stay out of all cookies and tickets, so their number does not matter.
//! 3. [`Sessions::accept_ticket`] turns the chosen ticket into the identity of a role session.
//!
//! No node stores anything, so each step can run on another node, and none needs a majority.

use std::{sync::Arc, time::Duration};

use aws_lc_rs::digest::{SHA256, digest};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use flotilla_base::{ClusterId, Timestamp};
use flotilla_registry::{Encrypted, document::Role};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use subtle::ConstantTimeEq;

use super::{Sessions, WebIdentity, WebIdentityError, identity::printable, issuers::Issuer};
use crate::{Caller, ServiceError, SignedIn, access::CONSOLE_SIGN_IN};

/// The time that a person has to sign in at the issuer and to choose a role.
const FLOW_TTL: Duration = Duration::from_secs(15 * 60);
/// Maximum length of the page to return to. The cookie must stay below 4,096 bytes.
const MAX_NEXT_BYTES: usize = 1_000;

const FLOW_PURPOSE: &str = "sign-on-flow";
const TICKET_PURPOSE: &str = "sign-on-ticket";

#[derive(Debug, thiserror::Error)]
pub enum SignOnError {
    #[error("single sign-on with this identity provider is not configured on this node")]
    NotConfigured,
    #[error("the identity provider cannot be used: {0}")]
    Provider(String),
    #[error("the identity provider refused the sign-in: {0}")]
    Refused(String),
    #[error("this sign-in has expired, or was started in another tab, in another browser or at another address")]
    Stale,
    #[error("the identity provider's answer belongs to another sign-in")]
    Mismatch,
    #[error("the identity provider's token was refused: {0}")]
    Token(#[from] WebIdentityError),
    #[error("the role was changed or deleted a moment ago")]
    RoleChanged,
    #[error("too many attempts have failed; try again in {}", flotilla_base::count(.0.as_secs() + 1, "second"))]
    TooManyAttempts(Duration),
    #[error(transparent)]
    Service(#[from] ServiceError),
}

pub struct SignOnStart {
    /// The issuer's page to which the browser must go.
    pub url: String,
    pub cookie: String,
    pub lifetime: Duration,
}

/// The parameters with which the issuer sends the browser back. Missing ones are empty.
#[derive(Clone, Copy)]
pub struct SignOnAnswer<'a> {
    pub state: &'a str,
    pub code: &'a str,
    pub issuer: &'a str,
    pub error: &'a str,
    pub error_description: &'a str,
}

pub struct RoleOffer {
    pub identity: WebIdentity,
    /// The roles that trust the person, each with its ticket.
    pub roles: Vec<(Role, String)>,
    pub next: String,
    /// The likely reasons why further roles do not trust the person.
    pub hints: Vec<String>,
}

/// A person in the role of their choice, for whom a console session can be started.
pub struct SignedOn {
    pub(crate) signed_in: SignedIn,
    pub(crate) lifetime: Duration,
    /// The issuer and the subject, for the audit log.
    pub(crate) resource: String,
}

/// The content of the cookie.
#[derive(Serialize, Deserialize)]
struct Flow {
    cluster: Option<ClusterId>,
    expires_at: Timestamp,
    issuer: String,
    state: String,
    nonce: String,
    verifier: String,
    redirect_uri: String,
    next: String,
}

#[derive(Serialize, Deserialize)]
struct Ticket {
    /// The ticket works only together with the cookie of this flow, which the browser deletes after the choice.
    state: String,
    role: String,
    /// A hash of the role's id and trust policy. The groups are gone, so a changed policy cannot be evaluated again.
    trust: String,
    session_name: String,
    resource: String,
}

impl SignOnError {
    pub(super) fn refused(code: &str, description: &str) -> Self {
        let (code, description) = (printable(code), printable(description));
        Self::Refused(if description.is_empty() { code } else { format!("{description} ({code})") })
    }

    /// Returns whether the fault lies with the cluster or its connection to the issuer, and may pass.
    pub fn is_outage(&self) -> bool {
        matches!(self, Self::Provider(_) | Self::Service(_) | Self::Token(WebIdentityError::Keys))
    }
}

impl Sessions {
    /// Starts a sign-in at `issuer`, which is to send the browser back to `redirect_uri`.
    ///
    /// # Errors
    /// Fails if the issuer is not configured for people, or its endpoints cannot be discovered.
    pub async fn begin_sign_on(
        &self,
        issuer: &str,
        redirect_uri: &str,
        next: &str,
    ) -> Result<SignOnStart, SignOnError> {
        let (provider, client_id) = self.provider(issuer)?;
        let url = provider.endpoints().await.map_err(SignOnError::Provider)?.url("authorization_endpoint");
        let mut url = url.map_err(SignOnError::Provider)?;
        let random = || URL_SAFE_NO_PAD.encode(self.entropy.bytes::<32>());
        let flow = Flow {
            cluster: self.view.load().meta.cluster,
            expires_at: self.clock.now().plus(FLOW_TTL),
            issuer: issuer.to_owned(),
            state: random(),
            nonce: random(),
            verifier: random(),
            redirect_uri: redirect_uri.to_owned(),
            next: if next.len() <= MAX_NEXT_BYTES { next.to_owned() } else { String::new() },
        };
        url.query_pairs_mut().extend_pairs([
            ("response_type", "code"),
            ("client_id", &client_id),
            ("redirect_uri", redirect_uri),
            ("scope", &provider.config.scopes().join(" ")),
            ("state", &flow.state),
            ("nonce", &flow.nonce),
            ("code_challenge", &URL_SAFE_NO_PAD.encode(digest(&SHA256, flow.verifier.as_bytes()))),
            ("code_challenge_method", "S256"),
        ]);
        Ok(SignOnStart { url: url.into(), cookie: self.seal(FLOW_PURPOSE, &flow)?, lifetime: FLOW_TTL })
    }

    /// Verifies the issuer's answer, and offers the roles that trust the person. Audits a refusal.
    ///
    /// # Errors
    /// Fails if the answer does not belong to the cookie, reports an error, or does not lead to a valid ID token.
    pub async fn finish_sign_on(
        &self,
        visitor: &Caller,
        cookie: &str,
        answer: SignOnAnswer<'_>,
    ) -> Result<RoleOffer, SignOnError> {
        let identified = self.identify(visitor, cookie, answer).await;
        if identified.as_ref().is_err_and(|error| !error.is_outage()) {
            self.audit_refusal(visitor, CONSOLE_SIGN_IN, None);
        }
        let (flow, identity) = identified?;
        let session_name = identity.session_name();
        let offer = |role: Role| {
            let ticket = Ticket {
                state: flow.state.clone(),
                role: role.name.clone(),
                trust: trust_hash(&role),
                session_name: session_name.clone(),
                resource: identity.resource(),
            };
            self.seal(TICKET_PURPOSE, &ticket).map(|ticket| (role, ticket))
        };
        let roles = self.trusting_roles(visitor, CONSOLE_SIGN_IN, &identity).await;
        let roles = roles.into_iter().map(offer).collect::<Result<_, _>>()?;
        Ok(RoleOffer { hints: self.hints(visitor, &identity), identity, roles, next: flow.next })
    }

    /// Assumes the role of a ticket.
    ///
    /// # Errors
    /// Fails if the ticket does not belong to the cookie, the cookie has expired, or the role has changed.
    pub async fn accept_ticket(&self, cookie: &str, ticket: &str) -> Result<SignedOn, SignOnError> {
        let ticket: Ticket = self.unseal(TICKET_PURPOSE, ticket).ok_or(SignOnError::Stale)?;
        self.flow(cookie, &ticket.state)?;
        self.access.catch_up().await;
        let role = self.view.load().documents.get::<Role>(&ticket.role).cloned();
        let role = role.filter(|role| trust_hash(role) == ticket.trust).ok_or(SignOnError::RoleChanged)?;
        let signed_in = self.enter_role(&role, &ticket.session_name, None, None);
        Ok(SignedOn { signed_in, lifetime: role.max_session, resource: ticket.resource })
    }

    async fn identify(
        &self,
        visitor: &Caller,
        cookie: &str,
        answer: SignOnAnswer<'_>,
    ) -> Result<(Flow, WebIdentity), SignOnError> {
        // The state is checked before the error, so that a stranger's link cannot put words on the page.
        let flow = self.flow(cookie, answer.state)?;
        // One issuer's code must not be sent to another (RFC 9207).
        if !answer.issuer.is_empty() && answer.issuer != flow.issuer {
            return Err(SignOnError::Mismatch);
        }
        if !answer.error.is_empty() {
            return Err(SignOnError::refused(answer.error, answer.error_description));
        }
        let attempt = self.attempts.begin(visitor.source_ip).map_err(SignOnError::TooManyAttempts)?;
        let identity = self.redeem(&flow, answer.code).await;
        if identity.as_ref().err().is_none_or(SignOnError::is_outage) {
            self.attempts.give_back(attempt);
        }
        Ok((flow, identity?))
    }

    async fn redeem(&self, flow: &Flow, code: &str) -> Result<WebIdentity, SignOnError> {
        let (provider, client_id) = self.provider(&flow.issuer)?;
        let grant = [
            ("grant_type", "authorization_code"),
            ("code", code),
            ("redirect_uri", &flow.redirect_uri),
            ("code_verifier", &flow.verifier),
        ];
        let (token, access_token) = provider.exchange(&client_id, &grant).await?;
        let identity = self.identity_of(&token, access_token.as_deref()).await?;
        let is_expected = identity.provider.issuer == flow.issuer
            && identity.audience == client_id
            && identity.nonce.as_ref() == Some(&flow.nonce);
        if is_expected { Ok(identity) } else { Err(SignOnError::Mismatch) }
    }

    /// Returns the first entry of `issuer` that has a client id. Further ones serve the command line.
    fn provider(&self, issuer: &str) -> Result<(Arc<Issuer>, String), SignOnError> {
        self.issuers.for_people().find(|(known, _)| known.config.issuer == issuer).ok_or(SignOnError::NotConfigured)
    }

    fn flow(&self, cookie: &str, state: &str) -> Result<Flow, SignOnError> {
        let is_current = |flow: &Flow| {
            flow.cluster == self.view.load().meta.cluster
                && self.clock.now() < flow.expires_at
                && bool::from(flow.state.as_bytes().ct_eq(state.as_bytes()))
        };
        self.unseal(FLOW_PURPOSE, cookie).filter(is_current).ok_or(SignOnError::Stale)
    }

    fn seal(&self, purpose: &str, value: &impl Serialize) -> Result<String, ServiceError> {
        let plain = serde_json::to_vec(value).map_err(|_| ServiceError::Unexpected("encoding a sign-in"))?;
        let Encrypted { key_id, bytes } = self.keyring.encrypt(purpose, &plain);
        Ok(URL_SAFE_NO_PAD.encode([&key_id.to_be_bytes()[..], &bytes].concat()))
    }

    fn unseal<T: DeserializeOwned>(&self, purpose: &str, text: &str) -> Option<T> {
        let oldest_key = crate::iam::token::oldest_key(&self.view.load(), &self.keyring);
        serde_json::from_slice(crate::iam::token::decrypt(&self.keyring, oldest_key, purpose, text)?.expose()).ok()
    }
}

fn trust_hash(role: &Role) -> String {
    blake3::hash(format!("{} {}", role.id, role.trust).as_bytes()).to_string()
}
