//! Levels of the state's format (`protocols.md` §2.2).

use flotilla_base::NodeId;
use flotilla_service::{Permit, ServiceError};
use flotilla_state::Op;

use super::Cluster;

#[derive(Clone, Debug)]
pub struct Levels {
    /// What the cluster is at.
    pub level: u16,
    /// What all present nodes speak, as of their last starts.
    pub possible: u16,
    /// The highest that one of them speaks.
    pub highest: u16,
    /// In the order of their names.
    pub nodes: Vec<Level>,
}

#[derive(Clone, Debug)]
pub struct Level {
    pub node: NodeId,
    pub name: String,
    pub speaks: u16,
    pub suspect: bool,
}

impl Cluster {
    pub fn levels(&self, _: Permit<'_>) -> Levels {
        self.known_levels()
    }

    /// Raises the cluster to what all its nodes speak; says what it was at before, and is at now.
    ///
    /// # Errors
    /// `Refused(BadSetting)` when a node that speaks less has come meanwhile.
    pub async fn finalize_upgrade(&self, permit: Permit<'_>) -> Result<(u16, u16), ServiceError> {
        // A node may have joined, or been upgraded, where this one has not looked yet.
        self.proposer.barrier().await?;
        let levels = self.known_levels();
        if levels.possible > levels.level {
            self.proposer.propose(permit, Op::RaiseClusterVersion { to: levels.possible }).await?;
        }
        Ok((levels.level, self.view.load().meta.cluster_version))
    }

    fn known_levels(&self) -> Levels {
        let level = self.view.load().meta.cluster_version;
        let nodes: Vec<Level> = self
            .all_nodes()
            .into_iter()
            .filter(|node| !node.record.state.is_gone())
            .map(|node| Level {
                node: node.record.id,
                name: node.record.name,
                speaks: node.record.speaks,
                suspect: node.suspect,
            })
            .collect();
        let speaks = || nodes.iter().map(|node| node.speaks);
        Levels {
            level,
            possible: speaks().min().unwrap_or(level).max(level),
            highest: speaks().max().unwrap_or(level),
            nodes,
        }
    }
}
