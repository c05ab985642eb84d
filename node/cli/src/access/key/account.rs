//! Creates the key with which another account replicates into this cluster.

use std::path::Path;

use flotilla_aws::flotilla::{CreateAccountKey, CreateAccountKeyInput};
use serde_json::json;

use super::{discard_file, output_secret};
use crate::{
    error::CliError,
    files::private_file::PrivateFile,
    session::{Report, Session},
};

pub(super) async fn create(account_id: String, write: Option<&Path>, session: &Session) -> Result<Report, CliError> {
    let file = write.map(PrivateFile::create).transpose()?;
    let mut made = match session.call::<CreateAccountKey>(&CreateAccountKeyInput { account_id }).await {
        Ok(made) => made,
        Err(error) => return Err(discard_file(file, error)),
    };
    let shown = output_secret(&mut made.access_key, file)?;
    let statement = json!({
        "Effect": "Allow",
        "Principal": {"AWS": made.access_key.principal_arn},
        "Action": ["ecr:ReplicateImage", "ecr:CreateRepository"],
        "Resource": "*",
    });
    let mut report = session.report(&made, || shown);
    report.notes.push(format!(
        "the key may do only what the registry policy (`aws ecr put-registry-policy`) grants its account, for example \
         with this statement: {statement}"
    ));
    Ok(report)
}
