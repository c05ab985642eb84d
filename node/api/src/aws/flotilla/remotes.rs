//! Remotes: the other registries to which replication rules send images.

use flotilla_aws::flotilla::{
    CheckRemote, CheckRemoteOutput, DeleteRemote, DescribeRemotes, DescribeRemotesInput, DescribeRemotesOutput,
    PutRemote, PutRemoteInput, RemoteDescription, RemoteNameInput, RemoteOutput,
};
use flotilla_registry::document::Login;
use flotilla_service::{NewRemote, RemoteView};

use super::super::{Call, Failure, calls};

calls! {
    "flotilla" registry {
        PutRemote: put,
        DescribeRemotes: describe,
        DeleteRemote: delete,
        CheckRemote: check,
    } repository {}
}

async fn put(call: Call<'_>, input: PutRemoteInput) -> Result<RemoteOutput, Failure> {
    let login = input.credential_arn.map(Login::Secret).or(input.custom_role_arn.map(Login::Role));
    let new = NewRemote {
        name: input.name,
        host: input.host,
        account_id: input.registry_id,
        region: input.region,
        prefix: input.prefix.map(|prefix| prefix.trim_end_matches('/').to_owned()),
        login: login.unwrap_or(Login::Anonymous),
    };
    Ok(RemoteOutput { remote: shape(call.services().remotes.put(call.permit, new).await?) })
}

async fn describe(call: Call<'_>, _: DescribeRemotesInput) -> Result<DescribeRemotesOutput, Failure> {
    Ok(DescribeRemotesOutput { remotes: call.services().remotes.list(call.permit).into_iter().map(shape).collect() })
}

async fn delete(call: Call<'_>, input: RemoteNameInput) -> Result<RemoteOutput, Failure> {
    Ok(RemoteOutput { remote: shape(call.services().remotes.delete(call.permit, &input.name).await?) })
}

async fn check(call: Call<'_>, input: RemoteNameInput) -> Result<CheckRemoteOutput, Failure> {
    let (remote, result) = call.services().remotes.check(call.permit, &input.name).await?;
    Ok(CheckRemoteOutput { remote: shape(remote), is_valid: result.is_ok(), failure: result.err() })
}

fn shape(RemoteView { remote, rules }: RemoteView) -> RemoteDescription {
    let (credential_arn, custom_role_arn) = match remote.login {
        Login::Anonymous => (None, None),
        Login::Secret(arn) => (Some(arn), None),
        Login::Role(arn) => (None, Some(arn)),
    };
    RemoteDescription {
        name: remote.name,
        host: remote.host,
        registry_id: remote.destination.account_id,
        region: remote.destination.region,
        added_by: remote.by.principal.0,
        rules,
        prefix: remote.prefix,
        credential_arn,
        custom_role_arn,
    }
}
