//! The frame around every page: navigation, heading and banners, and the response's headers.

use askama::Template;
use bytes::Bytes;
use flotilla_aws::{ErrorCode, ecr, flotilla, secretsmanager::ListSecrets};
use http::{Response, StatusCode, header};

use crate::{
    ApiError, Scope, assets,
    context::Context,
    html::{Html, Tone},
    url::url,
    widgets::notice,
};

pub(crate) type Reply = Result<Outcome, ApiError>;

pub(crate) enum Outcome {
    Page(Box<Page>),
    Redirect {
        location: String,
        cookies: Vec<String>,
    },
    /// A file for the browser to save. The name must need no quoting.
    Download {
        name: String,
        content: Vec<u8>,
    },
}

#[derive(Default)]
pub(crate) struct Page {
    pub(crate) status: StatusCode,
    pub(crate) title: String,
    pub(crate) intro: String,
    /// The pages above this one, from the top.
    pub(crate) parents: Vec<Link>,
    pub(crate) tabs: Vec<Link>,
    pub(crate) actions: Vec<Html>,
    /// The parts of the content. A live update replaces only those that have changed.
    pub(crate) parts: Vec<Html>,
    /// Whether the browser fetches the page again every few seconds.
    pub(crate) is_live: bool,
    /// Whether the page has no navigation.
    pub(crate) is_bare: bool,
}

pub(crate) struct Link {
    pub(crate) text: String,
    pub(crate) href: String,
    pub(crate) is_current: bool,
}

impl Page {
    pub(crate) fn new(title: impl Into<String>) -> Self {
        Self { title: title.into(), ..Self::default() }
    }

    pub(crate) fn error(error: &ApiError) -> Self {
        let title = match error.status() {
            StatusCode::FORBIDDEN => "Not allowed",
            StatusCode::NOT_FOUND => "Not found",
            StatusCode::SERVICE_UNAVAILABLE => "Not available now",
            _ => "This page cannot be shown",
        };
        Self::new(title).failed(error)
    }

    /// Ends the page with an error.
    pub(crate) fn failed(self, error: &ApiError) -> Self {
        let text = match error.code {
            // The API's own message speaks of a change.
            ErrorCode::SERVER if error.is_temporary => "The cluster cannot answer this at the moment. Try again soon.",
            _ => &error.message,
        };
        Self { status: error.status(), ..self.add(notice(Tone::Bad, text)) }
    }

    pub(crate) fn intro(self, text: impl Into<String>) -> Self {
        Self { intro: text.into(), ..self }
    }

    pub(crate) fn live(self) -> Self {
        Self { is_live: true, ..self }
    }

    pub(crate) fn below(mut self, text: impl Into<String>, href: String) -> Self {
        self.parents.push(Link { text: text.into(), href, is_current: false });
        self
    }

    /// Adds a tab, which is the current one if `href` has the path of this request.
    pub(crate) fn tab(mut self, cx: &Context<'_>, text: &str, href: String) -> Self {
        let is_current = href.split('?').next() == Some(&url(cx.path, &[]));
        self.tabs.push(Link { text: text.to_owned(), href, is_current });
        self
    }

    pub(crate) fn action(mut self, button: impl Into<Option<Html>>) -> Self {
        self.actions.extend(button.into());
        self
    }

    pub(crate) fn add(mut self, part: impl Into<Option<Html>>) -> Self {
        self.parts.extend(part.into());
        self
    }
}

impl From<Page> for Outcome {
    fn from(page: Page) -> Self {
        Self::Page(Box::new(page))
    }
}

impl Outcome {
    pub(crate) fn redirect(location: String) -> Self {
        Self::Redirect { location, cookies: Vec::new() }
    }

    pub(crate) fn into_response(self, cx: &Context<'_>) -> Response<Bytes> {
        // `'self'` would not do for scripts and styles, because this origin also serves strangers' files below /v2.
        let nonce = format!("{:032x}", cx.request.nonce);
        let policy = format!(
            "default-src 'none'; script-src 'nonce-{nonce}'; style-src 'nonce-{nonce}'; img-src 'self'; \
             connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'"
        );
        let response = Response::builder()
            .header(header::CACHE_CONTROL, "no-store")
            .header(header::CONTENT_SECURITY_POLICY, policy)
            // With `no-referrer`, a browser would hide the origin of the console's own forms.
            .header(header::REFERRER_POLICY, "same-origin")
            .header("cross-origin-opener-policy", "same-origin");
        let response = match self {
            Self::Page(page) => response
                .status(page.status)
                .header(header::CONTENT_TYPE, "text/html; charset=utf-8")
                .body(Html::of(&Layout::new(cx, &page, nonce)).to_string().into()),
            Self::Redirect { location, cookies } => cookies
                .into_iter()
                .fold(response, |response, cookie| response.header(header::SET_COOKIE, cookie))
                .status(StatusCode::SEE_OTHER)
                .header(header::LOCATION, location)
                .body(Bytes::new()),
            Self::Download { name, content } => response
                .header(header::CONTENT_TYPE, "application/octet-stream")
                .header(header::CONTENT_DISPOSITION, format!("attachment; filename={name}"))
                .body(content.into()),
        };
        response.unwrap_or_else(|_| {
            let mut response = Response::new(Bytes::from_static(b"the console built an invalid header\n"));
            *response.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
            response
        })
    }
}

