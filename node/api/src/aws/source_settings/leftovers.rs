//! Notes the source's settings that do not carry over. Each concerns a whole registry, of which a migration may fill
//! only a part.

use flotilla_aws::{Operation, ecr::*};
use flotilla_registry::upstream::EcrHost;

use super::step::{Problem, Step};

pub(super) async fn note(step: &mut Step<'_>) {
    note_one::<GetRegistryPolicy>(step, "registry policy", &GetRegistryPolicyInput {}, |_| {
        Some("its Allow and Deny statements do not apply here; adapt it for `aws ecr put-registry-policy`".to_owned())
    })
    .await;
    note_one::<DescribeRegistry>(step, "replication configuration", &NoInput {}, |theirs| {
        let text = "its rules name the source's destinations; write new ones with \
                    `aws ecr put-replication-configuration`";
        (!theirs.replication_configuration.rules.is_empty()).then(|| text.to_owned())
    })
    .await;
    note_one::<GetRegistryScanningConfiguration>(step, "scanning configuration", &NoInput {}, |theirs| {
        let RegistryScanningConfiguration { scan_type, rules } = theirs.scanning_configuration;
        let text = "it applies to a whole registry; set it with `aws ecr put-registry-scanning-configuration`";
        (scan_type == "ENHANCED" || !rules.is_empty()).then(|| text.to_owned())
    })
    .await;
    note_one::<GetSigningConfiguration>(step, "signing configuration", &NoInput {}, |theirs| {
        let text = "its rules name the source's profiles, so set up signing here; the existing signatures are copied";
        (!theirs.signing_configuration.rules.is_empty()).then(|| text.to_owned())
    })
    .await;
    let input = ListPullTimeUpdateExclusionsInput::default();
    note_one::<ListPullTimeUpdateExclusions>(step, "pull time exclusions", &input, |theirs| {
        let text = "they name the source's principals; add yours with `aws ecr register-pull-time-update-exclusion`";
        (!theirs.pull_time_update_exclusions.is_empty()).then(|| text.to_owned())
    })
    .await;
    // `BASIC_SCAN_TYPE_VERSION` chooses among AWS's scanners, and means nothing here.
    for name in [setting::BLOB_MOUNTING, setting::REGISTRY_POLICY_SCOPE] {
        let input = GetAccountSettingInput { name: name.to_owned() };
        let own = step.here::<GetAccountSetting>(&input).await.ok().flatten();
        note_one::<GetAccountSetting>(step, &format!("account setting {name}"), &input, |theirs| {
            let text = format!("it is {} at the source; set it with `aws ecr put-account-setting`", theirs.value);
            own.is_none_or(|own| own.value != theirs.value).then_some(text)
        })
        .await;
    }
    step.note(
        "users and roles",
        "",
        Problem::lasting("IAM's principals and their policies are not part of a registry"),
    );
    if EcrHost::parse(&step.job.host).is_none() {
        let text = "those of another Flotilla cluster do not apply here, even to images that were copied earlier";
        step.note("blocks, gates and quotas", "", Problem::lasting(text));
    }
    step.note("scan findings", "", Problem::lasting("this registry scans images itself, if scanning is set up"));
}

/// Reads a setting, and notes the text that `describe` has for it.
async fn note_one<O: Operation>(
    step: &mut Step<'_>,
    subject: &str,
    input: &O::Input,
    describe: impl FnOnce(O::Output) -> Option<String>,
) {
    let problem = match step.there::<O>(input).await {
        Ok(found) => found.and_then(describe).map(Problem::lasting),
        // The setting would not be brought or compared anyway, so a failed read leaves no run incomplete.
        Err(problem) => Some(problem.into_lasting()),
    };
    if let Some(problem) = problem {
        step.note(subject, "", problem);
    }
}
