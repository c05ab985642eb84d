//! Warns of a seed that belongs to another cluster. Restoring or initialising two seeds makes two clusters, each of
//! which looks healthy, and a load balancer then mixes their answers. So do empty seeds that reach no node in
//! `cluster.join`, whose addresses therefore count as seeds here.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use flotilla_admin::Reports;
use flotilla_base::causes;
use flotilla_consensus::Consensus;
use flotilla_peer::{BootstrapSecret, IdentityError, enrol, fingerprint};
use flotilla_runtime::{Host, Period, Periodic, Published};
use flotilla_state::View;
use futures_util::future::join_all;
use tokio::time::sleep;

use super::bootstrap::{MAX_ADDRESSES, authority_at};

const INTERVAL: Duration = Duration::from_secs(60);

struct SeedCheck {
    host: Host,
    seeds: Vec<String>,
    secret_file: PathBuf,
    view: Published<View>,
    caught_up: Published<bool>,
    reports: Arc<Reports>,
}

/// Spawns the job that checks `seeds`, if there are any.
pub(crate) fn watch(host: &Host, seeds: &[String], secret_file: &Path, consensus: &Consensus, reports: &Arc<Reports>) {
    if seeds.is_empty() {
        return;
    }
    let (seeds, secret_file, reports) = (seeds.to_vec(), secret_file.to_owned(), reports.clone());
    let (view, caught_up) = (consensus.view(), consensus.caught_up());
    let check = Arc::new(SeedCheck { host: host.clone(), seeds, secret_file, view, caught_up, reports });
    host.tasks.spawn_job("seed check", check, |check| async move {
        check.host.tasks.drain().unless_begun(check.run()).await;
    });
}

impl SeedCheck {
    async fn run(&self) {
        // An outdated state lacks the newer authorities and members.
        let _ = self.caught_up.clone().wait_until(|caught_up| *caught_up).await;
        let _ = self.view.clone().wait_until(|view| view.cluster.trusted().next().is_some()).await;
        let mut job = Periodic::begin(&self.host, "seed_check", Period::of(INTERVAL));
        loop {
            let (ring, mut has_warned) = (self.view.load().cluster.map.epoch(), false);
            match self.warnings().await {
                Ok(warnings) => {
                    has_warned = !warnings.is_empty();
                    warnings.iter().for_each(|warning| tracing::warn!("this node {warning}"));
                    self.reports.set_seed_warnings(warnings);
                    job.succeeded();
                }
                Err(error) => tracing::warn!(error = causes(&error), "failed to check the seeds"),
            }
            // A seed that was left behind may have an authority of its own until it has rejoined.
            let mut view = self.view.clone();
            let rejoined = view.wait_until(|view| has_warned && view.cluster.map.epoch() != ring);
            tokio::select! {
                Some(_) = rejoined => {}
                () = sleep(INTERVAL) => {}
            }
        }
    }

    async fn warnings(&self) -> Result<Vec<String>, IdentityError> {
        let mut warnings = Vec::new();
        for (seed, addresses) in self.seeds_without_member().await {
            let secret = BootstrapSecret::read(&self.host, &self.secret_file).await?;
            let found = join_all(addresses.iter().map(|address| authority_at(&self.host, *address, &secret))).await;
            let view = self.view.load();
            let is_own = |found| view.cluster.authorities.iter().any(|own| fingerprint(&own.certificate) == found);
            if !found.into_iter().flatten().all(is_own) {
                warnings.push(format!(
                    "has the seed {seed}, which belongs to another cluster: decide which cluster continues, and join \
                     the other's nodes to it with empty folders"
                ));
            }
        }
        Ok(warnings)
    }

    /// Returns the seeds at whose addresses no member is recorded. Only those are probed, because a probe counts
    /// against the same rate limit as a join.
    async fn seeds_without_member(&self) -> BTreeMap<&String, Vec<SocketAddr>> {
        let resolve =
            async |name: &str| Vec::from_iter(enrol::resolve(name).await.into_iter().flatten().take(MAX_ADDRESSES));
        let resolved = join_all(self.seeds.iter().map(|seed| resolve(seed))).await;
        let mut seeds: BTreeMap<_, _> = self.seeds.iter().zip(resolved).filter(|(_, it)| !it.is_empty()).collect();
        let cluster = self.view.load().cluster.clone();
        let members = Vec::from_iter(cluster.present().filter_map(|node| node.member.as_ref()));
        let names = Vec::from_iter(members.iter().flat_map(|member| &member.peer_addresses));
        seeds.retain(|seed, _| !names.contains(seed));
        for name in names {
            if seeds.is_empty() {
                break;
            }
            let taken = resolve(name).await;
            seeds.retain(|_, addresses| !addresses.iter().any(|address| taken.contains(address)));
        }
        seeds
    }
}
