/// A text in which `*` matches any characters, and `\*` and `\\` match a star and a backslash. It holds the literal
/// parts between the stars, of which there is at least one.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Wildcard(Vec<String>);

impl Wildcard {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let (mut parts, mut part, mut chars) = (Vec::new(), String::new(), text.chars());
        while let Some(next) = chars.next() {
            match next {
                '*' => parts.push(std::mem::take(&mut part)),
                '\\' => {
                    let escaped = chars.next().filter(|escaped| matches!(escaped, '*' | '\\'));
                    part.push(escaped.ok_or("a backslash in \"wildcard\" must be followed by * or a backslash")?);
                }
                literal => part.push(literal),
            }
        }
        parts.push(part);
        Ok(Self(parts))
    }

    pub(super) fn has_escapes(&self) -> bool {
        self.0.iter().any(|part| part.contains(['*', '\\']))
    }

    pub(super) fn matches(&self, text: &str) -> bool {
        let [first, middle @ .., last] = &self.0[..] else { return self.0 == [text] };
        let between = text.strip_prefix(first).and_then(|rest| rest.strip_suffix(last));
        between.and_then(|text| middle.iter().try_fold(text, |rest, part| Some(rest.split_once(part)?.1))).is_some()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::Glob;

    proptest! {
        #[test]
        fn a_wildcard_without_escapes_matches_like_a_glob(pattern in "[ab*]{0,6}", text in "[ab*]{0,6}") {
            prop_assert_eq!(Wildcard::parse(&pattern).unwrap().matches(&text), Glob(pattern).matches(&text));
        }
    }
}
