use flotilla_aws::secretsmanager::{Filter, ListSecrets, ListSecretsInput, ListSecretsOutput, SecretListEntry};
use flotilla_registry::secret::Secret;

use super::{
    super::{Call, Failure, calls, page::Page, shapes::resource_tags_shape},
    stages,
};

calls! {
    "secretsmanager" registry {
        ListSecrets: list_secrets,
    } repository {}
}

async fn list_secrets(call: Call<'_>, input: ListSecretsInput) -> Result<ListSecretsOutput, Failure> {
    let page = Page::read::<ListSecrets>(call, input.next_token.as_deref(), input.max_results)?;
    let (filters, deleted) = (input.filters.unwrap_or_default(), input.include_planned_deletion == Some(true));
    let is_match = |secret: &Secret| {
        (deleted || !secret.is_deleted()) && filters.iter().all(|filter| matches_filter(filter, secret))
    };
    let mut secrets = call.services().secrets.list(call.permit, is_match)?;
    let descending = input.sort_order.as_deref() == Some("desc");
    if descending {
        secrets.reverse();
    }
    if let Some(after) = &page.after {
        secrets.retain(|secret| if descending { secret.name < *after } else { secret.name > *after });
    }
    let next_token = page.truncate::<ListSecrets, _>(call, &mut secrets, |secret| secret.name.clone())?;
    let entry = |secret| entry(call, secret);
    Ok(ListSecretsOutput { secret_list: secrets.into_iter().map(entry).collect(), next_token })
}

fn entry(call: Call<'_>, secret: Secret) -> SecretListEntry {
    SecretListEntry {
        arn: call.secret_arn(&secret),
        tags: resource_tags_shape(&secret.tags),
        secret_versions_to_stages: stages(&secret),
        name: secret.name,
        description: secret.description,
        kms_key_id: secret.kms_key_id,
        rotation_enabled: false,
        last_changed_date: secret.changed_at.seconds(),
        deleted_date: secret.deletion.map(|deletion| deletion.requested_at.seconds()),
        created_date: secret.created_at.seconds(),
    }
}

fn matches_filter(filter: &Filter, secret: &Secret) -> bool {
    filter.values.iter().any(|value| match value.strip_prefix('!') {
        Some(value) => !matches_value(&filter.key, value, secret),
        None => matches_value(&filter.key, value, secret),
    })
}

/// Returns whether the part of the secret that `key` selects begins with `value`.
///
/// The keys `name`, `tag-key` and `tag-value` are case-sensitive. The keys `description` and `all` ignore case, and
/// also match at the start of each word.
fn matches_value(key: &str, value: &str, secret: &Secret) -> bool {
    let mut keys = secret.tags.keys();
    let mut values = secret.tags.values();
    let words = |text: &str| {
        let (text, value) = (text.to_lowercase(), value.to_lowercase());
        text.starts_with(&value)
            || text.split([' ', '/', '_', '=', '+', '.', '@', '-']).any(|word| word.starts_with(&value))
    };
    match key {
        "name" => secret.name.starts_with(value),
        "description" => secret.description.as_deref().is_some_and(words),
        "tag-key" => keys.any(|key| key.starts_with(value)),
        "tag-value" => values.any(|found| found.starts_with(value)),
        "all" => {
            let texts = [Some(secret.name.as_str()), secret.description.as_deref()];
            texts.into_iter().flatten().chain(keys.map(String::as_str)).chain(values.map(String::as_str)).any(words)
        }
        // The other filters are `owning-service` and `primary-region`. They never match, because Flotilla's secrets are
        // neither managed by an AWS service nor replicated from another region.
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use flotilla_base::Timestamp;

    use super::*;

    #[test]
    fn filters_match_prefixes_and_can_be_negated() {
        let secret = Secret {
            name: "ecr-pullthroughcache/team/hub".into(),
            suffix: "AbCd12".into(),
            description: Some("Robot of the build farm".into()),
            kms_key_id: None,
            tags: BTreeMap::from([("env".to_owned(), "Prod".to_owned())]),
            versions: Vec::new(),
            created_at: Timestamp(0),
            changed_at: Timestamp(0),
            deletion: None,
            pinned_host: None,
            revision: 1,
        };
        for (key, values, met) in [
            ("name", &["ecr-pullthroughcache/team"][..], true),
            ("name", &["ECR"], false),
            ("name", &["x", "ecr"], true),
            ("name", &["!ecr"], false),
            ("name", &["!x"], true),
            ("description", &["build"], true),
            ("description", &["uild"], false),
            ("tag-key", &["env"], true),
            ("tag-value", &["Pro"], true),
            ("tag-value", &["pro"], false),
            ("all", &["hub"], true),
            ("all", &["prod"], true),
            ("all", &["nothing"], false),
            ("owning-service", &["x"], false),
        ] {
            let values = values.iter().map(|value| (*value).to_owned()).collect();
            assert_eq!(matches_filter(&Filter { key: key.into(), values }, &secret), met, "{key}");
        }
    }
}