#[derive(Template)]
#[template(path = "layout.html")]
struct Layout<'a> {
    cx: &'a Context<'a>,
    page: &'a Page,
    nonce: String,
    version: &'a str,
    /// The signed-in user's name, or `None` for a page without navigation.
    user: Option<&'a str>,
    /// The name and the role of a user who came through single sign-on.
    person: Option<flotilla::PersonArn<'a>>,
    /// The groups of the navigation, each with its heading, and its links with their icons.
    menu: Vec<(&'static str, Vec<(&'static str, Link)>)>,
    confirmation: Option<Html>,
}

impl<'a> Layout<'a> {
    fn new(cx: &'a Context<'a>, page: &'a Page, nonce: String) -> Self {
        let principal = cx.request.principal.as_deref().filter(|_| !page.is_bare);
        Self {
            cx,
            page,
            nonce,
            version: &assets::VERSION,
            user: principal.map(crate::format::principal_name),
            person: principal.and_then(flotilla::PersonArn::parse),
            menu: if principal.is_some() { menu(cx) } else { Vec::new() },
            confirmation: confirmation(cx.query.get("done")).filter(|_| cx.submission.is_none()),
        }
    }
}

/// Returns the message about the change that led to this page. The URL only selects it, so that a stranger's link
/// cannot put words into the console's mouth.
fn confirmation(done: &str) -> Option<Html> {
    Some(match done {
        "saved" => notice(Tone::Good, "Your changes are saved."),
        "created" => notice(Tone::Good, "Created."),
        "deleted" => notice(Tone::Good, "Deleted."),
        "blocked" => notice(Tone::Good, "Blocked. No node serves this any more."),
        "unblocked" => notice(Tone::Good, "The block is lifted."),
        "scanning" => notice(Tone::Good, "The scan has been requested."),
        "warming" => notice(Tone::Good, "The warming job has started."),
        "backing-up" => notice(Tone::Good, "The backup has been requested."),
        "signed-out" => notice(Tone::Good, "You are signed out."),
        "cookie-deleted" => notice(
            Tone::Warning,
            "This browser is signed out, but the cluster could not record that. A copy of the session's cookie would \
             work until it expires.",
        ),
        _ => return None,
    })
}

/// Returns the links to the pages that the user may open.
fn menu(cx: &Context<'_>) -> Vec<(&'static str, Vec<(&'static str, Link)>)> {
    let section = match cx.path.split('/').nth(1) {
        Some("repository" | "image") => "/repositories",
        _ => cx.path,
    };
    let item = |icon: &'static str, text: &str, path: &str, is_allowed: bool| {
        let is_current = if path.is_empty() { section.is_empty() } else { section.starts_with(path) };
        is_allowed.then(|| (icon, Link { text: text.to_owned(), href: url(path, &[]), is_current }))
    };
    let (registry, cluster) = (Scope::Registry, Scope::Cluster);
    let sees_status = cx.allows::<flotilla::GetStatus>(cluster);
    let content = vec![
        item("overview", "Overview", "", sees_status),
        item("box", "Repositories", "/repositories", true),
        item("shield", "Findings", "/findings", true),
        item("download", "Pulls", "/pulls", cx.allows::<flotilla::ListPulls>(registry)),
    ];
    let sees_rules = cx.allows::<ecr::DescribePullThroughCacheRules>(registry);
    let sees_templates = cx.allows::<ecr::DescribeRepositoryCreationTemplates>(registry);
    let settings = vec![
        item("lock", "Permissions", "/registry/permissions", cx.allows::<ecr::GetRegistryPolicy>(registry)),
        item("download", "Pull through cache", "/registry/cache-rules", sees_rules),
        item("secret", "Secrets", "/registry/secrets", cx.allows::<ListSecrets>(registry)),
        item("template", "Repository creation templates", "/registry/templates", sees_templates),
        item("copy", "Replication", "/registry/replication", cx.allows::<ecr::DescribeRegistry>(registry)),
        item("download", "Migrations", "/registry/migrations", cx.allows::<flotilla::DescribeMigrations>(registry)),
        item("scan", "Scanning", "/registry/scanning", cx.allows::<ecr::GetRegistryScanningConfiguration>(registry)),
        item("seal", "Managed signing", "/registry/signing", crate::pages::signing::is_visible(cx)),
        item("gate", "Gates", "/registry/gates", cx.allows::<flotilla::ListScanGates>(registry)),
    ];
    let access = vec![
        item("team", "Teams", "/teams", cx.allows::<flotilla::ListTeams>(registry)),
        item("key", "Identities", "/identities", !crate::pages::identities::tabs(cx).is_empty()),
    ];
    let operations = vec![
        item("nodes", "Cluster", "/cluster", sees_status),
        item("spread", "Rollouts", "/rollouts", cx.allows::<flotilla::ListRollouts>(cluster)),
        item("pulse", "Events", "/events", cx.allows::<flotilla::ListEvents>(cluster)),
        item("list", "Audit log", "/audit", cx.allows::<flotilla::ListAuditRecords>(cluster)),
        item("route", "Explain a pull", "/explain", cx.allows::<flotilla::ExplainImage>(cluster)),
    ];
    let groups = [("", content), ("Access", access), ("Private registry", settings), ("Operations", operations)];
    let groups = groups.into_iter().map(|(heading, items)| (heading, items.into_iter().flatten().collect::<Vec<_>>()));
    groups.filter(|(_, items)| !items.is_empty()).collect()
}
