//! Remotes: their table on the replication page, their lag, and the forms that add and remove them.

use super::{credential_fields as credential, prelude::*, replication};

/// Returns all remotes, or none if the user may not see them.
pub(super) async fn visible(cx: &Context<'_>) -> Result<Vec<RemoteDescription>, ApiError> {
    let found = cx.call_if_allowed::<DescribeRemotes>(Scope::Registry, &DescribeRemotesInput {}).await?;
    Ok(found.unwrap_or_default().remotes)
}

/// Shows the table of remotes, if the user may see it.
pub(super) fn list(cx: &Context<'_>, remotes: &[RemoteDescription]) -> Option<Html> {
    let rows = remotes.iter().map(|remote| {
        let to = |page: &str| url(&format!("{}{page}", replication::PATH), &[("remote", &remote.name)]);
        let check = cx.allows::<CheckRemote>(Scope::Registry).then(|| post_button(cx, "Check", &to("")));
        let remove = cx.allows::<DeleteRemote>(Scope::Registry);
        // A remote has its secret's full ARN, whose random ending is no part of the name.
        let secret = remote.credential_arn.as_deref().and_then(|arn| credential::short_name(arn).rsplit_once('-'));
        let login = secret.map(|(name, _)| name).or(remote.custom_role_arn.as_deref());
        [
            text(&remote.name) + (remote.rules == 0).then(|| detail("No rule names it yet.")),
            text(&remote.host) + remote.prefix.as_ref().map(detail),
            text(&remote.registry_id) + detail(&remote.region),
            text(login.unwrap_or_default()).or("None"),
            check.unwrap_or_default() + remove.then(|| button(Tone::Bad, "Remove", &to("/remotes/delete"))),
        ]
    });
    let none = "There are no remotes. A remote is another registry that a rule can name.";
    let table = table(["Name", "Registry", "Account", "Credential", "Actions"], rows, none);
    cx.allows::<DescribeRemotes>(Scope::Registry).then(|| card("Remotes", None, table))
}

/// Signs in to the remote `name`, and shows the result.
pub(super) async fn check(cx: &Context<'_>, name: &str) -> Html {
    let why = match cx.call::<CheckRemote>(&RemoteNameInput { name: name.to_owned() }).await {
        Ok(found) if found.is_valid => {
            let message = format!("The sign-in to `{name}` works. Only an image shows whether it may write.");
            return notice(Tone::Good, message);
        }
        Ok(found) => found.failure.unwrap_or_default(),
        Err(error) => error.message,
    };
    notice(Tone::Bad, format!("The sign-in to `{name}` failed. {}", sentence(&why)))
}

pub(crate) async fn create(cx: &Context<'_>) -> Reply {
    let mut inputs = vec![
        Field::text("name", "Name").placeholder("standby"),
        Field::text("host", "Host")
            .placeholder("registry.example.com")
            .help("A registry that is not built in must be listed in the nodes' setting `rules.allowed_upstreams`."),
        Field::text("registryId", "Account ID")
            .help("The other cluster's account, or any 12 digits for a registry without one. A host of ECR implies it.")
            .blamed_for(&["DeleteConflictException"]),
        Field::text("region", "Region")
            .help("The default is that of an ECR host, of a rule for the account, or of this cluster."),
        Field::text("prefix", "Prefix").help("The path below which repositories are stored, such as a Harbor project."),
    ];
    let help = "A remote needs a secret of its own: one that a cache rule or a migration has used cannot write.";
    inputs.extend(credential::choice_fields(cx, None, help, "the remote").await?);
    let mut form = Form::new(cx, "Add remote", inputs);
    let name = form.get("name").to_owned();
    if visible(cx).await?.iter().any(|remote| remote.name == name) {
        form.refuse("name", "This remote exists already.");
    }
    let (credential_arn, new_secret) = credential::chosen(cx, &mut form, &format!("remote/{name}"));
    let input = PutRemoteInput {
        name,
        host: form.get("host").to_owned(),
        registry_id: form.optional("registryId"),
        region: form.optional("region"),
        prefix: form.optional("prefix"),
        credential_arn,
        custom_role_arn: None,
    };
    let options = [
        ("--account", input.registry_id.as_deref()),
        ("--region", input.region.as_deref()),
        ("--prefix", input.prefix.as_deref()),
        ("--secret", input.credential_arn.as_deref()),
    ];
    let mut words = vec!["remote", "create", &input.name, &input.host];
    words.extend(options.into_iter().filter_map(|(option, value)| Some([option, value?])).flatten());
    let steps = new_secret.into_iter().chain([Step::new::<PutRemote>(&input).shown_as_flotilla(cx, &words)]).collect();
    let page = replication::page_below("Add remote").intro("Images are sent there once a rule names the remote.");
    form.finish(page, steps, &url(replication::PATH, &[]), "created").await
}

pub(crate) async fn delete(cx: &Context<'_>) -> Reply {
    let name = cx.query.get("remote");
    let warning = format!(
        "Nothing more is sent to `{name}`, and its queue is dropped. The images that it has received stay there, and \
         its secret stays here."
    );
    let form = Form::confirm(cx, "Remove remote", &warning, Vec::new());
    let step = Step::new::<DeleteRemote>(&RemoteNameInput { name: name.to_owned() });
    let steps = vec![step.shown_as_flotilla(cx, &["remote", "delete", name])];
    form.finish(replication::page_below("Remove remote"), steps, &url(replication::PATH, &[]), "deleted").await
}
