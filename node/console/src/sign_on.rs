//! Single sign-on: the way to the identity provider, the return from it, and the choice of a role.
//!
//! A person switches roles by going the same way again. The provider usually remembers them and asks nothing, and the
//! offer then reflects their current groups.

use askama::Template;
use flotilla_aws::{ErrorCode, flotilla::PERSON_MARK};
use futures_util::future::BoxFuture;
use http::{HeaderMap, StatusCode};

use crate::{
    ApiError, ConsoleSession,
    context::Context,
    format::sentence,
    html::Html,
    page::{Outcome, Page, Reply},
    session,
    url::url,
};

/// The cookie that ties the provider's answer, and then the choice of a role, to the browser that began the sign-in.
const FLOW_COOKIE: &str = "flotilla_sign_on";

/// The node's side of single sign-on. `flow` is the value of the cookie that [`SignOn::begin`] returned.
pub trait SignOn: Sync {
    /// Returns the issuers at which people sign in. One may be listed several times.
    fn issuers(&self) -> Vec<String>;

    fn begin<'a>(
        &'a self,
        issuer: &'a str,
        redirect_uri: &'a str,
        next: &'a str,
    ) -> BoxFuture<'a, Result<Departure, ApiError>>;

    fn finish<'a>(&'a self, flow: &'a str, callback: Callback<'a>) -> BoxFuture<'a, Result<Offer, ApiError>>;

    fn choose<'a>(&'a self, flow: &'a str, ticket: &'a str) -> BoxFuture<'a, Result<ConsoleSession, ApiError>>;
}

/// The provider's page, and the cookie that the browser keeps for `seconds`.
pub struct Departure {
    pub url: String,
    pub flow: String,
    pub seconds: u64,
}

/// The parameters with which the provider sends the browser back.
#[derive(Clone, Copy)]
pub struct Callback<'a> {
    pub state: &'a str,
    pub code: &'a str,
    pub issuer: &'a str,
    pub error: &'a str,
    pub error_description: &'a str,
}

/// A person whom the provider has identified, and the roles that trust them.
pub struct Offer {
    pub session_name: String,
    pub subject: String,
    pub claims: Vec<(String, Vec<String>)>,
    /// The likely reasons why further roles do not trust the person.
    pub hints: Vec<String>,
    pub roles: Vec<OfferedRole>,
    /// The page that the person wanted to open.
    pub next: String,
}

pub struct OfferedRole {
    pub name: String,
    pub description: String,
    pub ticket: String,
}

#[derive(Template)]
#[template(path = "roles.html")]
struct Roles<'a> {
    offer: &'a Offer,
    person: &'a str,
    action: String,
    is_signed_in: bool,
}

/// Returns the text and the address of a link for each provider.
pub(crate) fn links(cx: &Context<'_>) -> Vec<(String, String)> {
    let issuers = issuers(cx);
    let link = |issuer: &String| {
        let name = issuer.split_once("://").map_or(issuer.as_str(), |(_, name)| name);
        let at = if issuers.len() > 1 { format!(" at {name}") } else { String::new() };
        (format!("Sign in with single sign-on{at}"), url("/sso", &[("issuer", issuer), ("next", cx.query.get("next"))]))
    };
    issuers.iter().map(link).collect()
}

fn issuers(cx: &Context<'_>) -> Vec<String> {
    let mut issuers = cx.backend.sign_on().issuers();
    issuers.sort_unstable();
    issuers.dedup();
    issuers
}

/// Serves `/sso` and `/callback`. A failure is shown on the sign-in page, where the person can try again or use a key.
pub(crate) async fn serve(cx: &Context<'_>, headers: &HeaderMap) -> Reply {
    let flow = session::read_cookie(headers, FLOW_COOKIE).unwrap_or_default();
    let reply = match (cx.path, &cx.submission) {
        _ if !cx.request.is_private => Err(ApiError::new(ErrorCode::ACCESS_DENIED, "")),
        ("/callback", _) => finish(cx, flow).await,
        (_, Some(form)) => choose(cx, flow, form.get("ticket"), cx.query.get("next")).await,
        (_, None) => begin(cx).await,
    };
    Ok(reply.unwrap_or_else(|error| session::refusal(cx, error.status(), sentence(&error.message))))
}

async fn begin(cx: &Context<'_>) -> Reply {
    let next = Some(cx.query.get("next")).filter(|next| session::is_console_url(next)).unwrap_or_default();
    let issuers = issuers(cx);
    let issuer = match (cx.query.get("issuer"), issuers.as_slice()) {
        ("", [only]) => only.as_str(),
        ("", [_, ..]) => return Ok(Outcome::redirect(url("/sign-in", &[("next", next)]))),
        (issuer, _) => issuer,
    };
    let redirect_uri = cx.endpoint() + &url("/callback", &[]);
    let departure = cx.backend.sign_on().begin(issuer, &redirect_uri, next).await?;
    let cookie = session::cookie(cx.request, FLOW_COOKIE, &departure.flow, departure.seconds);
    Ok(Outcome::Redirect { location: departure.url, cookies: vec![cookie] })
}

async fn finish(cx: &Context<'_>, flow: &str) -> Reply {
    let callback = Callback {
        state: cx.query.get("state"),
        code: cx.query.get("code"),
        issuer: cx.query.get("iss"),
        error: cx.query.get("error"),
        error_description: cx.query.get("error_description"),
    };
    let offer = cx.backend.sign_on().finish(flow, callback).await?;
    // Any site can link to the start of a sign-in, so a running session is replaced only after a click.
    let is_signed_in = cx.request.principal.is_some();
    let (status, title) = match offer.roles.as_slice() {
        [only] if !is_signed_in => return choose(cx, flow, &only.ticket, &offer.next).await,
        [] => (StatusCode::FORBIDDEN, "You have no role here"),
        _ => (StatusCode::OK, "Choose a role"),
    };
    let person = offer.session_name.split(PERSON_MARK).next().unwrap_or_default();
    let roles = Roles { offer: &offer, person, action: url("/sso", &[("next", &offer.next)]), is_signed_in };
    Ok(Page { status, is_bare: true, ..Page::new(title).add(Html::of(&roles)) }.into())
}

async fn choose(cx: &Context<'_>, flow: &str, ticket: &str, next: &str) -> Reply {
    let session = cx.backend.sign_on().choose(flow, ticket).await?;
    Ok(session::enter(cx, &session, next, Some(session::cookie(cx.request, FLOW_COOKIE, "", 0))))
}
