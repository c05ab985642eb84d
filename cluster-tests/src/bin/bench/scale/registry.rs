//! The cluster that the parts share, and its filling.

use std::{
    collections::{HashMap, HashSet},
    io,
    ops::Range,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    process::Stdio,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    thread,
    time::{Duration, Instant},
};

use cluster_tests::{
    Client, Cluster, Content, Flotilla, Rng, Upstream,
    aws::Aws,
    clients::Trivy,
    cluster::Builder,
    image::OCI_MANIFEST,
    process::{Memory, files_below},
    scanning::{Advisories, DATABASE_HOST, DATABASE_NAME, FALLBACK_HOST},
    wait_for_some,
};
use serde_json::{Value, json};
use tempfile::{NamedTempFile, TempDir};

use super::{
    Size,
    catalogue::{Blob, name},
    watch::{Failures, Watched, mib},
};
use crate::{
    cluster::DOCKER_HUB,
    push::Pusher,
    table::{Row, Table},
};

pub const CLIENTS: usize = 32;
/// The attempts at one request of the filling, which takes too long to be given up after one election.
const ATTEMPTS: usize = 10;

pub struct Registry {
    pub size: Size,
    pub program: PathBuf,
    /// The name and the process of the node that `join` has added.
    pub newcomer: Option<(String, Flotilla)>,
    pub cluster: Cluster,
    /// The upstream of the cached images and of Trivy's database.
    pub upstream: Upstream,
    scratch: TempDir,
    /// The number of the catalogue's images that have been pushed.
    pub filled: usize,
    /// The number of images that the measurements have added.
    pub added: AtomicUsize,
    /// The repository to which each blob was uploaded.
    pub blobs: HashMap<Blob, usize>,
    /// The figures that were measured with a tenth of the images, by their row.
    pub at_a_tenth: HashMap<&'static str, f64>,
    pub idle: Option<Watched>,
    links: HashSet<(usize, Blob)>,
    login: String,
    /// The variables that a part has set on the nodes.
    overrides: Vec<&'static str>,
}

/// A client of one node. It keeps its connection until a request fails.
pub struct Session {
    client: Client,
    login: String,
    pusher: Option<Pusher>,
}

impl Session {
    pub fn new(aws: &Aws) -> Self {
        let token = aws.ecr("GetAuthorizationToken", &json!({}))["authorizationData"][0]["authorizationToken"].take();
        Self { client: aws.client.clone(), login: format!("Basic {}", token.as_str().expect("a token")), pusher: None }
    }

    pub fn with(&mut self, work: impl FnOnce(&mut Pusher) -> io::Result<()>) -> io::Result<()> {
        let mut pusher = self.pusher.take().map_or_else(|| Pusher::new(&self.client, Some(self.login.clone())), Ok)?;
        work(&mut pusher)?;
        self.pusher = Some(pusher);
        Ok(())
    }

    pub fn disconnect(&mut self) {
        self.pusher = None;
    }

    pub fn ask(&mut self, method: &str, path: &str, expected: u16) -> io::Result<()> {
        self.with(|pusher| pusher.request(method, path, OCI_MANIFEST, &Content::from_bytes(""), expected).map(drop))
    }

    pub fn put(&mut self, path: &str, manifest: &Content) -> io::Result<()> {
        self.with(|pusher| pusher.request("PUT", path, OCI_MANIFEST, manifest, 201).map(drop))
    }
}

