//! The folder in which a rejoining node collects its new certificate, log and state, and the switch to them.
//!
//! The folder is called `rejoin.partial` while it is written, and is worthless under that name. Renaming it to `rejoin`
//! decides the switch. The next start carries it out, and every step of that can be repeated after a crash.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use flotilla_peer::{NodeIdentity, NodeKey};
use flotilla_runtime::Host;
use flotilla_storage::data_folder::DataFolder;

use super::{MemberError, NodeCredentials, fixed_folder, joining, seed_peers};

/// The folders that belong to one node id: the Raft log, and the state and snapshot that were built from it.
pub(super) const LOG_FOLDERS: [&str; 3] = ["raft", "state", "snapshot"];
const PARTIAL: &str = "rejoin.partial";
const COMPLETE: &str = "rejoin";

#[derive(Clone)]
pub(super) struct NextState {
    host: Host,
    /// The data folder.
    folder: PathBuf,
}

impl NextState {
    pub(super) fn in_folder(host: &Host, folder: &Path) -> Self {
        Self { host: host.clone(), folder: folder.to_owned() }
    }

    /// Empties the folder for the new log and state, and returns its path.
    pub(super) async fn begin(&self) -> Result<PathBuf, MemberError> {
        self.on_disk(|next| {
            next.discard_partial()?;
            let partial = next.folder.join(PARTIAL);
            // An empty folder takes the place of the former one just like a full one.
            for path in LOG_FOLDERS.map(|name| partial.join(name)) {
                next.host.disk.create_dir(&path).map_err(failed("create", &path))?;
            }
            Ok(partial)
        })
        .await
    }

    /// Adds the credentials, and decides that the next start switches.
    pub(super) async fn complete(&self, credentials: &NodeCredentials) -> Result<(), MemberError> {
        let (identity, peers) = (credentials.identity.clone(), credentials.seed_peers.clone());
        self.on_disk(move |next| {
            let partial = next.folder.join(PARTIAL);
            seed_peers::write(&next.host, &partial, &peers)?;
            identity.save(&next.host, &partial)?;
            next.rename(&partial, &next.folder.join(COMPLETE))
        })
        .await
    }

    /// Carries out a decided switch, and deletes what an interrupted download has left.
    pub(super) async fn switch(&self, folder: &mut DataFolder, key: Arc<NodeKey>) -> Result<(), MemberError> {
        self.on_disk(Self::discard_partial).await?;
        let Some(credentials) = self.on_disk(move |next| next.move_into_place(key)).await? else { return Ok(()) };
        joining::store_membership(&self.host, folder, credentials).await?;
        self.on_disk(|next| {
            next.rename(&next.folder.join(COMPLETE), &next.folder.join(PARTIAL))?;
            next.discard_partial()
        })
        .await
    }

    /// Replaces the log and the state. Returns the new credentials, or `None` if no switch is decided.
    fn move_into_place(&self, key: Arc<NodeKey>) -> Result<Option<NodeCredentials>, MemberError> {
        let complete = self.folder.join(COMPLETE);
        // A half-emptied log must never be opened.
        for name in LOG_FOLDERS.into_iter().filter(|name| fixed_folder::saved(&self.folder.join(name)).exists()) {
            set_aside(&self.host, &self.folder, &[name])?;
        }
        let Some(identity) = NodeIdentity::load(&self.host, &complete, key)? else { return Ok(None) };
        let seed_peers = seed_peers::read(&self.host, &complete)?;
        let mut waiting = Vec::new();
        for name in LOG_FOLDERS {
            if complete.join(name).try_exists().map_err(failed("look into", &complete))? {
                waiting.push(name);
            }
        }
        set_aside(&self.host, &self.folder, &waiting)?;
        for name in LOG_FOLDERS {
            let (new, place) = (complete.join(name), self.folder.join(name));
            // A folder that was only emptied gets a copy. The other name shows that its former content is safe.
            let arriving = new.with_extension("arriving");
            if waiting.contains(&name) {
                self.rename(&new, if place.exists() { &arriving } else { &place })?;
                self.host.disk.sync_dir(&complete).map_err(failed("sync", &complete))?;
            }
            if arriving.try_exists().map_err(failed("look into", &complete))? {
                fixed_folder::fill(&place, &arriving).map_err(failed("fill", &place))?;
            }
        }
        Ok(Some(NodeCredentials { identity, seed_peers }))
    }

    fn discard_partial(&self) -> Result<(), MemberError> {
        let partial = self.folder.join(PARTIAL);
        match std::fs::remove_dir_all(&partial) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(failed("remove", &partial)(error)),
            _ => Ok(()),
        }
    }

    /// Renames `from` to `to`, which lies in the data folder, and syncs that.
    fn rename(&self, from: &Path, to: &Path) -> Result<(), MemberError> {
        self.host.disk.rename(from, to).map_err(failed("rename", from))?;
        self.host.disk.sync_dir(&self.folder).map_err(failed("sync", &self.folder))
    }

    async fn on_disk<T: Send + 'static>(&self, work: impl FnOnce(&Self) -> T + Send + 'static) -> T {
        let next = self.clone();
        self.host.blocking.run(move || work(&next)).await
    }
}

/// Moves the subfolders `names` aside, or only their content if they are on another disk. They are not deleted, because
/// `flotilla dr divergence` reads the old log to list void changes.
pub(super) fn set_aside(host: &Host, folder: &Path, names: &[&str]) -> Result<(), MemberError> {
    let now = host.clock.now().0;
    for name in names {
        let (from, to) = (folder.join(name), folder.join(format!("{name}.former-{now}")));
        let is_linked = from.is_symlink() && LOG_FOLDERS.contains(name);
        let renamed = if is_linked { Err(io::ErrorKind::ResourceBusy.into()) } else { host.disk.rename(&from, &to) };
        match renamed {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
                fixed_folder::move_out(&*host.disk, &from, &to).map_err(failed("move the content of", &from))?;
            }
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(failed("rename", &from)(error)),
            _ => {}
        }
    }
    host.disk.sync_dir(folder).map_err(failed("sync", folder))
}

