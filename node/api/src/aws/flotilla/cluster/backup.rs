//! Backup operations. A caller who is allowed to use them can read all content, regardless of repository policies.

use flotilla_admin::BackupBlob;
use flotilla_aws::{
    flotilla::{
        BackupBlobStatus, Base64, CreateBackup, CreateBackupInput, CreateBackupOutput, ReadBackup, ReadBackupBlob,
        ReadBackupBlobInput, ReadBackupBlobOutput, ReadBackupInput, ReadBackupOutput,
    },
    validate::InvalidParameter,
};
use flotilla_base::Secret;
use flotilla_oci::Digest;
use flotilla_registry::access::{Action, Resource};

use crate::aws::{Call, Failure, Handle};

impl Handle for CreateBackup {
    const ACTION: Action = Action("flotilla:CreateBackup");

    fn resource(_: &CreateBackupInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Cluster)
    }

    async fn handle(call: Call<'_>, input: CreateBackupInput) -> Result<CreateBackupOutput, Failure> {
        let passphrase = input.passphrase.as_ref().map(|passphrase| Secret::new(passphrase.0.as_bytes()));
        let new = call.admin().backups.create(call.permit, passphrase).await?;
        Ok(CreateBackupOutput {
            backup_id: new.id,
            size_in_bytes: new.len.0,
            log_index: new.applied.0,
            taken_at: new.meta.time.seconds(),
            cluster_id: new.meta.cluster.unwrap_or_default().to_string(),
            account_id: call.app.account_id(),
            keys: new.keys.map(Base64),
            lacks_majority: new.lacks_majority,
        })
    }
}

impl Handle for ReadBackup {
    const ACTION: Action = Action("flotilla:ReadBackup");

    fn resource(_: &ReadBackupInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Cluster)
    }

    async fn handle(call: Call<'_>, input: ReadBackupInput) -> Result<ReadBackupOutput, Failure> {
        let part = call.admin().backups.read(call.permit, &input.backup_id, input.first_byte).await?;
        Ok(ReadBackupOutput { part: Base64(part) })
    }
}

impl Handle for ReadBackupBlob {
    const ACTION: Action = Action("flotilla:ReadBackupBlob");

    fn resource(_: &ReadBackupBlobInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Cluster)
    }

    async fn handle(call: Call<'_>, input: ReadBackupBlobInput) -> Result<ReadBackupBlobOutput, Failure> {
        let digest = input.layer_digest.parse::<Digest>();
        let digest = digest.map_err(|error| InvalidParameter::new("layerDigest", error.to_string()))?;
        let without = |status| ReadBackupBlobOutput { status, ..ReadBackupBlobOutput::default() };
        Ok(match call.admin().backups.read_blob(call.permit, &digest, input.first_byte, input.encrypts).await? {
            BackupBlob::Stored { len, part } => {
                let status = BackupBlobStatus::Held;
                ReadBackupBlobOutput { status, unreadable: false, size_in_bytes: len.0, part: Base64(part) }
            }
            BackupBlob::Absent => without(BackupBlobStatus::Absent),
            BackupBlob::Unreadable => ReadBackupBlobOutput { unreadable: true, ..without(BackupBlobStatus::Absent) },
            BackupBlob::Gone => without(BackupBlobStatus::Gone),
        })
    }
}