impl Registry {
    pub fn start(program: &Path, size: Size) -> Self {
        let upstream = Upstream::start();
        upstream.put(DATABASE_NAME, "2", &Advisories::common().artifact(1));
        let scanning = Trivy::find().map_or("enabled = false".into(), |trivy| format!("trivy = {:?}", trivy.path()));
        let config = format!("[scanning]\n{scanning}\n[raft]\nupgrade_after_seconds = 86400");
        let builder = Builder::new(program, size.nodes).config(&config).upstream(DOCKER_HUB, &upstream);
        let cluster = builder.upstream(DATABASE_HOST, &upstream).upstream(FALLBACK_HOST, &upstream).start();
        cluster.aws(0).ecr("PutAccountSetting", &json!({"name": "BLOB_MOUNTING", "value": "ENABLED"}));
        // The large repository reaches the default quota, and the measurements add images to it.
        cluster.node(0).run(&["quota", "set", "images-per-repository", "1000000"]);
        Self {
            size,
            program: program.to_owned(),
            newcomer: None,
            login: Session::new(&cluster.aws(0)).login,
            cluster,
            upstream,
            scratch: TempDir::new().expect("a temporary folder"),
            filled: 0,
            added: AtomicUsize::new(0),
            blobs: HashMap::new(),
            at_a_tenth: HashMap::new(),
            idle: None,
            links: HashSet::new(),
            overrides: Vec::new(),
        }
    }

    /// Pushes images until the registry has `tenths` tenths of the catalogue.
    pub fn fill(&mut self, tenths: usize, table: &mut Table) {
        let (catalogue, start, failures) = (self.size.catalogue, Instant::now(), Failures::default());
        let step = catalogue.images / 10;
        while self.filled < tenths * step {
            self.push(self.filled..self.filled + step, &failures);
            self.filled += step;
            println!("{} images after {:.0?}, {:.0} MiB", self.filled, start.elapsed(), self.memory());
        }
        let (images, blobs, nodes) = (self.filled, self.blobs.len(), self.size.nodes);
        let title = format!(
            "filling up to {images} images ({} in one repository), {} tags, {} repositories and {blobs} distinct \
             blobs; manifests of {} bytes; nodes: {nodes}",
            images / 10,
            images * 2,
            self.repositories(images),
            catalogue.manifest(images - 1, "").len(),
        );
        let mut row = Row::new(title, "s");
        row.figure("time", start.elapsed().as_secs_f64(), 0, String::new());
        failures.report(&mut row);
        table.add(row);
    }

    /// Returns the number of repositories that the first `images` images need.
    fn repositories(&self, images: usize) -> usize {
        images.checked_sub(1).map_or(0, |last| self.size.catalogue.repository(last) + 1)
    }

    fn push(&mut self, images: Range<usize>, failures: &Failures) {
        let (catalogue, aws) = (self.size.catalogue, self.aws());
        let repositories: Vec<_> = (self.repositories(images.start)..self.repositories(images.end)).collect();
        self.for_each(&repositories, failures, |_, repository| {
            aws.ecr("CreateRepository", &json!({"repositoryName": name(*repository)}));
            Ok(())
        });
        // Real pushes do not arrive sorted by repository, which would be the store's best case.
        let mut images: Vec<_> = images.collect();
        images.sort_by_cached_key(|image| Rng::new(*image as u64).draw());
        let (mut uploads, mut mounts) = (Vec::new(), Vec::new());
        for image in &images {
            let repository = catalogue.repository(*image);
            for blob in catalogue.blobs(*image).filter(|blob| self.links.insert((repository, *blob))) {
                let is_new = *self.blobs.entry(blob).or_insert(repository) == repository;
                if is_new { &mut uploads } else { &mut mounts }.push((repository, blob));
            }
        }
        self.for_each(&uploads, failures, |session, (repository, blob)| {
            let content = blob.content();
            let path = format!("/v2/{}/blobs/uploads/?digest={}", name(*repository), content.digest());
            session.with(|pusher| pusher.request("POST", &path, "application/octet-stream", &content, 201).map(drop))
        });
        self.for_each(&mounts, failures, |session, (repository, blob)| {
            let (to, from) = (name(*repository), name(self.blobs[blob]));
            session.ask("POST", &format!("/v2/{to}/blobs/uploads/?mount={}&from={from}", blob.content().digest()), 201)
        });
        self.for_each(&images, failures, |session, &image| {
            let manifest = catalogue.manifest(image, "");
            catalogue
                .tags(image)
                .iter()
                .try_for_each(|tag| session.put(&catalogue.manifest_path(image, tag), &manifest))
        });
    }

