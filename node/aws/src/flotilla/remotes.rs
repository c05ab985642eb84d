//! Operations on remotes: the other registries that stand for destinations of replication rules.

use crate::{
    operation::operation,
    shape::shapes,
    validate::{self, Checked, InvalidParameter},
};

const NAME_LENGTH_MAX: usize = 63;

operation!(
    /// Creates a remote, or gives an existing one another credential. It does not contact the registry.
    Flotilla::PutRemote(PutRemoteInput) -> RemoteOutput, check = check_put
);
operation!(
    /// Lists the remotes.
    Flotilla::DescribeRemotes(DescribeRemotesInput) -> DescribeRemotesOutput
);
operation!(
    /// Removes a remote. The images that it has received stay there.
    Flotilla::DeleteRemote(RemoteNameInput) -> RemoteOutput, check = |input| check_name(&input.name)
);
operation!(
    /// Signs in to a remote from the answering node. A failed sign-in is a result, and no error.
    Flotilla::CheckRemote(RemoteNameInput) -> CheckRemoteOutput, check = |input| check_name(&input.name)
);

operation!(
    /// Asks the leader to compare a remote with what it should have, and to repair what it can.
    Flotilla::StartRemoteComparison(RemoteNameInput) -> RemoteComparisonOutput, check = |input| check_name(&input.name)
);
operation!(
    /// Returns the latest comparison of a remote.
    Flotilla::DescribeRemoteComparison(RemoteNameInput) -> RemoteComparisonOutput,
    check = |input| check_name(&input.name)
);

shapes! {
    RemoteComparisonOutput {
        /// Whether a requested comparison has yet to end. `comparison` is then an earlier one.
        is_pending: bool,
        + /// The latest comparison that has ended. `StartRemoteComparison` leaves it out.
        comparison: RemoteComparison,
    }

    RemoteComparison {
        started_at: f64,
        ended_at: f64,
        /// The number of images that were compared.
        images: u64,
        /// The number of images that came from another registry, and do not travel on to this remote.
        left_out_images: u64,
        /// One entry for each kind that was found.
        differences: Vec<RemoteDifferences>,
        +
        /// The reason why the comparison ended early.
        failure: String,
    }

    RemoteDifferences {
        /// `MISSING`, `TAG`, `UNCHECKED`, `UNSENT`, `UNRETURNED`, `UNDELETED`, `SURPLUS`, `WAITING` or `REPAIRING`.
        kind: String,
        /// The kind in words.
        description: String,
        count: u64,
        /// Whether the status warns of these differences.
        needs_attention: bool,
        /// The first few, as far as the caller may see their repositories. A status has none.
        examples: Vec<String>,
    }

    PutRemoteInput {
        /// Up to 63 lower-case letters, digits and characters of `._-`, beginning with a letter or digit.
        name: String,
        /// The registry's host, as in a cache rule's `upstreamRegistryUrl`, but without a path.
        host: String,
        +
        /// The account by which replication rules name the registry. A host of ECR implies it.
        registry_id: String,
        +
        /// The region by which replication rules name the registry. A host of ECR implies it. Otherwise the default is
        /// the region in which the rules already name the account, or else this cluster's home region.
        region: String,
        +
        /// The path below which the repositories are stored there.
        prefix: String,
        + credential_arn: String,
        + custom_role_arn: String,
    }

    RemoteNameInput {
        /// The name that `PutRemote` gave the remote.
        name: String,
    }

    RemoteOutput {
        remote: RemoteDescription,
    }

    DescribeRemotesInput {}

    DescribeRemotesOutput {
        remotes: Vec<RemoteDescription>,
    }

    CheckRemoteOutput {
        remote: RemoteDescription,
        /// Whether the sign-in succeeded.
        is_valid: bool,
        +
        /// The step that failed, and the cause.
        failure: String,
    }

    RemoteDescription {
        name: String,
        host: String,
        registry_id: String,
        /// The region by which replication rules name the registry.
        region: String,
        /// The principal who last stored the remote.
        added_by: String,
        /// The number of replication rules that name the remote's account and region.
        rules: u64,
        + /// The path below which the repositories are stored there.
        prefix: String,
        + credential_arn: String,
        + custom_role_arn: String,
    }
}

fn check_name(name: &str) -> Checked {
    validate::length("name", name, 1, NAME_LENGTH_MAX)?;
    let is_letter_or_digit = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    match name.starts_with(is_letter_or_digit) && name.chars().all(|c| is_letter_or_digit(c) || "._-".contains(c)) {
        true => Ok(()),
        false => Err(InvalidParameter::new("name", "must satisfy regular expression '[a-z0-9][a-z0-9._-]*'")),
    }
}

fn check_put(input: &PutRemoteInput) -> Checked {
    check_name(&input.name)?;
    validate::length("host", &input.host, 1, 256)?;
    validate::registry_id("registryId", input.registry_id.as_deref())?;
    input.region.as_deref().map_or(Ok(()), |region| validate::region("region", region))?;
    if let Some(prefix) = &input.prefix {
        validate::repository_name("prefix", prefix.strip_suffix('/').unwrap_or(prefix))?;
    }
    validate::credential_arn("credentialArn", input.credential_arn.as_deref())?;
    validate::custom_role_arn("customRoleArn", input.custom_role_arn.as_deref())?;
    if input.credential_arn.is_some() && input.custom_role_arn.is_some() {
        return Err(InvalidParameter::new("customRoleArn", "must not be given together with credentialArn"));
    }
    Ok(())
}
