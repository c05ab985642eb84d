//! Fills in the console's forms over plain HTTP, as a browser without JavaScript does.

use cluster_tests::{Client, Cluster, aws::Aws, http::Response};

use super::sessions::{cookie, post, sign_in};

pub fn session(cluster: &Cluster, key: &Aws) -> Client {
    let node = cluster.node(0).client();
    let cookie = cookie(&sign_in(&node, key));
    node.with("Cookie", &cookie)
}

/// Returns the page at `path` below `/console`.
#[track_caller]
pub fn page(session: &Client, path: &str) -> String {
    let answer = session.get(&format!("/console{path}"));
    assert_eq!(answer.status, 200, "{path}: {}", words(&answer.text()));
    answer.text()
}

/// Returns the words of a page's main part, without its markup.
pub fn words(page: &str) -> String {
    let main = page.split_once("<main").map_or(page, |(_, main)| main);
    let texts = main.split('<').filter_map(|element| Some(element.split_once('>')?.1));
    unescaped(&texts.flat_map(str::split_whitespace).collect::<Vec<_>>().join(" "))
}

fn unescaped(html: &str) -> String {
    let entities = [("&#34;", "\""), ("&#39;", "'"), ("&#60;", "<"), ("&#62;", ">"), ("&#38;", "&")];
    entities.iter().fold(html.to_owned(), |text, (entity, character)| text.replace(entity, character))
}

/// A form with the values that its page gave to its inputs. Text areas and selects start empty.
pub struct Opened<'a> {
    session: &'a Client,
    path: String,
    values: Vec<(String, String)>,
}

impl<'a> Opened<'a> {
    #[track_caller]
    pub fn new(session: &'a Client, path: &str) -> Self {
        let page = page(session, path);
        let form = page.split_once("class=\"editor\"").unwrap_or_else(|| panic!("{}", words(&page))).1;
        let inputs = form.split("<input").skip(1).filter_map(|rest| rest.split('>').next());
        let values = inputs.filter_map(|input| {
            let attribute =
                |name: &str| Some(unescaped(input.split_once(&format!(" {name}=\""))?.1.split('"').next()?));
            let is_box = matches!(attribute("type")?.as_str(), "radio" | "checkbox");
            let value = attribute("value").unwrap_or_else(|| if is_box { "on" } else { "" }.to_owned());
            (!is_box || input.contains(" checked")).then_some((attribute("name")?, value))
        });
        Self { session, path: format!("/console{path}"), values: values.collect() }
    }

    pub fn submit(&self, changes: &[(&str, &str)]) -> Response {
        let values = self.values.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        let kept = values.filter(|(name, _)| changes.iter().all(|(changed, _)| changed != name));
        post(self.session, &self.path, &kept.chain(changes.iter().copied()).collect::<Vec<_>>())
    }

    #[track_caller]
    pub fn save(&self, changes: &[(&str, &str)]) {
        let answer = self.submit(changes);
        assert_eq!(answer.status, 303, "{}", words(&answer.text()));
    }

    /// Asserts that the form is refused with this status and reason, and returns the page.
    #[track_caller]
    pub fn refused(&self, changes: &[(&str, &str)], status: u16, reason: &str) -> String {
        let answer = self.submit(changes);
        let words = words(&answer.text());
        assert!(answer.status == status && words.contains(reason), "{}: {words}", answer.status);
        answer.text()
    }

    pub fn command(&self, changes: &[(&str, &str)]) -> String {
        let page = self.submit(&[changes, &[("intent", "command")]].concat()).text();
        let shown = page.split_once("data-command").unwrap().1.split_once("<pre>").unwrap().1;
        unescaped(shown.split_once("</pre>").unwrap().0)
    }
}
