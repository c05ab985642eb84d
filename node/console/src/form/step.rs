//! One call that a form makes, and the command that makes the same call.

use flotilla_aws::{ErrorCode, Operation, Service, json, validate::Checked};
use flotilla_base::shell_quote;
use serde_json::Value;

use super::subject::{self, Subject};
use crate::{ApiError, Call, context::Context};

pub(crate) struct Step {
    call: Call,
    checked: Checked,
    /// The command, if it is not the `aws` command for `call`.
    command: Option<String>,
    /// The field beside which an error appears if it names no other.
    pub(super) field: &'static str,
    pub(super) is_needed: bool,
    /// Whether the step only names a subject. It neither runs nor has a command.
    pub(super) is_watch: bool,
    /// The step that reverses this one if a later step fails.
    pub(super) undo: Option<Box<Step>>,
}

/// The outputs of the steps that ran, each with its service and operation.
#[derive(Default)]
pub(crate) struct Outputs(Vec<(Service, &'static str, Vec<u8>)>);

impl Outputs {
    /// Returns the output of the last step that called `O`.
    pub(crate) fn of<O: Operation>(&self) -> Option<O::Output> {
        let (.., output) = self.0.iter().rfind(|(service, name, _)| (*service, *name) == (O::SERVICE, O::NAME))?;
        json::decode(output).ok()
    }
}

impl Step {
    pub(crate) fn new<O: Operation>(input: &O::Input) -> Self {
        let call = Call::new::<O>(input);
        Self { call, checked: O::check(input), command: None, field: "", is_needed: true, is_watch: false, undo: None }
    }

    /// Stands for a step that the form has only after certain input. The opened form must already note its subject.
    pub(crate) fn watch<O: Operation>(input: &O::Input) -> Self {
        Self { is_needed: false, is_watch: true, ..Self::new::<O>(input) }
    }

    pub(crate) fn about(self, field: &'static str) -> Self {
        Self { field, ..self }
    }

    /// Skips the step if its fields are unchanged, so that the user needs permission only for what they change.
    pub(crate) fn only_if(self, is_needed: bool) -> Self {
        Self { is_needed, ..self }
    }

    pub(crate) fn undone_by(self, undo: Self) -> Self {
        Self { undo: Some(Box::new(undo)), ..self }
    }

    pub(crate) fn signed_for(self, region: Option<&'static str>) -> Self {
        Self { call: Call { region, ..self.call }, ..self }
    }

    /// Shows a `flotilla` command, for a call that the `aws` command cannot make.
    pub(crate) fn shown_as_flotilla(self, cx: &Context<'_>, words: &[&str]) -> Self {
        self.shown_as(flotilla_command(cx, words))
    }

    pub(crate) fn shown_as(self, command: String) -> Self {
        Self { command: Some(command), ..self }
    }

    pub(crate) fn command(&self, cx: &Context<'_>) -> String {
        let region = self.call.region.unwrap_or(&cx.request.home_region);
        self.command.clone().unwrap_or_else(|| aws_command(&self.call, region, &cx.endpoint()))
    }

    /// Returns the error of the API's checks that need no state. All steps must pass them before the first one runs.
    pub(crate) fn invalid(&self) -> Option<ApiError> {
        self.checked.clone().err().map(ApiError::from)
    }

    pub(super) fn subjects(&self) -> Vec<Subject> {
        subject::of(&self.call)
    }

    pub(super) async fn run(&self, cx: &Context<'_>, outputs: &mut Outputs) -> Result<(), ApiError> {
        let encoded = cx.backend.call(&self.call).await?;
        let output: Value = serde_json::from_slice(&encoded).unwrap_or_default();
        outputs.0.push((self.call.service, self.call.operation, encoded));
        // A batch operation succeeds as a whole, and lists what it could not do.
        match output["failures"][0]["failureReason"].as_str() {
            Some(reason) => Err(ApiError::new(ErrorCode::VALIDATION, reason)),
            None => Ok(()),
        }
    }
}

pub(crate) fn flotilla_command(cx: &Context<'_>, words: &[&str]) -> String {
    let words: Vec<String> = words.iter().map(|word| shell_quote(word)).collect();
    format!("flotilla {} --endpoint {}", words.join(" "), shell_quote(&cx.endpoint()))
}

/// Returns the `aws` command for a call. It names the endpoint, so that it cannot reach AWS by mistake.
fn aws_command(call: &Call, region: &str, endpoint: &str) -> String {
    let input: Value = serde_json::from_slice(&call.input).unwrap_or_default();
    let options: Option<Vec<String>> = input.as_object().into_iter().flatten().map(option).collect();
    let options = options.unwrap_or_else(|| vec![format!("--cli-input-json {}", shell_quote(&input.to_string()))]);
    let mut lines = vec![format!("aws {} {}", call.service.signing_name(), kebab_case(call.operation))];
    lines.extend(options.into_iter().filter(|option| !option.is_empty()));
    lines.extend([format!("--region {}", shell_quote(region)), format!("--endpoint-url {}", shell_quote(endpoint))]);
    lines.join(" \\\n  ")
}

/// Returns the option for one member of the input. Returns `None` if the `aws` command would not take the value as
/// text: it reads a leading dash as another option, and replaces `file://…` and other URLs with their content. No
/// argument can hold NUL.
fn option((member, value): (&String, &Value)) -> Option<String> {
    let name = kebab_case(member);
    let word = |text: &str| {
        let is_url = text.split_once("://").is_some_and(|(scheme, _)| scheme.chars().all(char::is_alphanumeric));
        (!text.starts_with('-') && !is_url && !text.contains('\0')).then(|| shell_quote(text))
    };
    Some(match value {
        Value::Bool(true) => format!("--{name}"),
        Value::Bool(false) | Value::Null => String::new(),
        Value::String(text) => format!("--{name} {}", word(text)?),
        other => format!("--{name} {}", shell_quote(&other.to_string())),
    })
}

fn kebab_case(name: &str) -> String {
    let mut kebab = String::new();
    for letter in name.chars() {
        if letter.is_uppercase() && !kebab.is_empty() {
            kebab.push('-');
        }
        kebab.push(letter.to_ascii_lowercase());
    }
    kebab
}

#[cfg(test)]
mod tests {
    use flotilla_aws::ecr::*;

    use super::*;

    fn command(description: &str) -> String {
        let input = UpdateRepositoryCreationTemplateInput {
            prefix: "team".into(),
            description: Some(description.into()),
            applied_for: Some(vec!["REPLICATION".into()]),
            ..Default::default()
        };
        aws_command(&Call::new::<UpdateRepositoryCreationTemplate>(&input), "eu-1", "http://a:1").replace(" \\\n ", "")
    }

    #[test]
    fn a_command_has_one_quoted_option_for_each_member() {
        let expected = r#"aws ecr update-repository-creation-template --applied-for '["REPLICATION"]' --description 'it'\''s $(id)' --prefix team --region eu-1 --endpoint-url http://a:1"#;
        assert_eq!(command("it's $(id)"), expected);
    }

    #[test]
    fn a_value_that_the_aws_command_would_interpret_is_passed_as_json() {
        for value in ["file:///etc/passwd", "fileb://a", "https://example.com", "--debug", "a\0b"] {
            let command = command(value);
            assert!(command.contains("--cli-input-json '{") && !command.contains("--description"), "{command}");
        }
    }
}
