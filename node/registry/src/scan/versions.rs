//! Selects versions of packages. One order serves all package managers, so it only approximates each one's own.

use std::{cmp::Ordering, str::FromStr};

/// The words that mark a version as earlier than its release.
const PRERELEASES: [&str; 8] = ["alpha", "beta", "canary", "dev", "pre", "preview", "rc", "snapshot"];

/// The kinds of packages in whose versions every `-` begins a prerelease, and `+` a remark on the build.
const SEMANTIC_KINDS: [&str; 7] = ["cargo", "golang", "hex", "npm", "nuget", "pub", "swift"];

/// Conditions that a version must all meet, such as `2.14` or `>=2.0,<2.17.1`. The default has none.
#[derive(Clone, Debug, Default)]
pub struct Versions(Vec<(&'static str, String)>);

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidVersions {
    #[error("must look like 2.14.1, '<2.17.1' or '>=2.0,<2.17.1'")]
    Form,
    #[error("is ambiguous: write a range as '>=5.6.0,<=5.6.1', and one version as '=1.0-1.1'")]
    Ambiguous,
    #[error("is a range without any version: search for each part on its own")]
    Empty,
}

/// A part of a version. The variants are in ascending order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Part {
    Prerelease(String),
    End,
    /// The `-` or `+` before a distribution's revision.
    Revision,
    Word(String),
    Number(u128),
}

impl FromStr for Versions {
    type Err = InvalidVersions;

    /// Refuses the texts that would find nothing, because that would look like good news.
    fn from_str(text: &str) -> Result<Self, InvalidVersions> {
        let mut all = text.to_ascii_lowercase().split(',').map(condition).collect::<Result<Vec<_>, _>>()?;
        all.sort();
        match &all[..] {
            [_] => {}
            [("<=", upper), (">=", lower)] if parts(lower).starts_with(&parts(upper)) => {}
            [("<" | "<=", upper), (">" | ">=", lower)]
                if [parts, semantic_parts].iter().any(|read| compare(&read(lower), &read(upper)).is_lt()) => {}
            [("<" | "<=", _), (">" | ">=", _)] => return Err(InvalidVersions::Empty),
            _ => return Err(InvalidVersions::Form),
        }
        Ok(Self(all))
    }
}

fn condition(text: &str) -> Result<(&'static str, String), InvalidVersions> {
    let text = text.trim();
    let operator = ["<=", ">=", "==", "<", ">", "="].into_iter().find(|it| text.starts_with(it)).unwrap_or("");
    let version = text[operator.len()..].trim().trim_end_matches(".*").trim_end_matches(".x");
    let is_valid = version.starts_with(|c: char| c.is_ascii_alphanumeric())
        && version.contains(|c: char| c.is_ascii_digit())
        && (!operator.starts_with(['<', '>']) || matches!(parts(version).first(), Some(Part::Number(_))))
        && !version.contains("..")
        && !version.ends_with(['+', '-'])
        && version.chars().all(|c| c.is_ascii_alphanumeric() || ".-+~_:^!".contains(c));
    let may_be_range = |(from, to): (&str, &str)| {
        let is_plain = to.contains('.') && to.chars().all(|c| c.is_ascii_digit() || c == '.');
        is_plain && compare(&parts(from), &parts(to)).is_lt()
    };
    if operator.is_empty() && version.split_once('-').is_some_and(may_be_range) {
        return Err(InvalidVersions::Ambiguous);
    }
    is_valid.then(|| (operator, version.to_owned())).ok_or(InvalidVersions::Form)
}

impl Versions {
    /// Returns whether the `version` of a package of this `kind` meets the conditions. A version without a number
    /// cannot be ruled out, so it does.
    pub fn contains(&self, kind: &str, version: &str) -> bool {
        let read = if SEMANTIC_KINDS.contains(&kind) { semantic_parts } else { parts };
        let installed = read(version);
        let meets = |(operator, given): &(&str, String)| {
            let given = &read(given);
            let order = compare(&installed, given);
            let is_same = order.is_eq() || installed.starts_with(given);
            match *operator {
                "<" => order.is_lt(),
                ">" => order.is_gt(),
                "<=" => order.is_lt() || is_same,
                ">=" => order.is_gt() || is_same,
                _ => is_same,
            }
        };
        !version.contains(|c: char| c.is_ascii_digit()) || self.0.iter().all(meets)
    }
}

fn semantic_parts(version: &str) -> Vec<Part> {
    parts(&version.split('+').next().unwrap_or_default().replacen('-', "~", 1))
}

/// Splits a version. Its epoch and a leading `v` or `go` are dropped, because advisories and packages differ in them.
fn parts(version: &str) -> Vec<Part> {
    let version = version.split_once(':').map_or(version, |(_, rest)| rest).to_ascii_lowercase();
    let is_same_kind =
        |a: &u8, b: &u8| a.is_ascii_digit() && b.is_ascii_digit() || a.is_ascii_alphabetic() && b.is_ascii_alphabetic();
    let bare = version.trim_start_matches('v').trim_start_matches("go");
    let mut runs = bare.as_bytes().chunk_by(is_same_kind).peekable();
    let (mut parts, mut previous) = (Vec::new(), 0);
    while let Some(run) = runs.next() {
        let text = String::from_utf8_lossy(run).into_owned();
        // Python's 1.0b1 precedes 1.0, whereas OpenSSL's 1.1.1b follows 1.1.1, and Debian's 1.0+b1 follows 1.0.
        let is_short = previous != b'+'
            && matches!(run, b"a" | b"b" | b"m")
            && runs.peek().is_some_and(|next| next[0].is_ascii_digit());
        match run[0] {
            first if first == b'~' || is_short || PRERELEASES.contains(&text.as_str()) => {
                parts.pop_if(|last| *last == Part::Revision);
                parts.push(Part::Prerelease(text));
            }
            b'0'..=b'9' => parts.push(Part::Number(text.parse().unwrap_or(u128::MAX))),
            b'a'..=b'z' if previous == b'~' => parts.push(Part::Prerelease(text)),
            b'a'..=b'z' => parts.push(Part::Word(text)),
            b'-' | b'+' => parts.push(Part::Revision),
            _ => {}
        }
        previous = run[0];
    }
    parts
}

fn compare(mut left: &[Part], mut right: &[Part]) -> Ordering {
    let end = Part::End;
    loop {
        match (left.first().unwrap_or(&end), right.first().unwrap_or(&end)) {
            (Part::End, Part::End) => return Ordering::Equal,
            (a, b) if a == b => (left, right) = (&left[1..], &right[1..]),
            (Part::Number(a), Part::Number(b)) => return a.cmp(b),
            // 2.17.0 equals 2.17.
            (Part::Number(0), _) => left = &left[1..],
            (_, Part::Number(0)) => right = &right[1..],
            (a, b) => return a.cmp(b),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_selected_as_advisories_name_them() {
        for (wanted, within, outside) in [
            ("2.14", "2.14 2.14.1 v2.14.0 1:2.14-3 (devel)", "2.1 2.140 12.14"),
            ("<1.2-1", "1.1-1+b1", "1.2-1+b1"),
            ("2.14.X", "2.14.1", "2.15.0"),
            ("=1.0-1.1", "1.0-1.1", "1.0-1"),
            ("1:2.36-9", "1:2.36-9 2.36-9+deb12u1", "2.36-10 2.36.9"),
            ("<2.17.0", "2.9 2.17.0-rc1 2.17~1 2.17b1", "2.17 2.17.0-1 2.100"),
            ("<2.36.1", "2.36-9 2.36-r9", "2.36.1-r0"),
            (">= 5.6.0, <=5.6.1", "5.6.0-0.2 5.6.1-1", "5.4.5 5.6.2"),
            (">1.1.1,<1.1.1n", "1.1.1b 1.1.1m-1", "1.1.1 1.1.1n-0 3.0.2"),
        ] {
            let versions: Versions = wanted.parse().unwrap();
            within.split(' ').for_each(|version| assert!(versions.contains("deb", version), "{wanted} has {version}"));
            outside
                .split(' ')
                .for_each(|version| assert!(!versions.contains("deb", version), "{wanted} lacks {version}"));
        }
        for invalid in "|<|^1.2|!=1|>=1 <2|5.6.0,5.6.1|1..2|1,|>1,<2,>3|é|all|5.6+|5.6.0-5.6.1|<5.0,>=5.6".split('|') {
            assert!(invalid.parse::<Versions>().is_err(), "{invalid}");
        }
    }

    #[test]
    fn the_versions_of_languages_have_their_own_spellings() {
        for (kind, wanted, within, outside) in [
            ("golang", "<go1.25.8", "v1.25.7", "v1.25.8"),
            ("golang", "<2.0.0", "v2.0.0-20240101-abcdef", "v2.0.0+incompatible"),
            ("npm", "<19.0.0", "19.0.0-next.3", "19.0.0"),
            ("npm", ">=19.0.0-next.2,<19.0.0-rc.1", "19.0.0-next.3", "19.0.0-next.1"),
        ] {
            let versions: Versions = wanted.parse().unwrap();
            assert_eq!([within, outside].map(|it| versions.contains(kind, it)), [true, false], "{wanted}");
        }
        assert!("<jdk17".parse::<Versions>().is_err());
    }
}
