//! The fields that take an upstream's credential, and the part of a form that chooses one.

use flotilla_aws::secretsmanager::{
    CreateSecret, CreateSecretInput, DeleteSecret, DeleteSecretInput, ListSecrets, ListSecretsInput, NAME_PREFIX,
    PutSecretValue, PutSecretValueInput, SecretListEntry, Sensitive,
};
use flotilla_registry::secret::SecretId;
use serde_json::{Map, Value};

use super::prelude::*;

const FIELD: &str = "credentialArn";
const KIND: &str = "credentialKind";
/// The values of the choices that create a secret, replace its value, and ask for AWS keys. The style sheet knows them.
const NEW: &str = "new";
const REPLACE: &str = "replace";
const AWS: &str = "aws";
/// The only member of a secret's value that may be left out.
const SESSION_TOKEN: &str = "sessionToken";

/// The members of a secret's value, which are also the names of their fields. Each has its label, and the text that a
/// command shows instead of it if it is confidential.
type Members = &'static [(&'static str, &'static str, Option<&'static str>)];
const TOKEN_MEMBERS: Members = &[("username", "User name", None), ("accessToken", "Access token", Some("YOUR_TOKEN"))];
const AWS_MEMBERS: Members = &[
    ("accessKeyId", "Access key ID", None),
    ("secretAccessKey", "Secret access key", Some("YOUR_SECRET_KEY")),
    (SESSION_TOKEN, "Session token, if the keys have one", Some("YOUR_SESSION_TOKEN")),
];

/// Returns the part of a secret's name or ARN that the user chose.
pub(super) fn short_name(id: &str) -> &str {
    id.split_once(NAME_PREFIX).map_or(id, |(_, name)| name)
}

/// Returns whether a rule's credential `arn` names `secret`. A rule may leave out the random ending of the ARN.
pub(super) fn names(arn: &str, secret: &SecretListEntry) -> bool {
    [short_name(&secret.arn), short_name(&secret.name)].contains(&short_name(arn))
}

/// Returns the fields for a secret's value.
pub(super) fn value_fields() -> Vec<Field> {
    let kinds = vec![Choice::new("", "A user name and a token"), Choice::new(AWS, "AWS keys, for Amazon ECR")];
    let mut fields = vec![Field::new(KIND, "Signs in with", Control::Select(kinds)).shown_if("if-credential")];
    for (members, condition) in [(TOKEN_MEMBERS, "if-credential if-token"), (AWS_MEMBERS, "if-credential if-aws-keys")]
    {
        fields.extend(members.iter().map(|(name, label, stand_in)| {
            let control = if stand_in.is_some() { Control::Password } else { Control::Text };
            Field::new(name, label, control).shown_if(condition)
        }));
    }
    fields
}

/// Returns the step that `store` makes of the typed value. Its command has stand-ins for the confidential members.
fn step_with_value(cx: &Context<'_>, form: &mut Form<'_>, store: impl Fn(Option<Sensitive>) -> Step) -> Step {
    let members = if form.get(KIND) == AWS { AWS_MEMBERS } else { TOKEN_MEMBERS };
    let (mut value, mut shown) = (Map::new(), Map::new());
    for &(name, _, stand_in) in members {
        let typed = form.get(name).to_owned();
        if typed.is_empty() && name == SESSION_TOKEN {
            continue;
        } else if typed.is_empty() {
            form.refuse(name, "This field is required.");
        } else if typed.contains(char::is_control) {
            form.refuse(name, "This value has a control character.");
        } else if name == "username" && typed.contains(':') {
            form.refuse(name, "A user name cannot have a colon.");
        }
        shown.insert(name.to_owned(), stand_in.unwrap_or(&typed).into());
        value.insert(name.to_owned(), typed.into());
    }
    let [step, shown] = [value, shown].map(|members| store(Some(Sensitive(Value::Object(members).to_string()))));
    step.shown_as(shown.command(cx))
}

/// Returns the step that creates the secret with the full name `name`.
pub(super) fn create_step(cx: &Context<'_>, form: &mut Form<'_>, name: &str) -> Step {
    step_with_value(cx, form, |secret_string| {
        Step::new::<CreateSecret>(&CreateSecretInput { name: name.to_owned(), secret_string, ..Default::default() })
    })
}

