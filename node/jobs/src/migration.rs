//! Runs the migrations while this node is the leader. The work itself is implemented in `service`.

use std::sync::Arc;

use flotilla_runtime::Host;
use flotilla_service::Migrations;

use crate::{RaftGroup, leader::spawn_leader_job};

/// Starts the background task that runs migrations. A new leader continues the unfinished runs.
pub fn spawn_migration_job(host: &Host, group: Arc<dyn RaftGroup>, migrations: Arc<Migrations>) {
    spawn_leader_job(host, group, "migration", migrations, Migrations::lead);
}
