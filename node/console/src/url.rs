//! Builds the console's URLs, and reads the parameters of queries and forms.
//!
//! Names go into the query and not into the path, because repository names contain slashes.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use crate::ROOT;

/// Slashes and colons are left alone, so that names and digests stay readable.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b':').remove(b'-').remove(b'.').remove(b'_');
/// Maximum number of parameters that are read. The largest form has about twenty.
const MAX_PARAMETERS: usize = 200;

/// Returns the URL of the page at `path` below `/console`. Parameters with an empty value are left out.
pub(crate) fn url(path: &str, parameters: &[(&str, &str)]) -> String {
    let encode = |text| utf8_percent_encode(text, ESCAPED);
    let given = parameters.iter().filter(|(_, value)| !value.is_empty());
    let query: Vec<String> = given.map(|(name, value)| format!("{}={}", encode(name), encode(value))).collect();
    if query.is_empty() { format!("{ROOT}{path}") } else { format!("{ROOT}{path}?{}", query.join("&")) }
}

pub(crate) fn repository_url(page: &str, name: &str) -> String {
    url(&format!("/repository{page}"), &[("name", name)])
}

pub(crate) fn image_url(page: &str, repository: &str, digest: &str) -> String {
    url(&format!("/image{page}"), &[("name", repository), ("digest", digest)])
}

pub(crate) struct Parameters(Vec<(String, String)>);

impl Parameters {
    pub(crate) fn parse(encoded: &[u8]) -> Self {
        Self(url::form_urlencoded::parse(encoded).take(MAX_PARAMETERS).map(|(a, b)| (a.into(), b.into())).collect())
    }

    pub(crate) fn pairs(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }

    /// Returns a parameter without the white space around it, or an empty text if it is missing.
    pub(crate) fn get(&self, name: &str) -> &str {
        self.pairs().find(|(found, _)| *found == name).map_or("", |(_, value)| value.trim())
    }

    pub(crate) fn optional(&self, name: &str) -> Option<String> {
        Some(self.get(name).to_owned()).filter(|value| !value.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_value_survives_a_url() {
        let value = "a&b=c#d+e %\"<\n\u{e9}/f";
        let built = url("/x", &[("empty", ""), ("q", value), ("name", "team/app")]);
        assert!(built.starts_with("/console/x?q=") && built.ends_with("&name=team/app"), "{built}");
        assert_eq!(Parameters::parse(built.split_once('?').unwrap().1.as_bytes()).get("q"), value);
    }
}
