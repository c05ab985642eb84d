//! Rewrites the image references in one file's content and leaves every other byte unchanged.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    ops::Range,
};

use flotilla_base::text;
use serde::Serialize;

use super::{
    dockerfile::{Dockerfile, SyntaxError},
    format::Format,
    mention::{Field, Mention},
    reference::Reference,
    rules::Rules,
    yaml_images::{global_registry, image_fields},
};
use crate::files::{yaml, yaml::YamlError};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Direction {
    Forward,
    Reverse,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub(super) struct Rewritten {
    pub(super) line: usize,
    pub(super) from: String,
    pub(super) to: String,
}

#[derive(Debug, Default)]
pub(super) struct Edited {
    /// The new content of the file, in its own encoding.
    pub(super) bytes: Vec<u8>,
    pub(super) references: Vec<Rewritten>,
    /// The registry hosts of references that no cache rule covers.
    pub(super) without_rule: BTreeSet<String>,
    /// The references whose name contains a variable, with their line numbers. These cannot be resolved.
    pub(super) variable: Vec<(usize, String)>,
}

/// Why a file is left unchanged.
#[derive(Debug, thiserror::Error)]
pub(super) enum SkipReason {
    #[error("{0}")]
    Encoding(io::Error),
    #[error("it is not valid YAML ({0})")]
    Yaml(YamlError),
    #[error("it is not a valid Dockerfile ({0})")]
    Dockerfile(SyntaxError),
    /// Two references share their text through a YAML anchor, but need different replacements.
    #[error("line {0}: images of different registries share this text")]
    Shared(usize),
    #[error("line {0}: an image reference spans several lines or contains escapes")]
    NotReplaceable(usize),
    #[error("line {0}: these values name one registry for several images, so rewrite the output of `helm template`")]
    GlobalRegistry(usize),
}

/// The byte ranges to replace and their replacements, keyed by start offset.
#[derive(Default)]
struct Edits(BTreeMap<usize, (Range<usize>, String)>);

/// Rewrites the content of a file. Without a `format`, the format is detected from the content.
///
/// # Errors
/// Fails if the content cannot be parsed or cannot be changed safely.
pub(super) fn edit(
    bytes: &[u8],
    format: Option<Format>,
    rules: &Rules,
    direction: Direction,
) -> Result<Edited, SkipReason> {
    let text = text::decode(bytes).map_err(SkipReason::Encoding)?;
    let (yaml, dockerfile) = match format.unwrap_or_else(|| Format::of_text(&text)) {
        Format::Yaml => (yaml_mentions(&text)?, Dockerfile::default()),
        Format::Dockerfile => (Vec::new(), Dockerfile::parse(&text).map_err(SkipReason::Dockerfile)?),
    };
    let mut edited = Edited::default();
    let mut edits = Edits::default();
    for mention in yaml.iter().chain(&dockerfile.images) {
        let (line, original) = (mention.line, mention.reference());
        let Some(reference) = Reference::parse(&original) else {
            if original.contains('$') {
                edited.variable.push((line, original));
            }
            edits.keep(&text, mention)?;
            continue;
        };
        let found = match direction {
            Direction::Forward => rules.forward(&reference),
            Direction::Reverse => rules.reverse(&reference),
        };
        let Some(found) = found else {
            if direction == Direction::Forward && reference.host != rules.registry {
                edited.without_rule.insert(reference.host);
            }
            edits.keep(&text, mention)?;
            continue;
        };
        let name = format!("{}{}", found.name, found.version);
        let mut to = format!("{}/{name}", host(&found));
        if let Some(registry) = &mention.registry {
            edits.put(registry, host(&found), line)?;
            edits.put(&mention.name, &name, line)?;
        } else {
            if !dockerfile.is_stage(&found.familiar()) {
                to = found.familiar();
            }
            edits.put(&mention.name, &to, line)?;
        }
        edited.references.push(Rewritten { line, from: original, to });
    }
    // Remove duplicates. If an image reference has a YAML anchor, it was found once more for each alias of that anchor.
    edited.references.dedup();
    let changes: Vec<_> = edits.0.into_values().filter(|(range, to)| text[range.clone()] != *to).collect();
    edited.bytes = text::replace(bytes, &changes).map_err(SkipReason::Encoding)?;
    Ok(edited)
}

fn yaml_mentions(text: &str) -> Result<Vec<Mention>, SkipReason> {
    let documents = yaml::parse(text).map_err(SkipReason::Yaml)?;
    if let Some(line) = documents.iter().filter(|it| !image_fields(it).is_empty()).find_map(global_registry) {
        return Err(SkipReason::GlobalRegistry(line));
    }
    let field = |scalar| Field::of_scalar(text, scalar);
    let places = documents.iter().flat_map(image_fields).filter(|place| place.name.is_string());
    Ok(places
        .map(|place| Mention { line: place.line, registry: place.registry.map(field), name: field(place.name) })
        .collect())
}

/// Returns the host as it is written in image names, which is `docker.io` for Docker Hub.
fn host(reference: &Reference) -> &str {
    if reference.host == super::reference::DOCKER_HUB { "docker.io" } else { &reference.host }
}

impl Edits {
    fn put(&mut self, field: &Field, to: &str, line: usize) -> Result<(), SkipReason> {
        let range = field.range.clone().ok_or(SkipReason::NotReplaceable(line))?;
        // Unquoted, the `[` of an IPv6 address would start a YAML list.
        let needs_quotes = field.is_plain_yaml && to.starts_with('[');
        self.claim(range, if needs_quotes { format!("\"{to}\"") } else { to.to_owned() }, line)
    }

    /// Protects the text of the image reference `mention` from being rewritten.
    ///
    /// Through a YAML alias, several references can share one piece of text. Rewriting one of them would change the
    /// others too. Fails with `SkipReason::Shared` if another reference needs this text changed.
    fn keep(&mut self, text: &str, mention: &Mention) -> Result<(), SkipReason> {
        for range in mention.registry.iter().chain([&mention.name]).filter_map(|field| field.range.clone()) {
            self.claim(range.clone(), text[range].to_owned(), mention.line)?;
        }
        Ok(())
    }

    fn claim(&mut self, range: Range<usize>, to: String, line: usize) -> Result<(), SkipReason> {
        match self.0.insert(range.start, (range.clone(), to.clone())) {
            Some(other) if other != (range, to) => Err(SkipReason::Shared(line)),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{super::rules::tests::rules, *};

    fn edit(text: &str, rules: &Rules, direction: Direction) -> Result<Edited, SkipReason> {
        super::edit(text.as_bytes(), None, rules, direction)
    }

    impl Edited {
        fn text(&self) -> &str {
            str::from_utf8(&self.bytes).unwrap()
        }
    }

    fn forward(text: &str) -> String {
        edit(text, &rules(), Direction::Forward).unwrap().text().to_owned()
    }

    #[test]
    fn images_are_rewritten_in_every_style_of_scalar() {
        // A section sign marks each place where the cache's prefix must be inserted.
        for marked in [
            "- image: \"§busybox:1.36\" # \"init\"\n- image: '§nginx'  \n- image: \"§nginx\"\t\n",
            "- { name: 'it''s', image: \"§nginx:1.27\" }\n- {image: '§nginx' , b: 1}\n",
            "image:\n  repository: \"§nginx\" # für\n  tag: 1.10\n",
            "{\n\t\"a\": \"\\\"é\",\n\t\"image\" : \"§nginx\"\n}",
            "a: {image: &i !!str \"§nginx\" }\nb: {image: *i }\n",
            "a: |\n  é ü\nimage: >- # nginx\n  §nginx\n# nginx\nb:\n  image: |\n    §nginx\n",
            "image:\n  # nginx\n  '§nginx'\n\n\n",
            "\u{feff}a: 1\r\n\u{feff}---\r\nimage: §nginx\r\n\t\r\n",
            "a: {image: null}\nb: {image: false}\nc: {image: }\nd: {image: 'host:${PORT}/a'}\nimage: §nginx",
        ] {
            assert_eq!(forward(&marked.replace('§', "")), marked.replace('§', "cache:5000/hub/library/"));
        }
        assert_eq!(forward(r#"{"image": "quay.io\/a\/b" }"#), r#"{"image": "cache:5000/quay/a/b" }"#);
    }

    #[test]
    fn values_with_a_global_registry_are_left_alone() {
        let image = "controller: {image: {image: ingress-nginx/controller, tag: v1}}";
        for global in [
            "global: {image: {registry: registry.k8s.io}}",
            "global: {imageRegistry: 'corp:5000'}",
            "global: {hub: docker.io/istio}",
            "imageRegistry: quay.io",
        ] {
            let skipped = edit(&format!("{image}\n{global}"), &rules(), Direction::Forward);
            assert!(matches!(skipped, Err(SkipReason::GlobalRegistry(2))), "{global}: {skipped:?}");
        }
        for unset in ["global: {imageRegistry: ''}", "global: {image: {registry: gcr.io, repository: a/b}}"] {
            assert!(forward(&format!("{image}\n{unset}")).contains("cache:5000/hub/ingress-nginx"), "{unset}");
        }
    }

    #[test]
    fn only_the_reference_changes() {
        for (before, after) in [
            (
                "# comment\r\nimage:   nginx:1   # why\r\nother: \"ünï\"\r\n",
                "# comment\r\nimage:   cache:5000/hub/library/nginx:1   # why\r\nother: \"ünï\"\r\n",
            ),
            ("{image: 'nginx', b: [ 1,2 ]}", "{image: 'cache:5000/hub/library/nginx', b: [ 1,2 ]}"),
            ("é: ü\nimage: \"quay.io/a/b\"", "é: ü\nimage: \"cache:5000/quay/a/b\""),
            (
                "x-image: &web\n  image: &i nginx\na:\n  image: *i\nb: {<<: *web}\n",
                "x-image: &web\n  image: &i cache:5000/hub/library/nginx\na:\n  image: *i\nb: {<<: *web}\n",
            ),
            (
                "image:\n  registry: docker.io\n  repository: bitnami/redis\n  tag: 7\n",
                "image:\n  registry: cache:5000\n  repository: hub/bitnami/redis\n  tag: 7\n",
            ),
            ("image: {repository: nginx, tag: x}", "image: {repository: cache:5000/hub/library/nginx, tag: x}"),
            (
                "image: {registry: quay.io, image: a/b, tag: x}",
                "image: {registry: cache:5000, image: quay/a/b, tag: x}",
            ),
            (
                "image: nginx\n---\nimage: quay.io/x/y\n",
                "image: cache:5000/hub/library/nginx\n---\nimage: cache:5000/quay/x/y\n",
            ),
            ("image: gcr.io/a/b\nb: cache:5000/own/x\n", "image: gcr.io/a/b\nb: cache:5000/own/x\n"),
        ] {
            assert_eq!(forward(before), after);
            assert_eq!(forward(after), after, "a second rewrite must change nothing");
        }
    }

    #[test]
    fn rewriting_and_reversing_gives_the_same_image() {
        for text in [
            "image: nginx:1 # a\nb: {image: 'quay.io/our-team/app@sha256:ab'}\n",
            "image: {registry: quay.io, repository: a/b}\r\n",
            "image: {registry: docker.io, repository: library/nginx}\n",
        ] {
            let back = edit(&forward(text), &rules(), Direction::Reverse).unwrap();
            assert_eq!(back.text(), text);
        }
        // Reversing produces the short, familiar name, even if the original was fully qualified.
        let back = edit(&forward("image: docker.io/library/nginx"), &rules(), Direction::Reverse).unwrap();
        assert_eq!(back.text(), "image: nginx");
    }

    #[test]
    fn references_that_cannot_be_rewritten_safely_are_skipped() {
        for (text, says) in [
            ("image: {{ .Values.image }}:x\n  a: b", "not valid YAML"),
            ("a: {image: &i {}, b: *c}", "not valid YAML"),
            (
                "a: {registry: &r quay.io, repository: a/b}\nb: {registry: *r, repository: secret/x}",
                "line 2: images of",
            ),
            ("image: \"ngi\\\n  nx\"\n", "several lines"),
        ] {
            let error = edit(text, &rules(), Direction::Forward).unwrap_err();
            assert!(error.to_string().contains(says), "{text}: {error}");
        }
        let edited = edit("image: gcr.io/a/b:1", &rules(), Direction::Forward).unwrap();
        assert_eq!(edited.without_rule, ["gcr.io".to_owned()].into());
        let edited = edit("image: ${REGISTRY}/app:1\nb: {image: nginx}", &rules(), Direction::Forward).unwrap();
        assert_eq!((edited.variable, edited.references.len()), (vec![(1, "${REGISTRY}/app:1".to_owned())], 1));
    }

    #[test]
    fn an_address_that_begins_like_a_list_is_quoted() {
        let rules = Rules { registry: "[::1]:5000".into(), ..rules() };
        let edited = edit("image: nginx", &rules, Direction::Forward).unwrap().text().to_owned();
        assert_eq!(edited, "image: \"[::1]:5000/hub/library/nginx\"");
        assert_eq!(edit(&edited, &rules, Direction::Reverse).unwrap().text(), "image: \"nginx\"");
    }
}
