//! The part of a cache rule's form that chooses or creates the credential for its upstream.

use flotilla_aws::secretsmanager::{
    CreateSecret, CreateSecretInput, DeleteSecret, DeleteSecretInput, ListSecrets, ListSecretsInput, NAME_PREFIX,
    Sensitive,
};

use super::prelude::*;

const FIELD: &str = "credentialArn";
/// The value of the choice that creates a secret. The style sheet knows it too.
const NEW: &str = "new";

/// Returns the part of a secret's name or ARN that the user chose.
pub(super) fn short_name(id: &str) -> &str {
    id.split_once(NAME_PREFIX).map_or(id, |(_, name)| name)
}

pub(super) async fn fields(cx: &Context<'_>, current: Option<&str>) -> Result<[Field; 4], ApiError> {
    // The API cannot take a credential away from a rule.
    let mut choices = vec![current.map_or_else(|| Choice::new("", "None"), |arn| Choice::new(arn, short_name(arn)))];
    let (mut others, mut input) = (Vec::new(), ListSecretsInput::default());
    // This ends soon, because a cluster has at most 1,000 secrets.
    while let Some(page) = cx.call_if_allowed::<ListSecrets>(Scope::Registry, &input).await? {
        others.extend(page.secret_list);
        let Some(token) = page.next_token else { break };
        input.next_token = Some(token);
    }
    // A rule may name its secret without the random ending of the ARN.
    others
        .retain(|it| current.is_none_or(|arn| ![short_name(&it.arn), short_name(&it.name)].contains(&short_name(arn))));
    choices.extend(others.into_iter().map(|secret| Choice::new(secret.arn, short_name(&secret.name))));
    choices.push(Choice::new(NEW, "New credential"));
    let errors = &["SecretNotFoundException", "UnableToAccessSecretException", "UnableToDecryptSecretValueException"];
    let of_new = |field: Field| field.shown_if("if-new-credential");
    Ok([
        Field::new(FIELD, "Credential", Control::Select(choices))
            .value(current.unwrap_or_default())
            .help("With a credential the rule reaches private images, so it is closed to anonymous pulls by default.")
            .blamed_for(errors),
        of_new(Field::text("username", "User name")),
        of_new(Field::new("accessToken", "Access token", Control::Password)).blamed_for(&["SecretString"]),
        of_new(Field::text("secretName", "Name of the secret"))
            .help("The secret is stored encrypted. If this is empty, it is named after the rule's prefix.")
            .blamed_for(&["Name"]),
    ])
}

/// Returns the ARN of the chosen credential, and the step that creates it if it is new.
pub(super) fn chosen(cx: &Context<'_>, form: &mut Form<'_>, prefix: &str) -> (Option<String>, Option<Step>) {
    if form.get(FIELD) != NEW {
        return (form.optional(FIELD).filter(|_| form.has_changed(&[FIELD])), None);
    }
    for required in ["username", "accessToken"] {
        if !form.is_on(required) {
            form.refuse(required, "This field is required.");
        }
    }
    let name = format!("{NAME_PREFIX}{}", form.optional("secretName").unwrap_or_else(|| prefix.to_owned()));
    let create = |token: &str| {
        let value = serde_json::json!({"username": form.get("username"), "accessToken": token});
        let secret_string = Some(Sensitive(value.to_string()));
        Step::new::<CreateSecret>(&CreateSecretInput { name: name.clone(), secret_string, ..Default::default() })
    };
    let delete =
        DeleteSecretInput { secret_id: name.clone(), force_delete_without_recovery: Some(true), ..Default::default() };
    let step = create(form.get("accessToken"))
        .shown_as(create("YOUR_TOKEN").command(cx))
        .about("secretName")
        .undone_by(Step::new::<DeleteSecret>(&delete));
    (
        Some(format!("arn:aws:secretsmanager:{}:{}:secret:{name}", cx.request.home_region, cx.request.account_id)),
        Some(step),
    )
}
