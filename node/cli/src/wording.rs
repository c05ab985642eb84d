//! Rewords the API's errors, which name members and regular expressions as AWS does, in the terms of the command line.

use std::path::PathBuf;

use clap::{Arg, ArgMatches, Command, parser::ValueSource};

use crate::{conventions::value_name, error::CliError, names::NAME_FORM};

/// The arguments of the members that share no word with them, or whose first word would mislead.
const MEMBERS: &[(&str, &[&str])] = &[
    ("acceptances", &["accept"]),
    ("acceptances.reason", &["reason"]),
    ("acceptances.repositoryName", &["in"]),
    ("acceptedVulnerabilities", &["accept"]),
    ("accountId", &["for-account"]),
    ("AssumeRolePolicyDocument", &["trust"]),
    ("credentialArn", &["credential-arn", "secret"]),
    ("destination", &["region"]),
    ("document", &["file"]),
    ("ecrRepositoryPrefix", &["rule"]),
    ("imageTag", &["tag"]),
    ("imageTagMutabilityExclusionFilters", &["exclude-tag"]),
    ("intervalSeconds", &["every"]),
    ("leaseSeconds", &["fence"]),
    ("limitBytes", &["quota"]),
    ("maxBytes", &["size"]),
    ("PolicyDocument", &["file", "trust"]),
    ("PolicyText", &["repository-policy"]),
    ("pushRepositories", &["prefix"]),
    ("repositories", &["repositories", "robot-pulls"]),
    ("repositoryName", &["image", "reference"]),
    ("repositoryPrefixes", &["repositories"]),
    ("SecretId", &["secret", "name"]),
    ("signatures.signers.certificateAuthority", &["signed-by-authority"]),
    ("signatures.signers.profileName", &["signed-by-profile"]),
    ("signatures.signers.publicKey", &["signed-by-key"]),
    ("signingSecret", &["secret-file"]),
    ("sourceIp", &["address"]),
    ("upstreamRepositoryPrefix", &["upstream-prefix"]),
];

/// The beginnings of the API's regular expressions, each with what it allows.
const FORMS: [(&str, &str); 16] = [
    ("[a-z0-9]+((", NAME_FORM),
    ("((?:[a-z0-9]+", NAME_FORM),
    ("[0-9]{12}", "12 digits"),
    ("[0-9a-z-]{2,25}", "2 to 25 lower-case letters, digits or hyphens"),
    ("[0-9a-f]{8,64}", "8 to 64 hexadecimal digits"),
    ("[0-9a-fA-F]{8}-", "an id as `list` shows it"),
    ("[A-Z0-9]{12,128}", "12 to 128 capital letters or digits"),
    ("[A-Za-z0-9._-]{1,64}", "1 to 64 letters, digits or any of `._-`"),
    ("[A-Za-z0-9+=,.@_-]{1,64}", "1 to 64 letters, digits or any of `+=,.@_-`"),
    ("[\\w+=,.@-]", "letters, digits or any of `+=,.@_-`"),
    ("[a-z0-9._/*-]{1,256}", "1 to 256 lower-case letters, digits or any of `._/*-`"),
    ("[a-z0-9][a-z0-9._-]*", "lower-case letters, digits or any of `._-`, and begin with a letter or a digit"),
    ("[a-zA-Z0-9_][", "1 to 128 letters, digits or any of `._-`, and not begin with `.` or `-`"),
    ("^[0-9a-zA-Z._*-]", "1 to 128 letters, digits or any of `._*-`"),
    ("^arn:aws(-\\w+)*:secretsmanager", "the ARN of a secret whose name begins with ecr-pullthroughcache/"),
    ("^arn:aws(-[a-z]+)*:iam", "the ARN of a user or a role"),
];