fn failed(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> MemberError + use<> {
    let path = path.to_owned();
    move |source| MemberError::Io { operation, path, source }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use bytes::Bytes;
    use flotilla_base::{ClusterId, NodeId};
    use flotilla_peer::{ClusterAuthority, IDENTITY_FOLDER};

    use super::*;

    const NEW_ID: NodeId = NodeId(7);

    struct Fixture {
        next: NextState,
        folder: DataFolder,
        key: Arc<NodeKey>,
        _dir: tempfile::TempDir,
    }

    impl Fixture {
        /// Returns a folder with a former state, and a download of the new one that is not yet complete.
        async fn downloaded() -> Self {
            let (host, dir) = (Host::system(), tempfile::tempdir().unwrap());
            let folder = DataFolder::acquire(&host, dir.path()).unwrap();
            let next = NextState::in_folder(&host, dir.path());
            let partial = next.begin().await.unwrap();
            for name in LOG_FOLDERS {
                fs::create_dir(dir.path().join(name)).unwrap();
                fs::write(dir.path().join(name).join("of"), "former").unwrap();
                fs::write(partial.join(name).join("of"), "new").unwrap();
            }
            Self { next, folder, key: Arc::new(NodeKey::generate().unwrap()), _dir: dir }
        }

        async fn decided() -> Self {
            let fixture = Self::downloaded().await;
            let (cluster, now) = (ClusterId(1), fixture.next.host.clock.now());
            let authority = ClusterAuthority::create(cluster, 1, now).unwrap();
            let issued = authority.issue(&fixture.key.request().unwrap(), NEW_ID, cluster, 1, now).unwrap();
            let authorities = [Bytes::copy_from_slice(authority.certificate())];
            let identity = NodeIdentity::new(fixture.key.clone(), &issued.certificate, &authorities).unwrap();
            fixture.next.complete(&NodeCredentials { identity, seed_peers: Vec::new() }).await.unwrap();
            fixture
        }

        /// Starts the node, and returns each folder's name without its time, with the content of its file `of`.
        async fn start(&mut self) -> Vec<String> {
            self.next.switch(&mut self.folder, self.key.clone()).await.unwrap();
            let folders = fs::read_dir(self.folder.path()).unwrap().map(|entry| entry.unwrap().path());
            let describe = |path: PathBuf| {
                let name = path.file_name()?.to_str()?.trim_end_matches(|c: char| c.is_ascii_digit()).to_owned();
                Some(format!("{name} {}", fs::read_to_string(path.join("of")).ok()?))
            };
            let mut found: Vec<String> = folders.filter_map(describe).collect();
            found.sort();
            assert!(!self.folder.join(PARTIAL).exists() && !self.folder.join(COMPLETE).exists());
            found
        }
    }

    #[tokio::test]
    async fn an_interrupted_download_leaves_the_node_as_it_was() {
        let mut fixture = Fixture::downloaded().await;
        assert_eq!(fixture.start().await, ["raft former", "snapshot former", "state former"]);
        assert_ne!(fixture.folder.record.node, NEW_ID);
    }

    #[tokio::test]
    async fn a_log_on_another_disk_stays_there_after_a_crash_at_any_step() {
        for steps in 0..4 {
            let (mut fixture, disk) = (Fixture::decided().await, tempfile::tempdir().unwrap());
            let (path, raft) = (fixture.folder.path().to_owned(), fixture.folder.join("raft"));
            fixture.next.rename(&raft, disk.path()).unwrap();
            std::os::unix::fs::symlink(disk.path(), &raft).unwrap();
            match steps {
                0 => {}
                1 => fixed_folder::move_out(&*fixture.next.host.disk, &raft, &fixed_folder::saved(&raft)).unwrap(),
                _ => set_aside(&fixture.next.host, &path, &["raft"]).unwrap(),
            }
            if steps == 3 {
                fixture.next.rename(&path.join("rejoin/raft"), &path.join("rejoin/raft.arriving")).unwrap();
                fs::write(raft.join("of"), "ne").unwrap();
            }
            assert_eq!(
                fixture.start().await[..3],
                ["raft new", "raft.former- former", "snapshot new"],
                "{steps} steps"
            );
            assert_eq!(fs::read_to_string(disk.path().join("of")).unwrap(), "new");
        }
    }

    #[tokio::test]
    async fn a_switch_is_finished_after_a_crash_at_any_rename() {
        for renames in 0..=2 * LOG_FOLDERS.len() {
            let mut fixture = Fixture::decided().await;
            let (host, path) = (fixture.next.host.clone(), fixture.folder.path().to_owned());
            set_aside(&host, &path, &LOG_FOLDERS[..renames.min(LOG_FOLDERS.len())]).unwrap();
            for name in &LOG_FOLDERS[..renames.saturating_sub(LOG_FOLDERS.len())] {
                fixture.next.rename(&path.join(COMPLETE).join(name), &path.join(name)).unwrap();
            }
            let expected = ["raft new", "raft.former- former", "snapshot new", "snapshot.former- former"];
            let expected = [&expected[..], &["state new", "state.former- former"]].concat();
            assert_eq!(fixture.start().await, expected, "after {renames} renames");
            let identity = NodeIdentity::load(&host, &path.join(IDENTITY_FOLDER), fixture.key.clone()).unwrap();
            assert_eq!((fixture.folder.record.node, identity.unwrap().node), (NEW_ID, NEW_ID));
        }
    }
}
