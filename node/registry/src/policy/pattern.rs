//! Patterns with wildcards and policy variables.
//!
//! Invariant: a variable's value is always literal text, never a wildcard.

use super::{
    Truth,
    keys::{Key, Lookup},
    request::Request,
};

/// The bytes that encode the `*` and `?` wildcards. They never occur in UTF-8, so they cannot collide with text.
const ANY: u8 = 0xff;
const ONE: u8 = 0xfe;

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Pattern {
    Fixed(Box<[u8]>),
    /// A pattern with variables, which is assembled for each request.
    WithVariables(Box<[Part]>),
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Part {
    Bytes(Box<[u8]>),
    Variable { key: Key, otherwise: Option<Box<str>> },
}

/// The syntax that is recognised in a pattern.
#[derive(Clone, Copy)]
pub(super) struct PatternSyntax {
    /// Whether `*` and `?` are wildcards.
    pub(super) wildcards: bool,
    /// Whether `${…}` is a variable, which is so only in policies of version 2012-10-17.
    pub(super) variables: bool,
}

impl Pattern {
    /// Parses a pattern. Returns `None` if a variable is unterminated or has no name.
    pub(super) fn parse(text: &str, syntax: PatternSyntax) -> Option<Self> {
        let (mut parts, mut bytes, mut rest) = (Vec::new(), Vec::new(), text);
        while let Some(c) = rest.chars().next() {
            if syntax.variables && rest.starts_with("${") {
                let end = rest.find('}')?;
                match &rest[2..end] {
                    // `${*}`, `${?}` and `${$}` are escapes for the literal characters.
                    literal @ ("*" | "?" | "$") => bytes.extend(literal.bytes()),
                    variable => {
                        let (key, otherwise) = match variable.split_once(',') {
                            Some((key, value)) => {
                                let value = value.trim().strip_prefix('\'')?.strip_suffix('\'')?;
                                (key.trim(), Some(value.into()))
                            }
                            None => (variable, None),
                        };
                        if key.is_empty() {
                            return None;
                        }
                        parts.push(Part::Bytes(std::mem::take(&mut bytes).into()));
                        parts.push(Part::Variable { key: Key::parse(key), otherwise });
                    }
                }
                rest = &rest[end + 1..];
                continue;
            }
            match c {
                '*' if syntax.wildcards => bytes.push(ANY),
                '?' if syntax.wildcards => bytes.push(ONE),
                _ => bytes.extend(rest[..c.len_utf8()].bytes()),
            }
            rest = &rest[c.len_utf8()..];
        }
        if parts.is_empty() {
            return Some(Self::Fixed(bytes.into()));
        }
        parts.push(Part::Bytes(bytes.into()));
        Some(Self::WithVariables(parts.into()))
    }

    /// Returns the pattern with `*` for each wildcard and variable.
    pub(super) fn outline(&self) -> String {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).replace(char::REPLACEMENT_CHARACTER, "*");
        let of_part = |part: &Part| if let Part::Bytes(bytes) = part { text(bytes) } else { "*".to_owned() };
        match self {
            Self::Fixed(bytes) => text(bytes),
            Self::WithVariables(parts) => parts.iter().map(of_part).collect(),
        }
    }

    pub(super) fn is_fixed(&self) -> bool {
        matches!(self, Self::Fixed(_))
    }

    pub(super) fn is_cacheable(&self) -> bool {
        match self {
            Self::Fixed(_) => true,
            Self::WithVariables(parts) => {
                parts.iter().all(|part| !matches!(part, Part::Variable { key, .. } if !key.is_cacheable()))
            }
        }
    }

    /// Fills in the pattern's policy variables, such as `${aws:username}`, and calls `test` with the resulting bytes.
    ///
    /// If a variable has no value, the result depends on `negated`:
    /// - If `false`, the result is `No`: the pattern does not match.
    /// - If `true`, the result is `Unknown`. Use this for elements such as `NotResource`, which apply a statement to
    ///   whatever does not match. With `No`, a missing variable could grant access.
    pub(super) fn test(&self, request: &Request<'_>, negated: bool, test: impl Fn(&[u8]) -> bool) -> Truth {
        let parts = match self {
            Self::Fixed(bytes) => return test(bytes).into(),
            Self::WithVariables(parts) => parts,
        };
        let mut bytes = Vec::new();
        for part in parts {
            match part {
                Part::Bytes(fixed) => bytes.extend_from_slice(fixed),
                Part::Variable { key, otherwise } => match (key.find(request), otherwise) {
                    (Lookup::Either([value, _]), _) => bytes.extend_from_slice(value.as_bytes()),
                    (Lookup::One(value), _) => bytes.extend_from_slice(value.text().as_bytes()),
                    (Lookup::Absent, Some(otherwise)) => bytes.extend_from_slice(otherwise.as_bytes()),
                    (Lookup::Absent, None) if !negated => return Truth::No,
                    (Lookup::Absent | Lookup::Unknown | Lookup::Names(_) | Lookup::List(_), _) => {
                        return Truth::Unknown;
                    }
                },
            }
        }
        test(&bytes).into()
    }
}

