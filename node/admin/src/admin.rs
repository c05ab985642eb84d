use std::sync::Arc;

use flotilla_service::{Audit, Parts, Proposer};
use prometheus_client::registry::Registry;

use crate::{Authorities, Backups, Cluster, Enrolment};

/// The administration services of one node. A clone refers to the same services.
#[derive(Clone)]
pub struct Admin {
    pub cluster: Arc<Cluster>,
    pub backups: Arc<Backups>,
    pub authorities: Authorities,
    pub enrolment: Arc<Enrolment>,
}

impl Admin {
    /// Creates the administration services. They record their changes in `audit`.
    pub fn new(parts: &Parts, audit: &Arc<Audit>, registry: &mut Registry) -> Self {
        let proposer = Proposer::new(parts).with_audit(audit);
        let authorities = Authorities::new(&parts.host, &parts.consensus, &parts.keyring);
        let authorities = Authorities { proposer: proposer.clone(), ..authorities };
        let cluster = Arc::new(Cluster::new(parts, authorities.clone(), proposer));
        Self {
            backups: Backups::new(parts, audit),
            enrolment: Arc::new(Enrolment::new(authorities.clone(), registry).with_cluster(cluster.clone())),
            cluster,
            authorities,
        }
    }
}
