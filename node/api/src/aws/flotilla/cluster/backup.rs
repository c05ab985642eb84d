//! Backup operations. A caller who may read a backup can read all content, regardless of repository policies.

use std::time::Duration;

use flotilla_admin::BackupBlob;
use flotilla_aws::{
    ErrorCode,
    flotilla::{
        BackupBlobStatus, BackupScheduleState, Base64, CreateBackup, CreateBackupInput, CreateBackupOutput,
        FinishBackup, FinishBackupInput, FinishBackupOutput, HoldBackupTurn, HoldBackupTurnInput, HoldBackupTurnOutput,
        ListBackups, ListBackupsInput, ListBackupsOutput, ListedBackup, ReadBackup, ReadBackupBlob,
        ReadBackupBlobInput, ReadBackupBlobOutput, ReadBackupInput, ReadBackupOutput, StartBackup, StartBackupInput,
        StartBackupOutput,
    },
    validate::InvalidParameter,
};
use flotilla_base::{ByteRange, Secret, Timestamp};
use flotilla_oci::Digest;
use flotilla_registry::{
    access::{Action, Resource},
    document::{BackupHistory, GoodBackup},
};
use flotilla_server::{Body, slice};
use flotilla_service::{Demand, Handover, ServiceError};
use flotilla_transfer::{Blob, TransferError};

use crate::aws::{AwsError, Call, Failure, Handle, calls_on, handle::StreamedBlob};

impl Handle for CreateBackup {
    const ACTION: Action = Action("flotilla:CreateBackup");

    fn resource(_: &CreateBackupInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Cluster)
    }

    fn demand(input: &Self::Input, demand: &mut Demand) {
        if input.passphrase.is_some() {
            demand.hands_over(Handover::ClusterKeys);
        }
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
            log_summary: Some(Base64(new.log.encode())),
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
        let backups = &call.admin().backups;
        if !input.streams {
            let part =
                backups.read_blob(call.permit, &digest, input.first_byte, input.encrypts).await.map_err(explain)?;
            return Ok(blob_output(part, Base64));
        }
        let blob = backups.open_blob(call.permit, &digest, input.encrypts).await.map_err(explain)?;
        Ok(blob_output(blob, |blob| {
            let rest = ByteRange { start: input.first_byte.min(blob.len().0), end: blob.len().0 };
            let body = match blob {
                Blob::Local(reader) => Body::Blob(Box::new(reader.range(rest))),
                Blob::PassThrough { body, .. } => Body::Stream(slice(body, rest)),
            };
            *call.stream.lock() = Some(StreamedBlob { body, len: rest.len() });
            Base64::default()
        }))
    }
}

impl Handle for HoldBackupTurn {
    const ACTION: Action = CreateBackup::ACTION;

    fn resource(_: &HoldBackupTurnInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Cluster)
    }

    async fn handle(call: Call<'_>, input: HoldBackupTurnInput) -> Result<HoldBackupTurnOutput, Failure> {
        let length = Duration::from_secs(input.seconds);
        let is_held = call.admin().backups.hold_turn(call.permit, input.turn_id, length, input.extends).await?;
        Ok(HoldBackupTurnOutput { is_held })
    }
}

impl Handle for FinishBackup {
    const ACTION: Action = CreateBackup::ACTION;

    fn resource(_: &FinishBackupInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Cluster)
    }

    async fn handle(call: Call<'_>, input: FinishBackupInput) -> Result<FinishBackupOutput, Failure> {
        // The cast saturates, and the history accepts no time in the future.
        let taken_at = Timestamp((input.taken_at * 1000.0).round() as u64);
        let good = input.destination.map(|destination| GoodBackup { taken_at, destination });
        call.admin().backups.finish(call.permit, input.turn_id, good).await?;
        Ok(FinishBackupOutput {})
    }
}

calls_on! { "flotilla" |_input, _demand|
    StartBackup: start, Resource::Cluster;
    ListBackups: list, Resource::Cluster;
}

async fn start(call: Call<'_>, _: StartBackupInput) -> Result<StartBackupOutput, Failure> {
    let history = call.admin().backups.start(call.permit).await?;
    Ok(StartBackupOutput { schedule: schedule_shape(call, &history).unwrap_or_default() })
}

async fn list(call: Call<'_>, input: ListBackupsInput) -> Result<ListBackupsOutput, Failure> {
    // A caller who waits for a backup must not take an earlier state for its end.
    call.services().access.catch_up().await;
    let history = call.admin().backups.history(call.permit);
    let output = ListBackupsOutput { schedule: schedule_shape(call, &history), ..Default::default() };
    let Some(schedule) = history.schedule.filter(|_| !input.only_schedule) else { return Ok(output) };
    let found = match call.admin().backups.list(call.permit, &schedule).await {
        Ok(found) => found,
        Err(why) => return Ok(ListBackupsOutput { listing_failure: Some(why), ..output }),
    };
    let backups = found.newest.into_iter().map(|backup| ListedBackup {
        entry: backup.entry,
        taken_at: backup.taken_at.seconds(),
        state_in_bytes: backup.state_bytes,
        is_good: backup.is_good,
        has_keys: backup.has_keys,
    });
    Ok(ListBackupsOutput { backups: backups.collect(), backup_count: found.count, ..output })
}

fn schedule_shape(call: Call<'_>, history: &BackupHistory) -> Option<BackupScheduleState> {
    let (schedule, backups) = (history.schedule.as_ref()?, &call.admin().backups);
    Some(BackupScheduleState {
        destination: schedule.destination.clone(),
        node_name: backups.node_name(schedule.node),
        next_at: schedule.next_at.seconds(),
        is_due: schedule.next_at <= backups.now(),
        is_running: history.live_turn(backups.now()).is_some(),
        last_good_at: history.last_good.as_ref().map(|good| good.taken_at.seconds()),
        failed_at: history.last_failure.as_ref().map(|failure| failure.at.seconds()),
        failure: history.last_failure.as_ref().map(|failure| failure.reason.clone()),
    })
}

/// Names the bucket's fault, which other operations hide from their less trusted callers.
fn explain(error: ServiceError) -> Failure {
    match error {
        ServiceError::Transfer(TransferError::Bucket(fault)) => {
            AwsError::new(ErrorCode::SERVER, format!("the node cannot read a blob: {fault}")).into()
        }
        ServiceError::NotNow(fault) => {
            AwsError::new(ErrorCode::THROTTLING, format!("the node cannot read a blob yet: {fault}")).into()
        }
        error => error.into(),
    }
}

fn blob_output<T>(blob: BackupBlob<T>, part: impl FnOnce(T) -> Base64) -> ReadBackupBlobOutput {
    let without = |status| ReadBackupBlobOutput { status, ..ReadBackupBlobOutput::default() };
    match blob {
        BackupBlob::Stored { len, content } => {
            ReadBackupBlobOutput { size_in_bytes: len.0, part: part(content), ..without(BackupBlobStatus::Held) }
        }
        BackupBlob::Absent => without(BackupBlobStatus::Absent),
        BackupBlob::Unreadable => ReadBackupBlobOutput { unreadable: true, ..without(BackupBlobStatus::Absent) },
        BackupBlob::Gone => without(BackupBlobStatus::Gone),
    }
}
