//! Parses YAML into a tree. The tree keeps YAML tags such as `!Ref`, and the position of each scalar in the text.
//!
//! Invariants:
//! - The tree is never deeper than [`DEPTH_MAX`].
//! - A small text cannot produce a huge tree, because aliases of lists and maps are not expanded.
//! - Aliases of scalars are limited in number and total size. They take little memory in the tree, but callers make a
//!   full copy of each.
//! - [`Scalar::raw`] lies within the text, on character boundaries.

use std::{collections::HashMap, ops::Range, sync::Arc};

use saphyr_parser::{Event, Parser, ScalarStyle, ScanError, Tag};

/// Maximum nesting depth, because trees are walked recursively. Real templates and manifests stay far below it.
const DEPTH_MAX: usize = 100;
/// Maximum number of aliases in one text.
const ALIASES_MAX: usize = 100_000;
/// Maximum total bytes that the aliases of one text may expand to.
const ALIAS_BYTES_MAX: usize = 4 << 20;

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Node {
    /// The node's tag, such as `Ref` for `!Ref`.
    ///
    /// YAML's standard tags are treated specially:
    /// - `!!str` becomes `str`.
    /// - Tags for types that JSON lacks, such as `!!binary`, stay as written.
    /// - All others become `None`.
    pub(crate) tag: Option<String>,
    pub(crate) content: Content,
    /// The line number, starting at 1.
    pub(crate) line: usize,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Content {
    Scalar(Scalar),
    List(Vec<Node>),
    /// The key-value pairs in order. Keys may be any node, and may be duplicated.
    Map(Vec<(Node, Node)>),
    /// An alias of a list or map, which is not expanded.
    Alias,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Scalar {
    /// The scalar's value, shared with its aliases.
    pub(crate) text: Arc<str>,
    /// Whether the scalar is unquoted, so that it may stand for a number, a boolean or null.
    pub(crate) is_plain: bool,
    /// The scalar's byte range in the text, including any quotes.
    pub(crate) raw: Range<usize>,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {why}")]
pub struct YamlError {
    line: usize,
    why: String,
}

impl From<ScanError> for YamlError {
    fn from(error: ScanError) -> Self {
        Self { line: error.marker().line(), why: error.info().to_owned() }
    }
}

impl Scalar {
    /// Returns whether the scalar is a non-empty string, rather than a null or a boolean.
    pub(crate) fn is_string(&self) -> bool {
        let is_keyword = ["~", "null", "true", "false"].iter().any(|word| self.text.eq_ignore_ascii_case(word));
        !(self.text.is_empty() || self.is_plain && is_keyword)
    }
}

impl Node {
    pub(crate) fn text(&self) -> Option<&str> {
        if let Content::Scalar(scalar) = &self.content { Some(&scalar.text) } else { None }
    }

    pub(crate) fn map(&self) -> Option<&[(Self, Self)]> {
        if let Content::Map(entries) = &self.content { Some(entries) } else { None }
    }

    /// Returns the value of the first entry named `key`, if this node is a map.
    pub(crate) fn get(&self, key: &str) -> Option<&Self> {
        self.map()?.iter().find(|(name, _)| name.text() == Some(key)).map(|(_, value)| value)
    }
}

/// Parses all documents of a text.
///
/// # Errors
/// Fails if the text is not valid YAML, is nested too deeply, or has too many aliases.
pub(crate) fn parse(text: &str) -> Result<Vec<Node>, YamlError> {
    // Skip the byte order mark that some editors write.
    let content = text.strip_prefix('\u{feff}').unwrap_or(text);
    let offsets = Offsets::new(content, text.len() - content.len());
    let mut tree = TreeBuilder::default();
    for event in Parser::new_from_str(content) {
        let (event, span) = event?;
        let raw = offsets.byte(span.start.index())..offsets.byte(span.end.index());
        let mut raw = without_properties(text, raw);
        if let Event::Scalar(_, ScalarStyle::SingleQuoted | ScalarStyle::DoubleQuoted, ..) = event {
            raw.end = raw.start + quoted_length(text.get(raw.clone()).unwrap_or_default());
        }
        tree.handle_event(event, raw, span.start.line())?;
    }
    Ok(tree.documents)
}

/// Narrows a scalar's byte range to exclude its leading anchor and tag.
fn without_properties(text: &str, raw: Range<usize>) -> Range<usize> {
    let mut rest = text.get(raw.clone()).unwrap_or_default();
    // A scalar's own text never begins with `&` or `!`.
    while rest.starts_with(['&', '!']) {
        rest = rest.trim_start_matches(|c: char| !c.is_whitespace()).trim_start();
    }
    raw.end - rest.len()..raw.end
}

/// Returns the length of the quoted scalar at the start of `raw`, including both quotes. This is needed because the
/// parser's span also covers any spaces and comment after the closing quote.
fn quoted_length(raw: &str) -> usize {
    let bytes = raw.as_bytes();
    let mut at = 1;
    while at < bytes.len() {
        match (bytes[0], &bytes[at..]) {
            (b'"', [b'\\', ..]) | (b'\'', [b'\'', b'\'', ..]) => at += 2,
            (b'"', [b'"', ..]) | (b'\'', [b'\'', ..]) => return at + 1,
            _ => at += 1,
        }
    }
    bytes.len()
}

/// Converts the parser's character indexes to byte offsets.
struct Offsets {
    first: usize,
    len: usize,
    /// The byte offset of each character. `None` for ASCII text, where indexes and offsets are equal.
    bytes: Option<Vec<usize>>,
}

impl Offsets {
    fn new(text: &str, first: usize) -> Self {
        let bytes = (!text.is_ascii()).then(|| text.char_indices().map(|(byte, _)| byte).collect());
        Self { first, len: text.len(), bytes }
    }

    fn byte(&self, character: usize) -> usize {
        let at = match &self.bytes {
            None => character.min(self.len),
            Some(bytes) => bytes.get(character).copied().unwrap_or(self.len),
        };
        self.first + at
    }
}

/// A list or map that is still being parsed.
struct OpenCollection {
    tag: Option<String>,
    line: usize,
    is_map: bool,
    /// The children so far. For a map, keys and values alternate.
    nodes: Vec<Node>,
}

#[derive(Default)]
struct TreeBuilder {
    documents: Vec<Node>,
    open: Vec<OpenCollection>,
    /// The scalars that have an anchor (`&name`), kept so that later aliases can be resolved. Maps the anchor's id to
    /// the scalar and its YAML tag.
    scalars: HashMap<usize, (Scalar, Option<String>)>,
    aliases: usize,
    alias_bytes: usize,
}

impl TreeBuilder {
    fn handle_event(&mut self, event: Event<'_>, raw: Range<usize>, line: usize) -> Result<(), YamlError> {
        match event {
            Event::Scalar(text, style, anchor, tag) => {
                let is_plain = style == ScalarStyle::Plain;
                let scalar = Scalar { text: text.as_ref().into(), is_plain, raw };
                let tag = tag.as_deref().and_then(name);
                // The anchor id is 0 if the scalar has no anchor.
                if anchor != 0 {
                    self.scalars.insert(anchor, (scalar.clone(), tag.clone()));
                }
                self.put(Node { tag, content: Content::Scalar(scalar), line });
            }
            Event::Alias(anchor) => self.alias(anchor, line)?,
            Event::SequenceStart(_, tag) => self.begin(tag.as_deref(), line, false)?,
            Event::MappingStart(_, tag) => self.begin(tag.as_deref(), line, true)?,
            Event::SequenceEnd | Event::MappingEnd => {
                if let Some(open) = self.open.pop() {
                    self.put(open.close());
                }
            }
            Event::DocumentStart(_) => self.scalars.clear(),
            Event::Nothing | Event::StreamStart | Event::StreamEnd | Event::DocumentEnd => {}
        }
        Ok(())
    }

    fn alias(&mut self, anchor: usize, line: usize) -> Result<(), YamlError> {
        let node = match self.scalars.get(&anchor).cloned() {
            Some((scalar, tag)) => {
                self.alias_bytes += scalar.raw.len() + tag.as_ref().map_or(0, String::len);
                Node { tag, content: Content::Scalar(scalar), line }
            }
            None => Node { tag: None, content: Content::Alias, line },
        };
        self.aliases += 1;
        if self.aliases > ALIASES_MAX || self.alias_bytes > ALIAS_BYTES_MAX {
            let why = format!("more than {ALIASES_MAX} aliases, or aliases of more than {} MiB", ALIAS_BYTES_MAX >> 20);
            return Err(YamlError { line, why });
        }
        self.put(node);
        Ok(())
    }

    fn begin(&mut self, tag: Option<&Tag>, line: usize, is_map: bool) -> Result<(), YamlError> {
        if self.open.len() == DEPTH_MAX {
            return Err(YamlError { line, why: format!("nested more than {DEPTH_MAX} levels deep") });
        }
        self.open.push(OpenCollection { tag: tag.and_then(name), line, is_map, nodes: Vec::new() });
        Ok(())
    }

    fn put(&mut self, node: Node) {
        match self.open.last_mut() {
            Some(open) => open.nodes.push(node),
            None => self.documents.push(node),
        }
    }
}

impl OpenCollection {
    fn close(self) -> Node {
        let content = if self.is_map {
            let mut nodes = self.nodes.into_iter();
            let pairs = std::iter::from_fn(|| Some((nodes.next()?, nodes.next()?)));
            Content::Map(pairs.collect())
        } else {
            Content::List(self.nodes)
        };
        Node { tag: self.tag, content, line: self.line }
    }
}

fn name(tag: &Tag) -> Option<String> {
    match (tag.handle.as_str(), tag.suffix.as_str()) {
        // A lone `!` also marks a scalar as a string.
        ("tag:yaml.org,2002:", "str") | ("!", "") | ("", "!") => Some("str".to_owned()),
        ("tag:yaml.org,2002:", other @ ("binary" | "omap" | "pairs" | "set" | "timestamp")) => {
            Some(format!("!!{other}"))
        }
        ("tag:yaml.org,2002:", _) => None,
        (_, suffix) => Some(suffix.trim_start_matches('!').to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn raws(text: &str) -> Vec<(String, String)> {
        fn walk(text: &str, node: &Node, found: &mut Vec<(String, String)>) {
            match &node.content {
                Content::Scalar(scalar) => found.push((scalar.text.to_string(), text[scalar.raw.clone()].to_owned())),
                Content::List(nodes) => nodes.iter().for_each(|node| walk(text, node, found)),
                Content::Map(entries) => entries.iter().for_each(|(key, value)| {
                    walk(text, key, found);
                    walk(text, value, found);
                }),
                Content::Alias => found.push(("*".into(), String::new())),
            }
        }
        let mut found = Vec::new();
        parse(text).unwrap().iter().for_each(|node| walk(text, node, &mut found));
        found
    }

    #[test]
    fn scalars_record_their_byte_range() {
        for text in [
            "é: plain # ü\r\nb: 'single'\r\nc: \"do\\u0075ble\"\r\n---\r\nd: &x last",
            "\u{feff}é: plain # ü\nb: 'single'\nc: \"do\\u0075ble\"\n---\nd: !!str last\n",
        ] {
            let raw = raws(text);
            let raw: Vec<(&str, &str)> = raw.iter().map(|(text, raw)| (text.as_str(), raw.as_str())).collect();
            assert_eq!(
                raw,
                [
                    ("é", "é"),
                    ("plain", "plain"),
                    ("b", "b"),
                    ("single", "'single'"),
                    ("c", "c"),
                    ("double", "\"do\\u0075ble\""),
                    ("d", "d"),
                    ("last", "last"),
                ],
                "{text:?}"
            );
        }
    }

    #[test]
    fn tags_are_kept_and_aliases_copy_nothing() {
        let documents =
            parse("a: !GetAtt x.Arn\nb: !If [c, !Ref d, &e {}]\nf: *e\ng: !!str 1\nh: &i j\nk: *i").unwrap();
        let [document] = &documents[..] else { panic!("{documents:?}") };
        let tag = |key: &str| document.get(key).unwrap().tag.as_deref();
        assert_eq!((tag("a"), tag("b"), tag("g"), tag("h")), (Some("GetAtt"), Some("If"), Some("str"), None));
        assert_eq!(document.get("f").unwrap().content, Content::Alias);
        assert_eq!(document.get("k").unwrap().text(), Some("j"));
    }

    #[test]
    fn invalid_yaml_is_an_error_with_a_line_number() {
        for (text, line) in [("a: b\nc: {{ .Values.x }}: d", 2), ("a: [", 1), ("a: *b", 1), ("\t- a: b\n\tc", 1)] {
            let error = parse(text).unwrap_err();
            assert!(error.line >= line, "{text}: {error}");
        }
        assert!(parse(&"[".repeat(10_000)).is_err());
        assert!(parse(&"- ".repeat(1_000)).is_err());
        assert_eq!(parse("").unwrap(), []);
    }

    #[test]
    fn aliases_are_limited_in_size_and_in_number() {
        let text =
            |bytes: usize, aliases: usize| format!("a: &a {}\nb:\n{}", "x".repeat(bytes), "- *a\n".repeat(aliases));
        assert!(parse(&text(1 << 10, 4 << 10)).is_ok());
        for text in [text(1 << 10, (4 << 10) + 1), text(1, ALIASES_MAX + 1)] {
            assert!(parse(&text).unwrap_err().to_string().contains("aliases"));
        }
    }
}
