/// Quotes a text so that a POSIX shell passes it on as one unchanged word. A plain word stays unquoted.
pub fn shell_quote(text: &str) -> String {
    // `=` and `%` are not plain: zsh expands `=name`, and fish expands `%self`.
    let is_plain = !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_./:@,+".contains(c));
    if is_plain { text.to_owned() } else { format!("'{}'", text.replace('\'', r"'\''")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_words_that_no_shell_expands_stay_unquoted() {
        assert_eq!(shell_quote("host:5000/a-b_c@sha256:1.2,3+4"), "host:5000/a-b_c@sha256:1.2,3+4");
        for text in ["", "=ls", "a:=ls", "%self", "~", "a b"] {
            assert_eq!(shell_quote(text), format!("'{text}'"));
        }
    }
}
