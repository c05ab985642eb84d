use crate::terminal::is_control;

/// Quotes a text so that a POSIX shell passes it on as one unchanged word. A plain word stays unquoted.
///
/// A terminal acts on a pasted control character even between quotes, so `printf` produces each one except the line
/// break. No word can hold NUL, which becomes U+FFFD: dropping it could turn one name into another.
pub fn shell_quote(text: &str) -> String {
    // `=` and `%` are not plain: zsh expands `=name`, and fish expands `%self`.
    let is_plain = !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_./:@,+".contains(c));
    if is_plain {
        return text.to_owned();
    }
    let mut quoted = String::from("'");
    for c in text.chars() {
        match c {
            '\'' => quoted.push_str(r"'\''"),
            '\0' => quoted.push(char::REPLACEMENT_CHARACTER),
            c if is_control(c) && c != '\n' => {
                // Not `$'…'`, which dash and fish do not know.
                let octal: String = c.encode_utf8(&mut [0; 4]).bytes().map(|byte| format!("\\{byte:03o}")).collect();
                quoted.push_str(&format!(r#"'"$(printf '{octal}')"'"#));
            }
            c => quoted.push(c),
        }
    }
    quoted + "'"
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

    #[test]
    fn a_quoted_word_holds_no_control_character() {
        assert_eq!(shell_quote("a\u{3}b\u{9b}"), r#"'a'"$(printf '\003')"'b'"$(printf '\302\233')"''"#);
        assert_eq!(shell_quote("a\0b\nc"), "'a\u{fffd}b\nc'");
    }
}