const PHRASES: [(&str, &str); 9] = [
    (" 1 elements", " 1 element"),
    ("must not be null", "needs a value"),
    ("must satisfy enum value set:", "must be one of"),
    ("must have value greater than or equal to", "must be at least"),
    ("must have value less than or equal to", "must be at most"),
    ("must have length greater than or equal to", "must have a length of at least"),
    ("must have length less than or equal to", "must have a length of at most"),
    ("must have size greater than or equal to", "the number of values must be at least"),
    ("must have size less than or equal to", "the number of values must be at most"),
];

/// The arguments of the running command.
#[derive(Clone, Debug, Default)]
pub struct ArgumentNames(Vec<ArgumentName>);

#[derive(Clone, Debug)]
struct ArgumentName {
    /// The stems of its field's name and of its flag.
    stems: Vec<String>,
    /// The flag or the placeholder, with its file. No other value is repeated, because a URL may hold a password.
    label: String,
    is_given: bool,
}

impl ArgumentNames {
    pub fn of(command: &Command, matches: &ArgMatches) -> Self {
        if let Some((name, matches)) = matches.subcommand() {
            return command.find_subcommand(name).map(|below| Self::of(below, matches)).unwrap_or_default();
        }
        let name = |argument: &Arg| {
            let (id, long) = (argument.get_id().as_str(), argument.get_long());
            let files = matches.try_get_many::<PathBuf>(id).ok().flatten();
            let file = files.map(|files| Vec::from_iter(files.map(|file| file.to_string_lossy())).join(" or "));
            let label = match (long, file) {
                (Some(long), Some(file)) => format!("--{long} {file}"),
                (Some(long), None) => format!("--{long}"),
                (None, file) => file.unwrap_or_else(|| format!("<{}>", value_name(argument))),
            };
            let is_given =
                argument.get_action().takes_values() && matches.value_source(id) == Some(ValueSource::CommandLine);
            ArgumentName { stems: [id].into_iter().chain(long).map(stem).collect(), label, is_given }
        };
        Self(command.get_arguments().map(name).collect())
    }

    /// Rewords an error, and keeps its exit code.
    pub(crate) fn reword(&self, error: CliError) -> CliError {
        let original = error.chain();
        let lines = original.lines().map(|line| self.reword_line(line).unwrap_or_else(|| line.to_owned()));
        let text = Vec::from_iter(lines).join("\n");
        if text == original { error } else { CliError::Reworded { text, code: error.code() } }
    }

    fn reword_line(&self, line: &str) -> Option<String> {
        if line.starts_with("MalformedPolicyDocument") {
            return Some(format!("{}: {line}", self.label("PolicyDocument")));
        }
        if let Some((before, rest)) = line.split_once("with imageId {imageDigest:'") {
            let (id, after) = rest.split_once("'}")?;
            let parts = Vec::from_iter(id.rsplit("', imageTag:'").filter(|part| *part != "null"));
            return Some(format!("{before}'{}'{after}", parts.join("@")));
        }
        let (before, rest) = line.split_once("Invalid parameter at '")?;
        let (member, rest) = rest.split_once("' failed to satisfy constraint: '")?;
        let (why, after) = rest.rsplit_once('\'')?;
        let is_time = member.ends_with("Seconds") || member.ends_with("Duration");
        let unit = if is_time && why.ends_with(|c: char| c.is_ascii_digit()) { " seconds" } else { "" };
        Some(format!("{before}{}: {}{unit}{after}", self.label(member), plain_reason(why)))
    }

    /// Finds the given argument that shares the most words with `member`. Without one, spells the member in words.
    fn label(&self, member: &str) -> String {
        let (words, root) = (words(member), member.split(['.', '[']).next().unwrap_or_default());
        let rows =
            [member, root].into_iter().flat_map(|name| MEMBERS.iter().find(|row| row.0.eq_ignore_ascii_case(name)));
        let mut stems: Vec<String> = rows.flat_map(|(_, names)| names.iter().map(|name| stem(name))).collect();
        stems.extend((1..=words.len()).rev().flat_map(|len| words.windows(len)).map(|run| stem(&run.concat())));
        let given = stems.iter().find_map(|stem| self.0.iter().find(|it| it.is_given && it.stems.contains(stem)));
        let found = given.or_else(|| self.0.iter().find(|it| it.stems.contains(&stem(member))));
        found.map_or_else(|| format!("the {}", words.join(" ")), |it| it.label.clone())
    }
}

