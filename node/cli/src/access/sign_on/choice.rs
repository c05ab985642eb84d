//! Lets a person choose one of several names.

use std::io::{self, BufRead, IsTerminal, Read, Write};

use crate::{
    error::CliError,
    output::{plain, terminal},
};

/// Maximum bytes of an answer.
const ANSWER_LIMIT: u64 = 4096;

/// Returns the index of the only name, or of the one that the person picks. `option` is the long option that names one.
pub(super) fn choose(option: &str, names: &[&str]) -> Result<usize, CliError> {
    if names.len() == 1 {
        return Ok(0);
    }
    // Unit tests may run on a terminal, and must not wait for it.
    if cfg!(test) || !io::stdin().is_terminal() || !terminal::stderr().is_terminal() {
        return Err(unanswered(option, names));
    }
    ask(option, names, &mut io::stdin().lock(), &mut terminal::stderr())
}

/// Asks until an answer is valid, at most three times: a typing error must not cost a new sign-in.
fn ask(option: &str, names: &[&str], input: &mut impl BufRead, out: &mut impl Write) -> Result<usize, CliError> {
    for (at, name) in names.iter().enumerate() {
        writeln!(out, "{:>3}  {}", at + 1, plain(name)).map_err(CliError::Write)?;
    }
    for _ in 0..3 {
        write!(out, "Which {option}? ").and_then(|()| out.flush()).map_err(CliError::Write)?;
        let mut answer = String::new();
        if input.by_ref().take(ANSWER_LIMIT).read_line(&mut answer).is_ok_and(|read| read == 0) {
            break;
        }
        let answer = answer.trim();
        let numbered = answer.parse::<usize>().ok().and_then(|number| number.checked_sub(1));
        if let Some(at) = numbered.filter(|at| *at < names.len()).or(names.iter().position(|name| *name == answer)) {
            return Ok(at);
        }
    }
    Err(unanswered(option, names))
}

fn unanswered(option: &str, names: &[&str]) -> CliError {
    CliError::Usage(format!("give --{option} with one of: {}", plain(&names.join(", "))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_is_a_number_or_a_name() {
        for (typed, chosen) in [("2\n", Some(1)), ("0\n3\n a \n", Some(0)), ("", None), ("\n\n\n1\n", None)] {
            let mut shown = Vec::new();
            assert_eq!(ask("role", &["a", "b"], &mut typed.as_bytes(), &mut shown).ok(), chosen, "{typed:?}");
            assert!(shown.starts_with(b"  1  a\n  2  b\nWhich role? "));
        }
    }
}
