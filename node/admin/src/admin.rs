use std::sync::{Arc, OnceLock};

use flotilla_service::{Audit, Parts, Proposer};
use prometheus_client::registry::Registry;
use tokio::sync::Semaphore;

use crate::{
    Account, Authorities, Backups, Caches, DisasterRecovery, Enrolment, Joining, LocalNode, Nodes, Reports, Rotation,
};

/// The administration services of one node. A clone refers to the same services.
#[derive(Clone)]
pub struct Admin {
    pub local: Arc<LocalNode>,
    pub nodes: Arc<Nodes>,
    pub reports: Arc<Reports>,
    pub caches: Arc<Caches>,
    pub joining: Arc<Joining>,
    pub rotation: Arc<Rotation>,
    pub recovery: Arc<DisasterRecovery>,
    pub account: Arc<Account>,
    pub backups: Arc<Backups>,
    pub authorities: Authorities,
    pub enrolment: Arc<Enrolment>,
}

impl Admin {
    /// Creates the administration services. They record their changes in `audit`.
    pub fn new(parts: &Parts, audit: &Arc<Audit>, registry: &mut Registry) -> Self {
        let node = parts.node.node;
        let proposer = Proposer::from_consensus(parts.consensus.clone()).with_audit(audit);
        let authorities = Authorities::new(&parts.host, &parts.consensus, &parts.keyring);
        let authorities = Authorities { proposer: proposer.clone(), ..authorities };
        let local = Arc::new(LocalNode {
            node: parts.node.clone(),
            view: parts.view.clone(),
            consensus: parts.consensus.clone(),
            blobs: parts.blobs.clone(),
            settling_in: Default::default(),
            is_checking_missed_blobs: false.into(),
        });
        let nodes = Arc::new(Nodes {
            node,
            host: parts.host.clone(),
            view: parts.view.clone(),
            health: parts.health.clone(),
            consensus: parts.consensus.clone(),
            proposer: proposer.clone(),
        });
        let reports = Arc::new(Reports {
            node,
            started_at: parts.host.clock.now(),
            host: parts.host.clone(),
            view: parts.view.clone(),
            peers: parts.peers.clone(),
            consensus: parts.consensus.clone(),
            transfer: parts.transfer.clone(),
            origins: parts.origins.clone(),
            upstreams: parts.upstreams.clone(),
            blobs: parts.blobs.clone(),
            keys: parts.keys.clone(),
            local: local.clone(),
            nodes: nodes.clone(),
            artifacts: crate::cluster::spawn_size_check(parts),
            work: OnceLock::new(),
            integrity: OnceLock::new(),
            conversion: OnceLock::new(),
            unapplied_config: Default::default(),
            config_warning_count: Default::default(),
            foreign_seeds: Default::default(),
        });
        let caches = Arc::new(Caches {
            node,
            view: parts.view.clone(),
            peers: parts.peers.clone(),
            transfer: parts.transfer.clone(),
            blobs: parts.blobs.clone(),
            nodes: nodes.clone(),
        });
        let joining = Arc::new(Joining {
            host: parts.host.clone(),
            view: parts.view.clone(),
            authorities: authorities.clone(),
            proposer: proposer.clone(),
            nodes: nodes.clone(),
            bootstrap_secret_file: OnceLock::new(),
        });
        let rotation = Arc::new(Rotation {
            host: parts.host.clone(),
            view: parts.view.clone(),
            peers: parts.peers.clone(),
            health: parts.health.clone(),
            authorities: authorities.clone(),
            proposer: proposer.clone(),
            nodes: nodes.clone(),
            joining: joining.clone(),
            rotating: Semaphore::new(1),
        });
        let enrolment = Arc::new(Enrolment::new(authorities.clone(), registry).with_joining(joining.clone()));
        let recovery = Arc::new(DisasterRecovery {
            enrolment: enrolment.clone(),
            started_at: tokio::time::Instant::now(),
            node: parts.node.clone(),
            host: parts.host.clone(),
            view: parts.view.clone(),
            health: parts.health.clone(),
            consensus: parts.consensus.clone(),
            transfer: parts.transfer.clone(),
            authorities: authorities.clone(),
            proposer: proposer.clone(),
            reports: reports.clone(),
        });
        let account = Arc::new(Account { view: parts.view.clone(), proposer });
        crate::cluster::register_gauges(registry, parts, &reports);
        let backups = Backups::new(parts, audit);
        Self { local, nodes, reports, caches, joining, rotation, recovery, account, backups, authorities, enrolment }
    }
}
