//! Escaped HTML, and the small elements that fit into a sentence or a table cell.

#![allow(unused_qualifications, reason = "askama generates them for enums")]

use std::{fmt, ops::Add};

use askama::Template;
use flotilla_base::{Timestamp, terminal};

use crate::{context::Context, format};

/// The output of a template. Other templates include it without escaping it again.
#[derive(Clone, Default)]
pub(crate) struct Html(String);

impl Html {
    pub(crate) fn of(template: &impl Template) -> Self {
        Self(template.to_string())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns `fallback` in a muted style if there is no content.
    pub(crate) fn or(self, fallback: &str) -> Self {
        if self.is_empty() { muted(fallback) } else { self }
    }
}

impl askama::filters::HtmlSafe for Html {}

impl fmt::Display for Html {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Joins two pieces with a space.
impl<T: Into<Option<Html>>> Add<T> for Html {
    type Output = Self;

    fn add(self, other: T) -> Self {
        match other.into() {
            Some(other) if self.is_empty() => other,
            Some(other) if !other.is_empty() => Self(self.0 + " " + &other.0),
            _ => self,
        }
    }
}

impl FromIterator<Html> for Html {
    fn from_iter<I: IntoIterator<Item = Self>>(pieces: I) -> Self {
        pieces.into_iter().fold(Self::default(), Add::add)
    }
}

/// The colour of a badge, notice or button. The text always says the same as the colour.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tone {
    Plain,
    Accent,
    Good,
    Warning,
    Serious,
    Bad,
}

impl Tone {
    pub(crate) fn class(&self) -> &'static str {
        match self {
            Self::Plain => "plain",
            Self::Accent => "accent",
            Self::Good => "good",
            Self::Warning => "warning",
            Self::Serious => "serious",
            Self::Bad => "bad",
        }
    }
}

#[derive(Template)]
#[template(path = "inline.html")]
enum Inline<'a> {
    Text(&'a str),
    Muted(&'a str),
    /// A second, smaller line.
    Detail(&'a str),
    Code(&'a str),
    /// A sentence in which backticks enclose commands.
    Prose(&'a str),
    Link {
        text: &'a str,
        href: &'a str,
        class: &'a str,
    },
    Badge(Tone, &'a str),
    Time {
        exact: String,
        text: String,
    },
    Meter {
        percent: f64,
        tone: Tone,
    },
    Post {
        text: &'a str,
        action: &'a str,
        csrf_token: &'a str,
    },
}

pub(crate) fn text(text: impl AsRef<str>) -> Html {
    Html::of(&Inline::Text(text.as_ref()))
}

pub(crate) fn muted(text: impl AsRef<str>) -> Html {
    Html::of(&Inline::Muted(text.as_ref()))
}

pub(crate) fn detail(text: impl AsRef<str>) -> Html {
    if text.as_ref().is_empty() { Html::default() } else { Html::of(&Inline::Detail(text.as_ref())) }
}

pub(crate) fn code(text: impl AsRef<str>) -> Html {
    Html::of(&Inline::Code(&terminal::escape(text.as_ref())))
}

pub(crate) fn prose(text: impl AsRef<str>) -> Html {
    Html::of(&Inline::Prose(&terminal::escape(text.as_ref())))
}

pub(crate) fn link(text: impl AsRef<str>, href: &str) -> Html {
    Html::of(&Inline::Link { text: text.as_ref(), href, class: "" })
}

pub(crate) fn digest_link(digest: &str, href: &str) -> Html {
    Html::of(&Inline::Link { text: format::short_digest(digest), href, class: "digest" })
}

/// Links to a stranger's URL, unless its scheme could run a script.
pub(crate) fn external_link(text: &str, href: &str) -> Option<Html> {
    let is_web = href.starts_with("https://") || href.starts_with("http://");
    is_web.then(|| Html::of(&Inline::Link { text, href, class: "external" }))
}

pub(crate) fn button(tone: Tone, text: &str, href: &str) -> Html {
    Html::of(&Inline::Link { text, href, class: &format!("button {}", tone.class()) })
}

/// Returns a button that sends a POST request without further input.
pub(crate) fn post_button(cx: &Context<'_>, text: &str, action: &str) -> Html {
    Html::of(&Inline::Post { text, action, csrf_token: &cx.csrf_token })
}

pub(crate) fn badge(tone: Tone, text: impl AsRef<str>) -> Html {
    Html::of(&Inline::Badge(tone, text.as_ref()))
}

/// Shows how long ago a time was. `seconds` counts from the Unix epoch.
pub(crate) fn ago(cx: &Context<'_>, seconds: f64) -> Html {
    let then = Timestamp((seconds * 1000.0) as u64);
    let text = match cx.request.now.since(then).as_secs() {
        0..60 => "just now".to_owned(),
        age => format!("{} ago", format::duration(age)),
    };
    Html::of(&Inline::Time { exact: then.to_rfc3339(), text })
}

/// Shows a time to the second, in UTC.
pub(crate) fn exact_time(time: Timestamp) -> Html {
    let exact = time.to_rfc3339();
    Html::of(&Inline::Time { text: exact.replace('T', " ").replace('Z', ""), exact })
}

/// Draws a bar that is filled to `fraction`. It is decoration, so the number must stand beside it.
pub(crate) fn meter(fraction: f64, tone: Tone) -> Html {
    Html::of(&Inline::Meter { percent: (fraction.clamp(0.0, 1.0) * 100.0).ceil(), tone })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_element_escapes_its_text() {
        let hostile = "\"'><img src=x>`<b>`";
        let elements = [text, muted, detail, code, prose].map(|element| element(hostile));
        for html in elements.into_iter().chain([link(hostile, hostile), badge(Tone::Bad, hostile)]) {
            assert!(html.0.contains("img src=x"), "{html}");
            assert!(!html.0.contains("<img") && !html.0.contains("<b>") && !html.0.contains("\"'"), "{html}");
        }
    }

    #[test]
    fn only_web_addresses_become_external_links() {
        assert!(external_link("a", "https://example.com").is_some());
        for href in ["javascript:alert(1)", " https://example.com", "data:text/html,a", "//example.com", "/console"] {
            assert!(external_link("a", href).is_none(), "{href}");
        }
    }
}
