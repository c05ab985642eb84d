//! A running node whose backups go to a bucket in memory.

use flotilla_base::{ByteLen, Timestamp};
use flotilla_cli::{Client, Progress};
use flotilla_oci::{Digest, Name};
use flotilla_registry::{access::PrincipalArn, document::BucketUse};
use flotilla_runtime::Host;
use flotilla_state::{BucketObject, MAX_LEVEL, ObjectChange, ObjectId, Op, PushBlob};
use flotilla_storage::data_folder::DataFolder;
use serde_json::Value;
use tempfile::TempDir;

use super::test_server::Server;
use crate::{
    RunningNode,
    backup::{
        BackupError, Report, choice,
        create::{BackupOptions, BackupReport, create_and_record},
        location::Location,
        restore::{self, OpenBackup, RestoreReport},
        set::BackupSet,
        storage::{Machine, Storage},
        tests::{BLOBS, target},
        verify,
    },
    test_node,
};

pub(super) const URL: &str = "s3://images/saved";

pub(super) struct Fixture {
    pub(super) dir: TempDir,
    pub(super) node: RunningNode,
    pub(super) client: Client,
    pub(super) server: Server,
}

pub(super) fn options(keep: u32) -> BackupOptions {
    BackupOptions { keep: Some(keep), ..BackupOptions::default() }
}

pub(super) fn json(report: &impl Report) -> Value {
    serde_json::to_value(report).unwrap()
}

fn repository(blob: usize) -> Name {
    format!("own/app{blob}").parse().unwrap()
}

pub(super) fn digest(blob: usize) -> Digest {
    BLOBS[blob].0.parse().unwrap()
}

impl Fixture {
    /// Starts a node that has both of [`BLOBS`].
    pub(super) async fn new(server: Server) -> Self {
        let (dir, host) = (tempfile::tempdir().unwrap(), Host::system());
        let data = DataFolder::acquire(&host, &dir.path().join("node")).unwrap();
        let client = Client::by_socket(&data.join("admin.sock"), test_node::REGION.into());
        let node = test_node::start(host, data, test_node::REGION.into(), MAX_LEVEL).await.unwrap();
        let fixture = Self { dir, node, client, server };
        for (blob, (_, bytes)) in BLOBS.into_iter().enumerate() {
            let mut writer = fixture.node.blobs.begin(&digest(blob), ByteLen(bytes.len() as u64)).await.unwrap();
            writer.write(bytes.into()).await.unwrap();
            writer.publish().await.unwrap();
            fixture.push(blob).await;
        }
        fixture
    }

    pub(super) async fn propose(&self, op: Op) {
        self.node.consensus.propose(&PrincipalArn::system(), None, op).await.unwrap();
    }

    /// Links a blob into a repository of its own.
    pub(super) async fn push(&self, blob: usize) {
        self.propose(Op::CreateRepository { name: repository(blob), settings: Box::default() }).await;
        self.propose(Op::PushBlob(Box::new(self.push_op(blob)))).await;
    }

    pub(super) fn push_op(&self, blob: usize) -> PushBlob {
        let view = self.node.consensus.view().load();
        PushBlob {
            repository: repository(blob),
            incarnation: view.tables().repository(&repository(blob)).unwrap().unwrap().incarnation,
            digest: digest(blob),
            size: ByteLen(BLOBS[blob].1.len() as u64),
            home: test_node::REGION.into(),
            copies: view.cluster.nodes.keys().copied().collect(),
            from: None,
        }
    }

    pub(super) async fn delete(&self, blob: usize) {
        self.propose(Op::DeleteRepository { name: repository(blob), force: true }).await;
    }

    /// Makes the cluster keep its blobs below `registry/`, and returns the names of their objects.
    pub(super) async fn use_bucket(&self, keys: [Option<u64>; 2]) -> [String; 2] {
        let view = self.node.consensus.view().load();
        let nodes = view.cluster.nodes.keys().copied().collect();
        let used = BucketUse { url: "s3://images/registry".into(), nodes, cutoff: Timestamp(0) };
        self.propose(Op::PutDocument { expect_revision: 0, document: Box::new(used.into()) }).await;
        let (cluster, epoch) = (view.meta.cluster.unwrap(), view.meta.cluster_epoch);
        let id = |blob: usize| ObjectId { cluster, epoch, began_at: view.meta.time, nonce: 100 + blob as u64 };
        let names = [0, 1].map(|blob| format!("registry/{}", id(blob).name(&digest(blob))));
        for (blob, name) in names.iter().enumerate() {
            self.server.memory.objects().insert(name.clone(), BLOBS[blob].1.into());
            let object = Some(BucketObject { id: id(blob), keys: keys[blob], is_damaged: false });
            self.propose(Op::ChangeObject(Box::new(ObjectChange { digest: digest(blob), expected: None, object })))
                .await;
        }
        names
    }

    pub(super) fn storage(&self, location: &str) -> Storage {
        let machine = Machine { host: Host::system(), buckets: self.server.opener(), scratch: self.dir.path().into() };
        machine.open(Location::parse(location.as_ref()).unwrap()).unwrap()
    }

    pub(super) async fn back_up_with(&self, to: &str, options: &BackupOptions) -> Result<BackupReport, BackupError> {
        create_and_record(&self.client, &self.storage(to), options, &mut Progress::hidden()).await
    }

    /// Makes a backup at [`URL`] that must have no problem, and returns its report.
    pub(super) async fn back_up(&self, keep: u32) -> Value {
        let report = self.back_up_with(URL, &options(keep)).await.unwrap();
        assert_eq!(report.problem(), None);
        json(&report)
    }

    pub(super) async fn set(&self, location: &str) -> Result<BackupSet, BackupError> {
        choice::choose(&self.storage(location), None).await
    }

    pub(super) async fn verify(&self, location: &str) -> (Value, Option<String>) {
        let report = verify::verify(&self.storage(location), &mut Progress::hidden()).await.unwrap();
        (json(&report), report.problem())
    }

    /// Checks that no backup at [`URL`] lacks anything, and returns their number.
    pub(super) async fn count_complete(&self) -> usize {
        let (report, problem) = self.verify(URL).await;
        let backups = report["backups"].as_array().unwrap();
        assert!(problem.is_none() && backups.iter().all(|backup| backup["blobs"]["missing"] == 0), "{report}");
        backups.len()
    }

    pub(super) async fn restore(&self, set: &BackupSet, to: &str) -> Result<RestoreReport, BackupError> {
        let (data, progress) = (self.dir.path().join(to), &mut Progress::hidden());
        let backup = OpenBackup::open(set, set.find(None)?, progress).await?;
        restore::restore(&backup, Timestamp(0), None, &target(&data), progress).await
    }
}