    /// Divides `items` among the clients. A failed item is counted and repeated.
    pub fn for_each<T: Sync>(
        &self,
        items: &[T],
        failures: &Failures,
        work: impl Fn(&mut Session, &T) -> io::Result<()> + Sync,
    ) {
        let next = AtomicUsize::new(0);
        self.clients(CLIENTS, |session, _| {
            while let Some(item) = items.get(next.fetch_add(1, Relaxed)) {
                for attempt in 1.. {
                    let Err(error) = work(session, item) else { break };
                    assert!(attempt < ATTEMPTS, "{error}");
                    failures.record(Err(error));
                    thread::sleep(Duration::from_secs(1));
                }
            }
        });
    }

    /// Runs `count` clients at once, spread over the nodes, and returns their results.
    pub fn clients<T: Send>(&self, count: usize, work: impl Fn(&mut Session, &mut Rng) -> T + Sync) -> Vec<T> {
        let run = &|client| work(&mut self.session(client), &mut fresh_rng());
        thread::scope(|scope| {
            let all: Vec<_> = (0..count).map(|client| scope.spawn(move || run(client))).collect();
            all.into_iter().map(|one| one.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))).collect()
        })
    }

    pub fn session(&self, client: usize) -> Session {
        Session { client: self.cluster.client(client % self.size.nodes), login: self.login.clone(), pusher: None }
    }

    /// Returns the path of a file in the scratch folder.
    pub fn file(&self, name: &str) -> String {
        self.scratch.path().join(name).display().to_string()
    }

    pub fn aws(&self) -> Aws {
        Aws { client: self.cluster.node(0).client().with_timeout(self.size.timeout), ..self.cluster.aws(0) }
    }

    pub fn status(&self, node: usize) -> Value {
        self.cluster.aws(node).flotilla("GetStatus", &json!({}))
    }

    /// Draws an image that outlives the lifecycle run.
    pub fn kept_image(&self, rng: &mut Rng) -> usize {
        let mut drawn = std::iter::repeat_with(|| rng.below(self.filled as u64) as usize);
        drawn.find(|image| !self.size.catalogue.expires(*image)).expect("half of the images are kept")
    }

    /// Reads the manifest and one blob of a random image.
    pub fn pull_one(&self, session: &mut Session, rng: &mut Rng) -> io::Result<()> {
        let image = self.kept_image(rng);
        session.ask("GET", &self.size.catalogue.tag_path(image, rng), 200)?;
        session.ask("GET", &self.size.catalogue.blob_path(image, rng), 200)
    }

    /// Pushes a new manifest with the blobs of a random image.
    pub fn push_one(&self, session: &mut Session, rng: &mut Rng) -> io::Result<()> {
        let (image, tag) = (self.kept_image(rng), format!("added-{}", self.added.fetch_add(1, Relaxed)));
        session.put(&self.size.catalogue.manifest_path(image, &tag), &self.size.catalogue.manifest(image, &tag))
    }

    pub fn nodes(&self) -> impl Iterator<Item = &Flotilla> {
        (0..self.size.nodes).map(|node| self.cluster.node(node)).chain(self.newcomer.iter().map(|(_, node)| node))
    }

    /// Returns the greatest figure of any node.
    pub fn most(&self, figure: impl Fn(&Flotilla) -> f64) -> f64 {
        self.nodes().map(figure).fold(0.0, f64::max)
    }

    /// Returns the anonymous memory of the largest node in MiB.
    pub fn memory(&self) -> f64 {
        self.most(|node| anonymous_mib(node.pid()))
    }

    /// Returns the MiB that the files below `folder` occupy, on the node where they are largest.
    pub fn disk(&self, folder: &str) -> f64 {
        self.most(|node| {
            let files = files_below(&node.folder().join(folder));
            mib(files.iter().filter_map(|file| file.metadata().ok()).map(|found| found.blocks() * 512).sum())
        })
    }

    /// Runs a command within the timeout. Returns its peak anonymous memory in MiB.
    pub fn command(&self, arguments: &[&str]) -> f64 {
        let output = NamedTempFile::new().expect("a temporary file");
        let file = || output.as_file().try_clone().expect("a file handle");
        let mut command = self.cluster.node(0).command(arguments);
        command.stdin(Stdio::null()).stdout(file()).stderr(file());
        let (mut child, start, mut peak) = (command.spawn().expect("the command starts"), Instant::now(), 0.0);
        while matches!(child.try_wait(), Ok(None)) && start.elapsed() < self.size.timeout {
            peak = anonymous_mib(child.id()).max(peak);
            thread::sleep(Duration::from_millis(10));
        }
        let _ = child.kill();
        let (status, said) = (child.wait().expect("a child of ours"), std::fs::read_to_string(&output));
        assert!(
            status.success(),
            "{arguments:?}: {status} after {:.0?}: {}",
            start.elapsed(),
            said.unwrap_or_default()
        );
        peak
    }

    /// Waits for a condition whose check costs the nodes some work, and therefore checks it rarely.
    pub fn wait(&self, what: &str, mut is_done: impl FnMut() -> bool) {
        let start = Instant::now();
        wait_for_some(what, self.size.timeout, || {
            thread::sleep((start.elapsed() / 50).min(Duration::from_secs(1)));
            is_done().then_some(())
        });
    }

    pub fn wait_until_settled(&self) {
        // A new node is ready before it gets its share of the ring.
        let have_joined = |nodes: Vec<Value>| nodes.iter().all(|node| node["state"] != "JOINING");
        self.wait("all nodes to have joined", || self.cluster.nodes_seen_by(0).into_iter().any(have_joined));
        self.wait("the ring to settle", || self.status(0)["cluster"]["unsettledEpochs"] == json!([]));
    }

    /// Restarts the nodes with these variables, which apply until the next part begins.
    pub fn restart_with(&mut self, variables: &[(&'static str, &str)]) {
        for index in 0..self.size.nodes {
            let node = self.cluster.node_mut(index);
            if !node.has_exited() {
                node.terminate();
            }
            // A node ignores an empty variable.
            self.overrides.iter().for_each(|name| node.set_env(name, ""));
            variables.iter().for_each(|(name, value)| node.set_env(name, value));
            node.replace_program(&self.program);
        }
        self.overrides = variables.iter().map(|(name, _)| *name).collect();
        self.cluster.restart_all();
        self.cluster.leader(0);
    }

    /// Undoes the last part's settings, and brings back the nodes that did not survive it.
    pub fn reset(&mut self) {
        let ended = (0..self.size.nodes).find(|node| self.cluster.node_mut(*node).has_exited());
        let last_words = ended.map(|node| self.cluster.node(node).log().pop().unwrap_or_default());
        if ended.is_some() || !self.overrides.is_empty() {
            self.restart_with(&[]);
        }
        assert!(ended.is_none(), "a node had exited, and was started again: {last_words:?}");
    }

    pub fn dismiss_newcomer(&mut self) {
        let Some((name, mut node)) = self.newcomer.take() else { return };
        if !node.has_exited() {
            self.command(&["node", "drain", &name, "--wait"]);
        }
        node.kill();
        self.wait("the new node's removal", || {
            // An undrained node can be removed only once the others have noticed that it is gone.
            self.cluster.node(0).command(&["node", "remove", &name]).output().is_ok_and(|it| it.status.success())
        });
        std::fs::remove_dir_all(node.folder()).expect("the data folder is removable");
        self.wait_until_settled();
    }
}

/// Returns a generator with an unused seed, so that no measurement repeats the reads of an earlier one.
pub fn fresh_rng() -> Rng {
    static NEXT: AtomicUsize = AtomicUsize::new(0);
    Rng::new(NEXT.fetch_add(1, Relaxed) as u64)
}

fn anonymous_mib(pid: u32) -> f64 {
    Memory::of(pid).map_or(0.0, |memory| mib(memory.anonymous))
}
