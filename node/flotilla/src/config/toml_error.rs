//! Formats errors in a configuration file without quoting its values, because a line may contain a proxy's password.

/// Returns the error's position, key and expected value. The `toml` crate's own message would print the entire line,
/// including the value.
pub(crate) fn explain(text: &str, error: &toml::de::Error) -> String {
    let what = without_value(error.message());
    let Some(before) = error.span().and_then(|span| text.get(..span.start)) else { return what };
    let line = before.matches('\n').count() + 1;
    let line_start = before.rsplit('\n').next().unwrap_or_default();
    let column = line_start.chars().count() + 1;
    match key(line_start) {
        Some(key) => format!("line {line}, column {column}: {key}: {what}"),
        None => format!("line {line}, column {column}: {what}"),
    }
}

pub(super) fn is_missing_key(error: &toml::de::Error) -> bool {
    error.message().starts_with("missing field")
}

/// Returns the TOML key on the line that has an error. `line_start` is the text of that line before the error.
///
/// Only a plain, unquoted key is returned. Any other text might be part of a value, which must not appear in an error
/// message.
fn key(line_start: &str) -> Option<&str> {
    let key = line_start.split_once('=')?.0.trim();
    let is_bare = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.');
    (!key.is_empty() && key.chars().all(is_bare)).then_some(key)
}

/// Removes the offending value from a serde message such as `invalid type: string "x", expected a sequence`, and keeps
/// the expected type.
fn without_value(message: &str) -> String {
    for kind in ["invalid type", "invalid value", "invalid length"] {
        if let Some(found) = message.strip_prefix(kind) {
            // Split at the last occurrence, because the offending value may also contain ", expected ".
            let expected = found.rsplit_once(", expected ").map_or("something else", |(_, expected)| expected);
            return format!("{kind}, expected {expected}");
        }
    }
    message.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    #[test]
    fn errors_name_the_line_but_never_repeat_a_password() {
        let node = "[node]\ndata_dir = \"/x\"\n[upstream]\n";
        for line in [
            "http_proxy = \"http://user:pa55word@proxy:1",
            "http_proxy = http://user:pa55word@proxy:1",
            "http_proxy = [\"http://user:pa55word@proxy:1\"]",
            "http_proxy = { url = \"http://user:pa55word@proxy:1\" }",
            "no_proxy = \"http://user:pa55word@proxy:1\"",
            "no_proxy = \"pa55word, expected pa55word\"",
            "https_proxy = \"http://user:pa55word@proxy:1\" x",
            "connect_timeout_seconds = \"http://user:pa55word@proxy:1\"",
        ] {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("flotilla.toml");
            std::fs::write(&path, format!("{node}{line}\n")).unwrap();
            let error = Config::read(Some(&path)).unwrap_err();
            let told = format!("{error} {error:?}");
            assert!(!told.contains("pa55word"), "{line}: {told}");
            assert!(told.contains("line 4, column "), "{line}: {told}");
        }
    }

    #[test]
    fn errors_give_the_position_key_and_cause() {
        let text = "[a]\nb = \"x\"\n";
        let error = toml::from_str::<std::collections::BTreeMap<String, std::collections::BTreeMap<String, u8>>>(text);
        assert_eq!(explain(text, &error.unwrap_err()), "line 2, column 5: b: invalid type, expected u8");
    }
}