/// Returns whether `text` matches `pattern`. It backtracks only to the most recent `*`, so its running time is at most
/// the product of both lengths.
pub(super) fn matches(pattern: &[u8], text: &[u8], ignore_case: bool) -> bool {
    let same = |a: u8, b: u8| if ignore_case { a.eq_ignore_ascii_case(&b) } else { a == b };
    let (mut p, mut t) = (0, 0);
    let mut last_any = None;
    while t < text.len() {
        match pattern.get(p) {
            Some(&ANY) => {
                last_any = Some((p, t));
                p += 1;
            }
            Some(&ONE) => {
                // Consume one character, which may be several bytes.
                p += 1;
                t += 1;
                while text.get(t).is_some_and(|byte| byte & 0xc0 == 0x80) {
                    t += 1;
                }
            }
            Some(&c) if same(c, text[t]) => {
                p += 1;
                t += 1;
            }
            _ => match last_any {
                Some((any, taken)) => {
                    last_any = Some((any, taken + 1));
                    p = any + 1;
                    t = taken + 1;
                }
                None => return false,
            },
        }
    }
    pattern[p..].iter().all(|c| *c == ANY)
}

/// Returns whether `text` matches a [`Pattern::outline`].
pub(super) fn matches_outline(outline: &str, text: &str) -> bool {
    matches(&Vec::from_iter(outline.bytes().map(|c| if c == b'*' { ANY } else { c })), text.as_bytes(), false)
}

/// Returns whether `pattern` matches every ARN of a repository that begins with `start`.
pub(super) fn matches_all_from(pattern: &[u8], start: &[u8]) -> bool {
    pattern.last() == Some(&ANY) && matches(pattern, start, false)
}

/// Returns whether `pattern` may match the ARN of a repository that begins with `start`. The rest of such an ARN has no
/// colon.
pub(super) fn matches_some_from(pattern: &[u8], start: &[u8]) -> bool {
    /// Maximum number of bytes at the end of a pattern that are examined.
    const MAX_BYTES: usize = 512;
    let first = pattern.iter().rposition(|c| *c == b':').map_or(0, |at| at + 1);
    pattern.len() - first > MAX_BYTES || (first..=pattern.len()).any(|end| matches(&pattern[..end], start, false))
}

/// Like [`matches()`], but for ARNs. It compares each of the six colon-separated parts on its own, so a wildcard cannot
/// reach into the next part. The last part may itself contain colons.
pub(super) fn matches_arn(pattern: &[u8], arn: &[u8]) -> bool {
    const PARTS: usize = 6;
    let is_colon = |c: &u8| *c == b':';
    let (mut pattern, mut arn) = (pattern.splitn(PARTS, is_colon), arn.splitn(PARTS, is_colon));
    loop {
        match (pattern.next(), arn.next()) {
            (None, None) => return true,
            (Some(pattern), Some(part)) if matches(pattern, part, false) => {}
            _ => return false,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const PLAIN: PatternSyntax = PatternSyntax { wildcards: true, variables: false };

    fn fixed(text: &str) -> Box<[u8]> {
        match Pattern::parse(text, PLAIN) {
            Some(Pattern::Fixed(bytes)) => bytes,
            other => panic!("{other:?}"),
        }
    }

    /// A reference implementation: obviously correct, but exponential in time.
    fn oracle(pattern: &[char], text: &[char]) -> bool {
        match pattern.split_first() {
            None => text.is_empty(),
            Some(('*', rest)) => (0..=text.len()).any(|n| oracle(rest, &text[n..])),
            Some(('?', rest)) => !text.is_empty() && oracle(rest, &text[1..]),
            Some((c, rest)) => text.split_first().is_some_and(|(t, tail)| t == c && oracle(rest, tail)),
        }
    }

    proptest! {
        #[test]
        fn wildcards_match_like_the_reference_implementation(pattern in "[ab€*?]{0,8}", text in "[ab€]{0,8}") {
            let chars = |text: &str| text.chars().collect::<Vec<_>>();
            let expected = oracle(&chars(&pattern), &chars(&text));
            prop_assert_eq!(matches(&fixed(&pattern), text.as_bytes(), false), expected);
        }

        #[test]
        fn no_pattern_panics(text in "[$*?{}',a é:]{0,20}", variables in any::<bool>()) {
            let _ = Pattern::parse(&text, PatternSyntax { wildcards: true, variables });
        }
    }

    #[test]
    fn matching_thousands_of_wildcards_terminates() {
        let bomb = format!("{}b", "*a".repeat(5_000));
        assert!(!matches(&fixed(&bomb), "a".repeat(2_000).as_bytes(), false));
    }

    #[test]
    fn wildcards_of_arns_stay_between_colons() {
        for (pattern, arn, matched) in [
            ("arn:aws:iam::1:role/*", "arn:aws:iam::1:role/a/b:c", true),
            ("arn:*:*:*:*:role/x", "arn:aws:iam::1:role/x", true),
            ("arn:*:role/x", "arn:aws:iam::1:role/x", false),
            ("*", "arn:aws:iam::1:role/x", false),
        ] {
            assert_eq!(matches_arn(&fixed(pattern), arn.as_bytes()), matched, "{pattern}");
        }
    }
}
