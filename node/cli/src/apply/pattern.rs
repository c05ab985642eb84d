//! Matches the `AllowedPattern` of a parameter, which is a regular expression in Java's syntax.

use fancy_regex::Regex;

/// Java's names of POSIX classes. Unlike Unicode properties of the same names, they cover only ASCII.
const POSIX_CLASSES: [&str; 13] = [
    "Alnum", "Alpha", "ASCII", "Blank", "Cntrl", "Digit", "Graph", "Lower", "Print", "Punct", "Space", "Upper",
    "XDigit",
];

/// Compiles a regular expression so that it matches only a whole value, not a part of one. A badly written expression
/// cannot make matching hang, because `fancy_regex` limits backtracking.
pub(super) fn compile(pattern: &str) -> Result<Regex, Box<fancy_regex::Error>> {
    let pattern = from_java(pattern);
    // Check the pattern's syntax on its own first. An invalid pattern such as `a)(b` would become valid once it is
    // wrapped in the group below.
    fancy_regex::Expr::parse_tree(&pattern)?;
    Ok(Regex::new(&format!(r"\A(?:{pattern})\z"))?)
}

/// Translates a Java pattern for `fancy_regex`, by replacing the escapes whose meaning differs between the two.
fn from_java(pattern: &str) -> String {
    let class = |name: &str, is_negated: bool| format!("[{}[:{name}:]]", if is_negated { "^" } else { "" });
    let mut translated = String::new();
    let mut rest = pattern;
    while let Some((before, after)) = rest.split_once('\\') {
        translated.push_str(before);
        let mut characters = after.chars();
        let escaped = characters.next().unwrap_or('\\');
        rest = characters.as_str();
        let posix = POSIX_CLASSES.iter().find_map(|name| Some((name, rest.strip_prefix(&format!("{{{name}}}"))?)));
        translated += &match (escaped, posix) {
            ('d' | 'D', _) => class("digit", escaped == 'D'),
            ('w' | 'W', _) => class("word", escaped == 'W'),
            ('s' | 'S', _) => class("space", escaped == 'S'),
            ('p' | 'P', Some((name, after))) => {
                rest = after;
                class(&name.to_ascii_lowercase(), escaped == 'P')
            }
            ('Q', _) => {
                let (quoted, after) = rest.split_once(r"\E").unwrap_or((rest, ""));
                rest = after;
                fancy_regex::escape(quoted).into_owned()
            }
            ('<' | '>', _) => escaped.to_string(),
            ('h', _) => r"[\t\p{Zs}]".to_owned(),
            ('H', _) => r"[^\t\p{Zs}]".to_owned(),
            _ => format!("\\{escaped}"),
        };
    }
    translated + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_the_whole_value_as_in_java() {
        for (pattern, matches, does_not) in [
            ("[a-z]+", "abc", "abc1"),
            ("a|b", "b", "ab"),
            (r"^\d{2}$", "12", "١٢"),
            (r"[\w-.]+\S", "a-_.!", "ä!"),
            (r"^(?!aws)(?=.*\d)\p{Alnum}+$", "team1", "aws1"),
            (r"\<\Q.*\E\>\/\\d", r"<.*>/\d", r"<a>/\d"),
            ("^$|^x$", "", "x\n"),
        ] {
            let regex = compile(pattern).unwrap();
            assert!(regex.is_match(matches).unwrap() && !regex.is_match(does_not).unwrap(), "{pattern}");
        }
        assert!(compile("a)(b").is_err());
    }
}
