//! The building blocks of pages: cards, tables, notices and commands.

#![allow(unused_qualifications, reason = "askama generates them for enums")]

use askama::Template;
use flotilla_base::terminal;

use crate::{
    context::Context,
    html::{Html, Tone, button, prose},
    page::Link,
};

#[derive(Template)]
#[template(path = "widgets.html")]
enum Widget<'a> {
    Card {
        title: &'a str,
        aside: Html,
        body: Html,
    },
    Notice {
        tone: Tone,
        body: Html,
    },
    Paragraph(Html),
    Empty(&'a str),
    Facts(Vec<(&'a str, Html)>),
    List(Vec<Html>),
    Command(&'a str),
    /// A row of elements in the layout that the class names.
    Group {
        class: &'a str,
        items: Vec<Html>,
    },
    Choice {
        label: &'a str,
        links: Vec<Link>,
    },
    Tile {
        title: &'a str,
        text: &'a str,
        href: &'a str,
    },
    /// A link that the script replaces with the content of its page.
    Deferred {
        text: &'a str,
        href: &'a str,
    },
}

/// Returns a card. `aside` stands to the right of the title.
pub(crate) fn card(title: &str, aside: impl Into<Option<Html>>, body: Html) -> Html {
    Html::of(&Widget::Card { title, aside: aside.into().unwrap_or_default(), body })
}

pub(crate) fn notice(tone: Tone, text: impl AsRef<str>) -> Html {
    Html::of(&Widget::Notice { tone, body: prose(text) })
}

pub(crate) fn paragraph(text: impl AsRef<str>) -> Html {
    Html::of(&Widget::Paragraph(prose(text)))
}

/// Says why a card has no content.
pub(crate) fn empty(text: &str) -> Html {
    Html::of(&Widget::Empty(text))
}

/// Lists names with their values, and leaves out those without a value.
pub(crate) fn facts(mut facts: Vec<(&str, Html)>) -> Html {
    facts.retain(|(_, value)| !value.is_empty());
    Html::of(&Widget::Facts(facts))
}

pub(crate) fn list(items: Vec<Html>) -> Html {
    Html::of(&Widget::List(items))
}

/// Shows a command with a button that copies it. A terminal would act on a control character, so none is copied.
pub(crate) fn command(command: &str) -> Html {
    Html::of(&Widget::Command(&terminal::escape(command)))
}

/// Places cards side by side, as far as the window's width allows.
pub(crate) fn columns(items: Vec<Html>) -> Html {
    Html::of(&Widget::Group { class: "columns", items })
}

/// Places elements in the layout that `class` names in the style sheet.
pub(crate) fn group(class: &str, items: Vec<Html>) -> Html {
    Html::of(&Widget::Group { class, items })
}

/// Returns links of which one is selected.
pub(crate) fn choice(label: &str, links: Vec<Link>) -> Html {
    Html::of(&Widget::Choice { label, links })
}

/// Returns a grid of large links, each given as its title, text and URL.
pub(crate) fn tiles<'a>(links: impl Iterator<Item = (&'a str, &'a str, String)>) -> Html {
    let items = links.map(|(title, text, href)| Html::of(&Widget::Tile { title, text, href: &href })).collect();
    Html::of(&Widget::Group { class: "tiles", items })
}

/// Returns a placeholder for a part that takes too long to be sent with the page.
pub(crate) fn deferred(text: &str, href: &str) -> Html {
    Html::of(&Widget::Deferred { text, href })
}

/// Links to the next page of a listing, and back to the first. The position is in the parameter `after`.
pub(crate) fn pager(cx: &Context<'_>, next: Option<&str>) -> Option<Html> {
    let to = |text: &str, after: &str| button(Tone::Plain, text, &cx.url_with(&[("after", after)]));
    let first = cx.query.optional("after").map(|_| to("First page", ""));
    let items: Vec<Html> = first.into_iter().chain(next.map(|next| to("Next page", next))).collect();
    (!items.is_empty()).then(|| Html::of(&Widget::Group { class: "pager", items }))
}

#[derive(Template)]
#[template(path = "table.html")]
struct Table<'a> {
    columns: &'a [&'a str],
    rows: Vec<Vec<Html>>,
}

impl Table<'_> {
    fn class(column: &str) -> &'static str {
        match column {
            "Actions" => "actions",
            "Size" | "Pushed" | "Pulls in 30 days" | "Score" | "Pulls left" | "Waiting" => "number",
            _ => "",
        }
    }
}

/// Returns a table, or the text `empty` if there are no rows. A column without any content is left out.
pub(crate) fn table<const N: usize>(
    columns: [&str; N],
    rows: impl IntoIterator<Item = [Html; N]>,
    empty: &str,
) -> Html {
    render_table(&columns, rows.into_iter().map(Vec::from).collect(), empty)
}

fn render_table(columns: &[&str], mut rows: Vec<Vec<Html>>, empty: &str) -> Html {
    if rows.is_empty() {
        return self::empty(empty);
    }
    let mut columns = columns.to_vec();
    for at in (0..columns.len()).rev() {
        if rows.iter().all(|row| row[at].is_empty()) {
            columns.remove(at);
            rows.iter_mut().for_each(|row| drop(row.remove(at)));
        }
    }
    Html::of(&Table { columns: &columns, rows })
}