/// Rewords an error that a report shows as one of its results.
pub(crate) fn without_members(error: CliError) -> String {
    ArgumentNames::default().reword(error).chain()
}

fn plain_reason(why: &str) -> String {
    match why.strip_prefix("must satisfy regular expression '") {
        Some(pattern) => match FORMS.iter().find(|(beginning, _)| pattern.starts_with(beginning)) {
            Some((_, form)) => format!("must be {form}"),
            None => "does not have the required form".to_owned(),
        },
        None => PHRASES.iter().fold(why.to_owned(), |why, (phrase, plain)| why.replace(phrase, plain)),
    }
}

/// Splits a member such as `robot.expiresAt` into lower-case words.
fn words(member: &str) -> Vec<String> {
    let spaced: String = member.chars().flat_map(|c| c.is_uppercase().then_some(' ').into_iter().chain([c])).collect();
    spaced.split(|c: char| !c.is_alphabetic()).filter(|word| !word.is_empty()).map(str::to_lowercase).collect()
}

/// Makes the spellings of a name comparable: `include-tag`, `include_tags` and `includeTags`.
fn stem(name: &str) -> String {
    name.replace(['-', '_'], "").to_lowercase().trim_end_matches(['e', 's']).to_owned()
}

#[cfg(test)]
mod tests {
    use clap::Subcommand;
    use flotilla_aws::validate::InvalidParameter;

    use super::*;
    use crate::{ClientCommand, fake_node::FakeNode, run::tests::execute_line};

    fn names(line: &str) -> ArgumentNames {
        let mut program = ClientCommand::augment_subcommands(Command::new("flotilla").no_binary_name(true));
        let matches = program.try_get_matches_from_mut(line.split(' ')).unwrap();
        ArgumentNames::of(&program, &matches)
    }

    #[tokio::test]
    async fn a_refused_value_is_named_by_its_flag_and_its_form_in_words() {
        let node = FakeNode::start(&[]).await;
        for (line, expected) in [
            ("repository create Shop", "<NAME>: must be lower-case letters"),
            ("repository create shop --mutability immutable --exclude-tag ! --tag a=b", "--exclude-tag: must be 1 to"),
            ("rule create hub quay.io --upstream-prefix x", "--upstream-prefix: must have a length of at least 2"),
            ("robot create ci --repositories UP", "--repositories: must be 1 to 256 lower-case"),
            ("key create --for-account 12", "--for-account: must be 12 digits"),
            ("user policy show dev !", "<POLICY>: must be letters"),
            ("user policy show ! read", "<NAME>: must be letters"),
        ] {
            let error = execute_line(&node, &Vec::from_iter(line.split(' '))).await.unwrap_err();
            let error = names(line).reword(error);
            assert!(error.code() == 2 && error.to_string().starts_with(expected), "{line}: {error}");
        }
    }

    #[test]
    fn a_nodes_error_names_the_file_and_keeps_its_exit_code() {
        let names = names("template create shop --repository-policy a.json --lifecycle-policy b.json");
        for (member, expected) in [
            ("LifecyclePolicyText", "--lifecycle-policy b.json: isn't JSON"),
            ("nextToken", "the next token: isn't JSON"),
        ] {
            let error = names.reword(CliError::Outcome(InvalidParameter::new(member, "isn't JSON").to_string()));
            assert_eq!((error.code(), error.to_string().as_str()), (1, expected));
        }
    }

    #[test]
    fn one_element_is_singular() {
        assert_eq!(plain_reason("at most 1 elements, not 11 elements"), "at most 1 element, not 11 elements");
    }
}
