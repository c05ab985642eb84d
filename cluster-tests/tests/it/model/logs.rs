//! Searches the logs that each node keeps for itself. A search may lack a record only if it says so.

use serde_json::{Value, json};

use super::{
    catalogue::REPOSITORIES,
    client::{Attempt, Node, ensure},
    reference::Model,
};

/// Checks that the audit log has the push of every tag.
pub fn compare(node: &Node, model: &Model<'_>) -> Attempt {
    let admits = |found: &Value, members: &[&str]| members.iter().any(|member| !found[member][0].is_null());
    for (repository, contents) in REPOSITORIES.iter().zip(&model.state.repositories) {
        let pushed = contents.tags.iter().filter(|(_, item)| !model.catalogue.items[**item].is_upstream());
        for (tag, _) in pushed {
            let resource = format!("{}:{tag}", repository.name);
            let found = node.flotilla("ListAuditRecords", &json!({"action": "ecr:PutImage", "resource": resource}))?;
            let is_told = admits(&found, &["auditRecords", "nodesNotHeard", "removedNodes", "nodesWithLostRecords"]);
            ensure(is_told, || format!("the audit log lacks the push of {resource}: {found}"))?;
        }
    }
    Ok(())
}

/// Counts the downloads that the pull log has. That number may fall only if the search names a gap.
pub fn compare_downloads(node: &Node, most: &mut u64) -> Attempt {
    let (mut input, mut count) = (json!({"repositoryName": REPOSITORIES[0].name, "maxResults": 1000}), 0);
    loop {
        let mut found = node.flotilla("ListPulls", &input)?;
        if !found["gaps"][0].is_null() {
            return Ok(());
        }
        count += found["pulls"].as_array().unwrap().iter().map(|it| it["downloads"].as_u64().unwrap()).sum::<u64>();
        input["nextToken"] = found["nextToken"].take();
        if input["nextToken"].is_null() {
            break;
        }
    }
    ensure(count >= *most, || format!("the pull log had {most} downloads, and now has {count} without a gap"))?;
    *most = count;
    Ok(())
}