/// Returns the step that gives a new value to the secret with the full name or ARN `id`.
pub(super) fn replace_step(cx: &Context<'_>, form: &mut Form<'_>, id: &str) -> Step {
    step_with_value(cx, form, |secret_string| {
        let input = PutSecretValueInput { secret_id: id.to_owned(), secret_string, ..Default::default() };
        Step::new::<PutSecretValue>(&input)
    })
}

/// Returns the secrets that are not scheduled for deletion, or none if the user may not list them.
async fn usable_secrets(cx: &Context<'_>) -> Result<Vec<SecretListEntry>, ApiError> {
    let (mut secrets, mut input) = (Vec::new(), ListSecretsInput::default());
    // This ends soon, because a cluster has at most 1,000 secrets.
    while let Some(page) = cx.call_if_allowed::<ListSecrets>(Scope::Registry, &input).await? {
        secrets.extend(page.secret_list);
        let Some(token) = page.next_token else { break };
        input.next_token = Some(token);
    }
    Ok(secrets)
}

/// Returns the fields of a rule's form. `current` is the ARN of the rule's credential.
pub(super) async fn fields(cx: &Context<'_>, current: Option<&str>) -> Result<Vec<Field>, ApiError> {
    let help = match current {
        Some(_) => {
            "Choose a new token here if the upstream refuses the old one. All rules with this credential use it."
        }
        None => "With a credential the rule reaches private images, so it is closed to anonymous pulls by default.",
    };
    choice_fields(cx, current, help, "the rule's prefix").await
}

/// Returns the fields that choose a credential or create one. By default a new secret is named after `namesake`.
pub(super) async fn choice_fields(
    cx: &Context<'_>,
    current: Option<&str>,
    help: &str,
    namesake: &str,
) -> Result<Vec<Field>, ApiError> {
    let is_current = |secret: &SecretListEntry| current.is_some_and(|arn| names(arn, secret));
    let (own, others): (Vec<_>, Vec<_>) = usable_secrets(cx).await?.into_iter().partition(is_current);
    // The API cannot take a credential away from a rule.
    let mut choices = match current {
        None => vec![Choice::new("", "None")],
        Some(arn) => {
            let name = short_name(own.first().map_or(arn, |secret| &secret.name));
            let may_change = |id: &SecretId| cx.allows::<PutSecretValue>(Scope::Secret(&id.name));
            let may_replace = SecretId::candidates(arn).iter().any(may_change);
            let replace = may_replace.then(|| Choice::new(REPLACE, format!("{name}, with a new token")));
            [Choice::new(arn, name)].into_iter().chain(replace).collect()
        }
    };
    choices.extend(others.into_iter().map(|secret| Choice::new(secret.arn, short_name(&secret.name))));
    choices.push(Choice::new(NEW, "New credential"));
    let errors = &["SecretNotFoundException", "UnableToAccessSecretException", "UnableToDecryptSecretValueException"];
    let choice = Field::new(FIELD, "Credential", Control::Select(choices)).value(current.unwrap_or_default());
    let name = Field::text("secretName", "Name of the secret")
        .help(format!("The secret is stored encrypted. If this is empty, it is named after {namesake}."))
        .blamed_for(&["Name"])
        .shown_if("if-new-credential");
    Ok([choice.help(help).blamed_for(errors)].into_iter().chain(value_fields()).chain([name]).collect())
}

/// Returns the ARN of the credential if the rule gets another one, and the step that stores a typed value.
pub(super) fn chosen(cx: &Context<'_>, form: &mut Form<'_>, prefix: &str) -> (Option<String>, Option<Step>) {
    if form.get(FIELD) == REPLACE {
        let current = form.initial(FIELD).to_owned();
        return (None, Some(replace_step(cx, form, &current).about(FIELD)));
    }
    if form.get(FIELD) != NEW {
        return (form.optional(FIELD).filter(|_| form.has_changed(&[FIELD])), None);
    }
    let name = format!("{NAME_PREFIX}{}", form.optional("secretName").unwrap_or_else(|| prefix.to_owned()));
    let delete =
        DeleteSecretInput { secret_id: name.clone(), force_delete_without_recovery: Some(true), ..Default::default() };
    let step = create_step(cx, form, &name).about("secretName").undone_by(Step::new::<DeleteSecret>(&delete));
    (
        Some(format!("arn:aws:secretsmanager:{}:{}:secret:{name}", cx.request.home_region, cx.request.account_id)),
        Some(step),
    )
}
