//! Signing in and out, the session cookie, and the protection against requests that other sites forge (CSRF).

use askama::Template;
use http::{HeaderMap, StatusCode, header};
use subtle::ConstantTimeEq;

use crate::{
    ConsoleSession, Credential, PageRequest, ROOT,
    context::Context,
    html::Html,
    page::{Outcome, Page, Reply},
    sign_on,
    url::url,
};

const COOKIE: &str = "flotilla_session";

/// Returns the value of the session cookie.
pub fn session_token(headers: &HeaderMap) -> Option<&str> {
    read_cookie(headers, COOKIE)
}

pub(crate) fn read_cookie<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    // Cookies are split as bytes, because another program on this host may have set one that is not ASCII.
    let cookies = headers.get_all(header::COOKIE).iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
    cookies
        .filter_map(|cookie| str::from_utf8(cookie).ok())
        .find_map(|it| it.trim().strip_prefix(name)?.strip_prefix('='))
}

/// Derives the token that the forms of a session carry. Another site cannot read the cookie, and so cannot know it.
pub(crate) fn csrf_token(session_token: &str) -> String {
    blake3::Hash::from(blake3::derive_key("flotilla console csrf token", session_token.as_bytes())).to_string()
}

pub(crate) fn is_same(given: &str, expected: &str) -> bool {
    given.as_bytes().ct_eq(expected.as_bytes()).into()
}

/// Returns whether the browser says that a page of another origin caused the request. That includes other ports of the
/// same host, to which `SameSite` does not apply.
pub(crate) fn is_cross_origin(headers: &HeaderMap, request: &PageRequest) -> bool {
    if let Some(site) = headers.get("sec-fetch-site") {
        return site != "same-origin" && site != "none";
    }
    let Some(origin) = headers.get(header::ORIGIN) else { return false };
    let host = origin.to_str().ok().and_then(|origin| origin.split_once("://")).map(|(_, host)| host);
    !host.is_some_and(|host| host == request.host || headers.get(header::HOST).is_some_and(|own| own == host))
}

#[derive(Template)]
#[template(path = "sign_in.html")]
struct SignIn<'a> {
    action: String,
    is_private: bool,
    /// The token of a one-time link. Opening the link does not use it up, because chat programs open links to preview
    /// them. The page's script submits it.
    link_token: &'a str,
    /// A stranger must not sign the user in to an account of their choice. So a link needs a click if it comes from
    /// another site, or would replace a session.
    submits_itself: bool,
    key_id: &'a str,
    error: String,
    /// The text and the address of each link to an identity provider.
    providers: Vec<(String, String)>,
}

impl<'a> SignIn<'a> {
    fn new(cx: &Context<'_>, error: String) -> Self {
        Self {
            action: url("/sign-in", &[("next", cx.query.get("next"))]),
            is_private: cx.request.is_private,
            link_token: "",
            submits_itself: !cx.is_cross_origin && cx.request.principal.is_none(),
            key_id: "",
            error,
            providers: sign_on::links(cx),
        }
    }

    fn with_status(&self, status: StatusCode) -> Outcome {
        Page { status, is_bare: true, ..Page::new("Sign in").add(Html::of(self)) }.into()
    }
}

pub(crate) async fn sign_in(cx: &Context<'_>) -> Reply {
    let mut page = SignIn::new(cx, String::new());
    page.link_token = if cx.submission.is_none() { cx.query.get("token") } else { "" };
    let mut status = if cx.request.is_private { StatusCode::OK } else { StatusCode::FORBIDDEN };
    if let Some(form) = cx.submission.as_ref().filter(|_| cx.request.is_private) {
        page.key_id = form.get("accessKeyId");
        let credential = match form.get("token") {
            "" => Credential::Key { id: page.key_id, secret: form.get("secretAccessKey") },
            token => Credential::Link { token },
        };
        match cx.backend.sign_in(credential).await {
            Ok(session) => return Ok(enter(cx, &session, cx.query.get("next"), None)),
            Err(error) => (status, page.error) = (error.status(), error.message),
        }
    }
    Ok(page.with_status(status))
}

/// Returns the sign-in page with the reason why a sign-in has failed.
pub(crate) fn refusal(cx: &Context<'_>, status: StatusCode, reason: String) -> Outcome {
    SignIn::new(cx, reason).with_status(status)
}

/// Hands the browser its new session, and sends it to the page `next`.
pub(crate) fn enter(cx: &Context<'_>, session: &ConsoleSession, next: &str, other_cookie: Option<String>) -> Outcome {
    let location = if is_console_url(next) { next } else { ROOT };
    let cookie = cookie(cx.request, COOKIE, &session.token, session.expires_at.since(cx.request.now).as_secs());
    Outcome::Redirect { location: location.to_owned(), cookies: [cookie].into_iter().chain(other_cookie).collect() }
}

pub(crate) async fn sign_out(cx: &Context<'_>, token: &str) -> Reply {
    if cx.submission.is_none() {
        return Ok(Outcome::redirect(ROOT.to_owned()));
    }
    // The browser forgets the session in any case, so that a shared computer is safe during an outage too.
    let is_revoked = !cx.request.is_isolated && cx.backend.sign_out(token).await.unwrap_or(false);
    let location = url("/sign-in", &[("done", if is_revoked { "signed-out" } else { "cookie-deleted" })]);
    Ok(Outcome::Redirect { location, cookies: vec![cookie(cx.request, COOKIE, "", 0)] })
}

/// `SameSite=Lax` lets a link from a chat or an alert open the page that it names, and lets an identity provider
/// send the browser back. No GET request changes the registry.
pub(crate) fn cookie(request: &PageRequest, name: &str, value: &str, seconds: u64) -> String {
    let secure = if request.scheme == "https" { "; Secure" } else { "" };
    format!("{name}={value}; Path={ROOT}; Max-Age={seconds}; HttpOnly; SameSite=Lax{secure}")
}

pub(crate) fn is_console_url(text: &str) -> bool {
    let Some(rest) = text.strip_prefix(ROOT) else { return false };
    let path = rest.split('?').next().unwrap_or_default();
    let is_plain = path.bytes().all(|byte| byte.is_ascii_lowercase() || b"/-".contains(&byte));
    (path.is_empty() || path.starts_with('/')) && is_plain && rest.bytes().all(|byte| byte.is_ascii_graphic())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sign_in_leads_only_to_pages_of_the_console() {
        for good in ["/console", "/console?range=7d", "/console/repository?name=team/app.v2"] {
            assert!(is_console_url(good), "{good}");
        }
        for bad in ["", "//example.com", "https://example.com/console", "/console.example.com", "/console/../v2/"] {
            assert!(!is_console_url(bad), "{bad}");
        }
        for bad in ["/console/%2e%2e/v2", "/console/\\example.com", "/consoles", "/console?a\r\nSet-Cookie: a=b"] {
            assert!(!is_console_url(bad), "{bad}");
        }
    }

    #[test]
    fn the_session_cookie_is_found_among_others() {
        let line = http::HeaderValue::from_bytes(b"a=\xff; flotilla_session_2=no; flotilla_session=yes; b=c").unwrap();
        assert_eq!(session_token(&HeaderMap::from_iter([(header::COOKIE, line)])), Some("yes"));
    }
}
