//! The bucket and the scheduled backups of a life, and the steps that rely on them.

use std::{
    net::Ipv4Addr,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use cluster_tests::{Content, clients::ObjectServer, process};
use rustix::process::Signal;
use serde_json::json;

use super::{
    gateway::Gateway,
    ledger::Promise,
    plan::{Fault, Mistake, Nodes, Region, Restore, pick},
    timers::{IN_THE_END, PROMPTLY},
    world::World,
};
use crate::model::{
    client::{Attempt, ensure},
    compare::Files,
    faults::{copy, while_frozen},
    site::Site,
};

const OTHER_BUCKET: &str = "other";
const THROTTLING: Duration = Duration::from_secs(8);

pub struct Storage {
    server: ObjectServer,
    gateway: Gateway,
    /// It stands for a second server that has a bucket of the same name.
    other_gateway: Gateway,
    /// The value of `backup.to`.
    backups: String,
}

impl Storage {
    /// Starts an empty bucket, which the nodes reach at `ip`. Even seeds also keep their backups there.
    pub fn start(site: &Site<'_>, ip: Ipv4Addr, seed: u64) -> Self {
        let server = ObjectServer::minio().expect("MinIO is installed");
        server.create_bucket(OTHER_BUCKET);
        let [gateway, other_gateway] = [ObjectServer::BUCKET, OTHER_BUCKET].map(|bucket| {
            server.allow_anonymous(bucket);
            Gateway::start(ip, &server, bucket)
        });
        site.write_private("other-passphrase", "a passphrase of which nobody has a copy");
        let folder = site.path("backups").display().to_string();
        let backups = if seed.is_multiple_of(2) { server.url("backups") } else { folder };
        Self { server, gateway, other_gateway, backups }
    }

    pub fn configure(&self, site: &Site<'_>, process: process::Builder, mistake: Option<Mistake>) -> process::Builder {
        let gateway = if mistake == Some(Mistake::Server) { &self.other_gateway } else { &self.gateway };
        let path = if mistake == Some(Mistake::Url) { "regsitry" } else { "registry" };
        let passphrase = if mistake == Some(Mistake::Passphrase) { "other-passphrase" } else { "passphrase" };
        let process = process
            .env("FLOTILLA_BUCKET_URL", &self.server.url(path))
            .env("FLOTILLA_BUCKET_ENDPOINT", &gateway.endpoint())
            .env("FLOTILLA_BUCKET_CREDENTIALS_FILE", self.server.credentials_file().to_str().unwrap());
        if mistake == Some(Mistake::NoSchedule) {
            return process;
        }
        process
            .env("FLOTILLA_BACKUP_TO", &self.backups)
            .env("FLOTILLA_BACKUP_PASSPHRASE_FILE", site.path(passphrase).to_str().unwrap())
            .env("FLOTILLA_BACKUP_EVERY_SECONDS", "20")
            .env("FLOTILLA_BACKUP_KEEP", "2")
    }

    pub fn enforce(&self, faults: &[Fault]) {
        let bucket = if faults.contains(&Fault::BucketDeleted) { "deleted" } else { ObjectServer::BUCKET };
        self.gateway.lead_to((!faults.contains(&Fault::BucketDown)).then_some(bucket));
    }

    /// Deletes the file with this URL or path, if it still exists.
    pub fn delete(&self, file: &str) {
        match file.strip_prefix(&format!("s3://{}/", ObjectServer::BUCKET)) {
            Some(key) => self.server.delete(key),
            None => drop(std::fs::remove_file(file)),
        }
    }

    pub fn has_object(&self, blob: &Content) -> bool {
        !self.objects(blob).is_empty()
    }

    fn objects(&self, blob: &Content) -> Vec<(String, u64)> {
        self.server.list(&format!("registry/blobs/{}/", blob.digest().replace(':', "/")))
    }
}

impl World<'_> {
    /// Evicts all that the nodes allow. While the bucket fails, every pushed blob that a disk has must stay on one.
    pub fn evict(&mut self) {
        let before = Files::of(&self.site);
        for node in self.running() {
            let _may_be_cut_off = self.ask(node, &format!("cache evict --to 0% --node {}", self.name(node)));
        }
        self.clients.ledger.lock().entries.retain(|_, entry| !entry.is_cached);
        let (after, pushed) = (Files::of(&self.site), self.clients.ledger.lock().select(|_| true));
        let is_evicted = |blob: &&Content| !before.holders(blob).is_empty() && after.holders(blob).is_empty();
        let evicted = pushed.iter().flat_map(|entry| &entry.image.blobs).filter(is_evicted).count();
        let mut ledger = self.clients.ledger.lock();
        ledger.counts.add("blobs left to the bucket", evicted as u64);
        if evicted > 0 && self.is_bucket_failing() {
            ledger.report(Promise::LastCopyStays, format!("{evicted} blobs have left the disks"));
        }
    }

    pub fn delete_objects(&mut self) {
        let (storage, files) = (self.storage.as_ref().unwrap(), Files::of(&self.site));
        let pushed = self.clients.ledger.lock().select(|entry| !entry.is_cached);
        let blobs = pushed.iter().flat_map(|entry| &entry.image.blobs);
        let held = Vec::from_iter(blobs.filter(|blob| !files.holders(blob).is_empty()));
        for (key, _) in (0..5).filter_map(|_| pick(&mut self.rng, &held)).flat_map(|blob| storage.objects(blob)) {
            storage.server.delete(&key);
            self.clients.count("objects deleted");
        }
    }

    pub fn is_bucket_failing(&self) -> bool {
        self.faults.iter().any(|fault| match fault {
            Fault::Misconfigured(nodes, Mistake::Server) => self.members.iter().all(|node| nodes.contains(node)),
            fault => matches!(fault, Fault::BucketDown | Fault::BucketDeleted),
        })
    }

    /// Turns encryption on, if a node has a majority. Every blob then gets a new object.
    pub fn encrypt(&mut self) {
        let body = json!({"name": "AES256_ENCRYPTION", "value": "ENABLED"}).to_string();
        let target = "AmazonEC2ContainerRegistry_V20150921.PutAccountSetting";
        let headers = [("Content-Type", "application/x-amz-json-1.1"), ("X-Amz-Target", target)];
        let is_on = self.running().into_iter().any(|node| {
            let node = &self.clients.nodes[node];
            let signed = node.aws.sign("ecr", &headers, body.as_bytes(), self.now_seconds());
            let signed: Vec<_> = signed.iter().map(|(name, value)| (&**name, &**value)).collect();
            node.anonymous().try_request("POST", "/", &signed, body.as_bytes()).is_ok_and(|it| it.status == 200)
        });
        self.clients.ledger.lock().counts.add("times that encryption was turned on", is_on.into());
    }

    /// Checks that `status` warns of the current mistakes. A schedule's only node must be away.
    pub fn reports_mistakes(&self, asked: usize) -> Attempt {
        let warnings = self.ask(asked, "status")?["warnings"].to_string();
        for fault in &self.faults {
            let expected = match fault {
                Fault::Misconfigured(nodes, Mistake::Server | Mistake::Url) => {
                    format!("'{}' cannot use the bucket", self.name(nodes[0]))
                }
                Fault::Misconfigured(_, Mistake::NoSchedule) => "backup".to_owned(),
                _ => continue,
            };
            ensure(warnings.contains(&expected), || format!("{} omits {fault:?}: {warnings}", self.name(asked)))?;
        }
        Ok(())
    }

    /// Copies the nodes' volumes as they are at one moment.
    pub fn snapshot(&self, nodes: &[usize]) {
        let Some((node, rest)) = nodes.split_first() else { return };
        while_frozen(&self.site, *node, || {
            self.snapshot(rest);
            copy(&self.site.machines[*node].data(), &self.site.path(&format!("snapshot-{node}")));
        });
    }

    pub fn start_reverted(&mut self, node: usize) {
        self.destroy(node, Signal::TERM);
        copy(&self.site.path(&format!("snapshot-{node}")), &self.site.machines[node].data());
        self.enforce();
    }

    /// Starts the node on its snapshot, and waits until it is ready.
    pub fn revert(&mut self, node: usize) -> Attempt {
        self.start_reverted(node);
        self.within(IN_THE_END, |world| world.is_ready(node))
    }

    /// Switches `survivor` off once its region is safe, and rolls all other nodes back to their snapshots.
    pub fn roll_back(&mut self, survivor: usize) -> Attempt {
        let clients = self.clients.clone();
        let _paused = clients.pushes.write();
        self.within(IN_THE_END, |world| world.is_safe(survivor, world.regions[survivor]))?;
        let others: Nodes = self.members.iter().copied().filter(|node| *node != survivor).collect();
        self.begin(&Fault::Kill(vec![survivor]));
        clients.ledger.lock().left_behind.extend(&others);
        others.iter().for_each(|node| self.destroy(*node, Signal::KILL));
        for node in others {
            copy(&self.site.path(&format!("snapshot-{node}")), &self.site.machines[node].data());
        }
        self.enforce();
        Ok(())
    }

    /// Waits for a backup that is called good and passes its test, destroys every disk, and restores it.
    pub fn restore(&mut self, Restore { drills, botches, is_throttled }: Restore) -> Attempt {
        let (clients, members) = (self.clients.clone(), self.running());
        let _paused = clients.pushes.write();
        let first = *members.iter().find(|node| self.regions[**node] == Region::Home).unwrap();
        let (from, since) = (self.storage.as_ref().unwrap().backups.clone(), self.now_seconds() + 1);
        let passphrase = format!("--passphrase-file {}", self.site.path("passphrase").display());
        let test = if drills { format!("dr drill {passphrase} --from") } else { "backup verify".to_owned() };
        let place = self.within(IN_THE_END, |world| {
            let backups = world.ask(first, "status")?["backups"].take();
            if backups["failure"].to_string().contains("passphrase") {
                world.correct_mistakes();
                world.enforce();
            }
            ensure(backups["lastGoodAt"].as_f64() > Some(since as f64), || format!("no good backup: {backups}"))?;
            let place = backups["lastGoodTo"].as_str().unwrap().to_owned();
            world.run_on(first, &format!("{test} {place}")).map(|_| place)
        })?;
        members.iter().for_each(|node| self.destroy(*node, Signal::KILL));
        self.correct_mistakes();
        let (name, data) = (self.name(first).to_owned(), self.site.machines[first].data());
        let into = format!("--data {} --name {name} --zone {name}", data.display());
        let others = Fault::Kill(members.iter().copied().filter(|node| *node != first).collect());
        self.faults.push(others.clone());
        if botches {
            let _lacks_encrypted_blobs = self.run_on(first, &format!("restore --from {place} {into}"));
            let promised = std::mem::take(&mut clients.ledger.lock().entries);
            self.enforce();
            let _may_never_succeed = self.within(PROMPTLY, |world| {
                let backups = world.ask(first, "status")?["backups"].take();
                ensure(!backups["lastGoodAt"].is_null() || !backups["failedAt"].is_null(), String::new)
            });
            self.destroy(first, Signal::KILL);
            clients.ledger.lock().entries = promised;
        }
        let with = format!("{into} {passphrase}");
        self.storage.iter().filter(|_| is_throttled).for_each(|storage| storage.gateway.throttle(THROTTLING));
        if let Err(refusal) = self.run_on(first, &format!("restore --from {from} {with}")) {
            // The command may ask which cluster is meant.
            ensure(refusal.contains("exit status: 2") && refusal.contains(&place), || refusal)?;
            self.run_on(first, &format!("restore --from {place} {with}"))?;
        }
        self.enforce();
        let pushed = clients.ledger.lock().select(|entry| !entry.is_cached);
        self.expect_all(Promise::GoodBackupRestores, IN_THE_END, pushed, |_, entry| clients.pull(first, entry));
        self.end(&others);
        Ok(())
    }

    fn correct_mistakes(&mut self) {
        self.faults.retain(|fault| !matches!(fault, Fault::Misconfigured(..)));
    }

    /// Runs a command with the machine's clock, and with access to the bucket.
    fn run_on(&self, machine: usize, line: &str) -> Attempt<String> {
        let (mut node, storage) = (self.clients.nodes[machine].clone(), self.storage.as_ref().unwrap());
        node.variables = storage.server.variables_apart().into();
        node.variables.push(("FLOTILLA_BUCKET_ENDPOINT", storage.gateway.endpoint()));
        node.variables.extend(self.site.clock_variables(machine));
        node.run(line)
    }

    fn now_seconds(&self) -> u64 {
        SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() + self.seconds_ahead
    }
}
