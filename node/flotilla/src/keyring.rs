//! Opens the keyring, and creates one only where no secret depends on an earlier one.

use std::sync::Arc;

use flotilla_runtime::Host;
use flotilla_state::View;
use flotilla_storage::{Keyring, data_folder::DataFolder};

use crate::StartError;

/// The file with which an operator gives up a lost keyring.
pub(crate) const LOST_MARK: &str = "keyring-lost";

/// Opens the keyring of `folder`, or creates it. A node with other members then gets the cluster's keys from them.
///
/// # Errors
/// [`StartError::NoKeyring`] if a cluster's only keyring is missing. A new one would open none of its secrets, and
/// would replace the real one in the backups.
pub(crate) async fn open(host: &Host, folder: &DataFolder, view: &View) -> Result<Arc<Keyring>, StartError> {
    let is_only_copy = view.is_founded() && view.cluster.present().count() <= 1;
    let (disk, path, open_or_create) = (host.disk.clone(), folder.path().to_owned(), folder.keyring(host));
    let open = move || {
        let is_absent = |name| disk.stat(&path.join(name)).is_err_and(|it| it.kind() == std::io::ErrorKind::NotFound);
        if is_only_copy && is_absent("keyring/keys") && is_absent(LOST_MARK) {
            return Err(StartError::NoKeyring(path));
        }
        let keyring = open_or_create()?;
        // The mark must not excuse a later loss.
        if !is_absent(LOST_MARK)
            && let Err(error) = disk.remove(&path.join(LOST_MARK))
        {
            tracing::warn!(%error, file = LOST_MARK, "failed to delete the mark of a lost keyring");
        }
        Ok(Arc::new(keyring))
    };
    host.blocking.run(open).await
}
