//! A real OpenID Connect provider: npm's `oidc-provider`, as `cluster-tests/browser/identity_provider.js` sets it up.

use std::{collections::BTreeMap, fs, path::Path, process::Command};

use serde_json::json;
use tempfile::TempDir;

use super::{Daemon, find};
use crate::{Client, http::Response};

/// The id of the provider's public client.
pub const CLIENT_ID: &str = "flotilla";
/// The id and the secret of its other client.
pub const CONFIDENTIAL_CLIENT: (&str, &str) = ("confidential", "a secret: 100% +");

/// The provider's process. An account's `sub` is its name, and its `email` is `NAME@example.com`.
pub struct IdentityProvider {
    _daemon: Daemon,
    issuer: String,
    _folder: TempDir,
}

impl IdentityProvider {
    /// Starts the provider on loopback, with these accounts and their groups. Returns `None` if Node.js or the package
    /// is not installed.
    pub fn start(accounts: &[(&str, &[&str])]) -> Option<Self> {
        let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join("browser");
        let node = find("node").filter(|_| scripts.join("node_modules/oidc-provider").is_dir())?;
        let folder = TempDir::new().expect("a temporary folder");
        let mut command = Command::new(node.0);
        command.arg(scripts.join("identity_provider.js")).env("ACCOUNTS", json!(accounts).to_string());
        let issuer = || {
            let log = fs::read_to_string(folder.path().join("node.log")).ok()?;
            Some(log.split_once("listening at ")?.1.split_once(" now")?.0.to_owned())
        };
        let daemon = Daemon::start(&mut command, folder.path(), || issuer().is_some());
        Some(Self { _daemon: daemon, issuer: issuer()?, _folder: folder })
    }

    pub fn issuer(&self) -> &str {
        &self.issuer
    }

    /// Returns the part of a node's configuration that lets people sign in here.
    pub fn config(&self) -> String {
        format!("[[access.oidc]]\nissuer = \"{}\"\nclient_id = \"{CLIENT_ID}\"\n", self.issuer)
    }

    /// Opens the URL of an authorization request like a new browser, and signs in, or cancels if `account` is `None`.
    /// Returns the URL to which the provider sends the browser back.
    #[track_caller]
    pub fn authorize(&self, url: &str, account: Option<&str>) -> String {
        let mut visit = Visit::new(&self.issuer);
        visit.open(url, &[]);
        let answer = visit.sign_in(account);
        answer.header("location").unwrap_or_else(|| panic!("the provider answered {}", answer.text())).to_owned()
    }

    /// Enters the code of a device flow, and signs in.
    #[track_caller]
    pub fn approve_device(&self, user_code: &str, account: &str) {
        let page = self.enter_code(user_code).sign_in(Some(account)).text();
        assert!(page.contains("The device is signed in"), "{page}");
    }

    /// Enters the code of a device flow, and cancels.
    #[track_caller]
    pub fn deny_device(&self, user_code: &str) {
        self.enter_code(user_code).sign_in(None);
    }

    #[track_caller]
    fn enter_code(&self, user_code: &str) -> Visit<'_> {
        let mut visit = Visit::new(&self.issuer);
        let page = visit.open("/device", &[]).text();
        let token = page.split("name=\"xsrf\" value=\"").nth(1).and_then(|rest| rest.split('"').next());
        visit.open("/device", &[("xsrf", token.expect("a form")), ("user_code", user_code), ("confirm", "yes")]);
        visit
    }
}

/// One browser's cookies and current page at the provider.
struct Visit<'a> {
    issuer: &'a str,
    cookies: BTreeMap<String, String>,
    path: String,
}

impl<'a> Visit<'a> {
    fn new(issuer: &'a str) -> Self {
        Self { issuer, cookies: BTreeMap::new(), path: String::new() }
    }

    #[track_caller]
    fn sign_in(&mut self, account: Option<&str>) -> Response {
        let path = self.path.clone();
        assert!(path.starts_with("/interaction/"), "the provider did not ask for an account at {path}");
        self.open(&path, &[account.map_or(("cancel", "yes"), |account| ("account", account))])
    }

    /// Gets `url`, or posts `form` to it, and follows the redirects within the provider.
    fn open(&mut self, url: &str, form: &[(&str, &str)]) -> Response {
        self.path = url.strip_prefix(self.issuer).unwrap_or(url).to_owned();
        let cookies: Vec<_> = self.cookies.iter().map(|(name, value)| format!("{name}={value}")).collect();
        let headers = [("Content-Type", "application/x-www-form-urlencoded"), ("Cookie", &cookies.join("; "))];
        let body = url::form_urlencoded::Serializer::new(String::new()).extend_pairs(form).finish();
        let method = if form.is_empty() { "GET" } else { "POST" };
        let answer = Client::new(self.issuer).request(method, &self.path, &headers, body.as_bytes());
        let set = answer.headers.iter().filter(|(name, _)| name.eq_ignore_ascii_case("set-cookie"));
        let set = set.filter_map(|(_, line)| line.split(';').next()?.split_once('='));
        self.cookies.extend(set.map(|(name, value)| (name.to_owned(), value.to_owned())));
        match answer.header("location") {
            Some(next) if next.starts_with('/') || next.starts_with(&format!("{}/", self.issuer)) => {
                self.open(next, &[])
            }
            _ => answer,
        }
    }
}
