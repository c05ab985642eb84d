//! Records the failures of the two operations that pull.

use flotilla_aws::{
    Operation,
    ecr::{BatchGetImage, GetDownloadUrlForLayer, ImageIdentifier},
    json,
};
use flotilla_server::AppState;
use flotilla_service::{Caller, FailedPull};

use super::{AwsError, Row};

/// Records a call that has failed as a whole, at whichever step, if it is a pull.
pub(super) fn record_call(app: &AppState, caller: &Caller, row: &Row, body: &[u8], error: &AwsError) {
    if row.name == BatchGetImage::NAME
        && let Ok((input, Ok(()))) = json::decode_input::<BatchGetImage>(body)
    {
        input.image_ids.iter().for_each(|id| record_image(app, caller, &input.repository_name, id, error));
    } else if row.name == GetDownloadUrlForLayer::NAME
        && let Ok((input, Ok(()))) = json::decode_input::<GetDownloadUrlForLayer>(body)
        && let Some(pull) = pull_of(caller, &input.repository_name)
    {
        let pull = FailedPull { layer: input.layer_digest.parse().ok(), ..pull };
        app.services.record_failed_pull(pull, error.pull_failure());
    }
}

pub(super) fn record_image(app: &AppState, caller: &Caller, repository: &str, id: &ImageIdentifier, error: &AwsError) {
    if let Some(pull) = pull_of(caller, repository) {
        let manifest = id.image_digest.as_ref().or(id.image_tag.as_ref()).and_then(|text| text.parse().ok());
        app.services.record_failed_pull(FailedPull { manifest, ..pull }, error.pull_failure());
    }
}

fn pull_of(caller: &Caller, repository: &str) -> Option<FailedPull> {
    let (principal, repository) = (Some(caller.principal.clone()), repository.parse().ok()?);
    Some(FailedPull { principal, address: caller.source_ip, repository, namespace: None, manifest: None, layer: None })
}
