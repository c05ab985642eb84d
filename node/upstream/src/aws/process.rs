//! Runs the `credential_process` of a profile.

use std::{fmt, process::Stdio, time::Duration};

use flotilla_base::{Secret, text};
use serde_json::Value;
use tokio::{io::AsyncReadExt, process::Command, time::timeout};

use super::{AwsError, fetch::IssuedKeys};

const TIMEOUT: Duration = Duration::from_secs(30);
const OUTPUT_LIMIT_BYTES: usize = 64 << 10;

pub(crate) struct Program {
    name: String,
    /// The arguments may contain secrets, so no message shows them.
    arguments: Vec<String>,
}

impl Program {
    /// Splits a command line as a POSIX shell does, but expands nothing.
    pub(crate) fn parse(line: &str) -> Result<Self, &'static str> {
        let (mut words, mut word, mut quote) = (Vec::new(), None::<String>, None);
        let mut characters = line.chars().peekable();
        while let Some(character) = characters.next() {
            match (quote, character) {
                (None, ' ' | '\t') => words.extend(word.take()),
                (None, '\'' | '"') => (quote, word) = (Some(character), word.or(Some(String::new()))),
                (Some(open), _) if open == character => quote = None,
                (None | Some('"'), '\\') => {
                    let escaped = characters.next_if(|next| quote.is_none() || matches!(next, '"' | '\\'));
                    word.get_or_insert_default().push(escaped.unwrap_or(character));
                }
                _ => word.get_or_insert_default().push(character),
            }
        }
        let mut words = words.into_iter().chain(word);
        match (words.next(), quote) {
            (Some(name), None) => Ok(Self { name, arguments: words.collect() }),
            _ => Err("credential_process is empty, or has a quote that is not closed"),
        }
    }

    /// Runs the program and parses what it prints. Cancelling kills it.
    pub(crate) async fn run(&self) -> Result<IssuedKeys, AwsError> {
        let about = |what: &str| format!("credential_process '{}' {what}", self.name);
        let late = |_| AwsError::Unavailable(about(&format!("did not finish within {} s", TIMEOUT.as_secs())));
        let output = timeout(TIMEOUT, self.output()).await.map_err(late)?;
        let unusable = |why: &str| AwsError::Unusable(about(why));
        let printed = text::decode_secret(output.map_err(|why| unusable(&why))?.expose()).unwrap_or_default();
        // The parser's message could quote a key.
        let json: Value = serde_json::from_str(&printed).unwrap_or_default();
        if json["Version"] != 1 {
            return Err(unusable("did not print a JSON object with \"Version\": 1"));
        }
        IssuedKeys::from_members("SessionToken", |name| json[name].as_str().map(str::to_owned))
            .map_err(|why| unusable(&format!("printed {why}")))
    }

    async fn output(&self) -> Result<Secret, String> {
        let failed = |error| format!("cannot be run: {error}");
        let mut command = Command::new(&self.name);
        // Its standard error would end up in the node's log, and may contain secrets.
        command.args(&self.arguments).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut child = command.kill_on_drop(true).spawn().map_err(failed)?;
        let mut output = Vec::new();
        if let Some(stdout) = child.stdout.take() {
            stdout.take(OUTPUT_LIMIT_BYTES as u64 + 1).read_to_end(&mut output).await.map_err(failed)?;
        }
        if output.len() > OUTPUT_LIMIT_BYTES {
            return Err("printed more than 64 KiB".to_owned());
        }
        match child.wait().await.map_err(failed)? {
            status if status.success() => Ok(Secret::new(output)),
            status => Err(format!("ended with {status}; run it as the node's user to see why")),
        }
    }
}

impl fmt::Debug for Program {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_line_is_split_as_by_the_aws_tools() {
        let program = Program::parse(r#""/opt/my tool"  a\ b '' 'c\d'"e\"\f" $HOME #x"#).unwrap();
        assert_eq!(program.name, "/opt/my tool");
        assert_eq!(program.arguments, ["a b", "", r#"c\de"\f"#, "$HOME", "#x"]);
        assert!(Program::parse("a 'b").is_err() && Program::parse(" ").is_err());
    }
}
