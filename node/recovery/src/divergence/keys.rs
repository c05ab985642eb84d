//! Finds the keys that void changes created. Blob files on this node may be encrypted for them alone.

use std::{collections::BTreeMap, path::Path, sync::Arc};

use flotilla_base::causes;
use flotilla_consensus::FormerLog;
use flotilla_registry::{
    document::Document,
    kms::{KmsKey, PublicKey},
};
use flotilla_runtime::{Disk, Host};
use flotilla_state::Op;

use super::error::DivergenceError;
use crate::divergence_point::{self, DivergencePoint, LogEnding};

/// Returns the keys in the void entries of the former logs in the data folder `folder`. A node that rejoined under a
/// release up to 0.2.0 has no other copy of them. A log that cannot be read is skipped with a warning.
pub async fn void_keys(host: &Host, folder: &Path) -> Vec<KmsKey> {
    let (disk, folder) = (host.disk.clone(), folder.to_owned());
    let find = move || {
        let mut keys = BTreeMap::new();
        let warn = |error: DivergenceError| tracing::warn!(error = causes(&error), "failed to look for void keys");
        for log in divergence_point::former_logs(&folder).map_err(|error| warn(error.into())).unwrap_or_default() {
            collect(&disk, &log, &mut keys).unwrap_or_else(warn);
        }
        keys.into_values().collect()
    };
    host.blocking.run(find).await
}

fn collect(disk: &Arc<dyn Disk>, log: &Path, keys: &mut BTreeMap<PublicKey, KmsKey>) -> Result<(), DivergenceError> {
    let promotion = match divergence_point::read(&**disk, log)?.map_or(LogEnding::Unknown, DivergencePoint::ending) {
        LogEnding::Absence => return Ok(()),
        LogEnding::Promotion(promotion) => Some(promotion),
        LogEnding::NotRejoined | LogEnding::Unknown => None,
    };
    for read in FormerLog::open(disk.clone(), log, promotion.as_ref())? {
        for command in read?.1.commands {
            if let Op::PutDocument { document, .. } = command.op
                && let Document::KmsKey(key) = &*document
            {
                keys.insert(key.public_key(), KmsKey::clone(key));
            }
        }
    }
    Ok(())
}
