//! Gives a user the right to read everything, and takes it away again for single repositories. A Deny must hold on
//! every node and agent, through every fault, and in a restored cluster.

use cluster_tests::aws::Aws;
use serde_json::{Value, json};

use super::{
    catalogue::{REPOSITORIES, RepositoryId},
    client::{Attempt, Node, done_if, ensure, send},
    reference::{Model, Verdict},
    site::{Site, eventually},
};
use crate::support::common::manifest_path;

const USER: &str = "reader";

/// The policy that holds a Deny. A repository's policy ends with its repository, and the user's does not.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Holder {
    User,
    Repository,
}

/// Creates the user, and returns its keys.
pub fn prepare(site: &Site<'_>, node: &Node) -> Aws {
    eventually(|| done_if("already exists", node.run(&format!("user create {USER}"))));
    eventually(|| put_user_policy(site, node, "all", &json!({"Effect": "Allow", "Action": "ecr:*", "Resource": "*"})));
    let created = eventually(|| node.run(&format!("key create --user {USER} --json")));
    let created: Value = serde_json::from_str(&created).unwrap();
    let text = |member: &str| created["accessKey"][member].as_str().unwrap().to_owned();
    Aws { access_key_id: text("accessKeyId"), secret: text("secretAccessKey"), ..node.aws.clone() }
}

/// Stores or removes a Deny.
pub fn deny(site: &Site<'_>, node: &Node, repository: RepositoryId, holder: Holder, is_on: bool) -> Attempt {
    let name = REPOSITORIES[repository].name;
    match holder {
        Holder::User => {
            let (effect, resource) =
                (if is_on { "Deny" } else { "Allow" }, format!("arn:aws:ecr:*:*:repository/{name}"));
            let statement = json!({"Effect": effect, "Action": "ecr:*", "Resource": resource});
            put_user_policy(site, node, &format!("repository-{repository}"), &statement)
        }
        Holder::Repository if is_on => {
            let principal =
                json!({"AWS": [format!("arn:aws:iam::000000000000:user/{USER}"), super::sign_on::ROLE_ARN]});
            let policy = document(&json!({"Effect": "Deny", "Principal": principal, "Action": "ecr:*"}));
            node.ecr("SetRepositoryPolicy", &json!({"repositoryName": name, "policyText": policy})).map(drop)
        }
        Holder::Repository => {
            done_if("RepositoryPolicyNotFound", node.ecr("DeleteRepositoryPolicy", &json!({"repositoryName": name})))
        }
    }
}

/// Checks what the user may read: by ECR's API, by a pull, and by a pull through the node's agent.
pub fn compare(site: &Site<'_>, node: &Node, model: &Model<'_>) -> Attempt {
    let as_user = |via: &Node| Node {
        aws: Aws { client: via.aws.client.clone(), ..site.reader.clone().unwrap() },
        ..via.clone()
    };
    let (direct, agent) = (as_user(node), as_user(&site.through_agent(node)));
    for (id, repository) in REPOSITORIES.iter().enumerate().filter(|(_, it)| !it.is_private) {
        let (name, is_denied) = (repository.name, model.state.denies.iter().any(|(denied, _)| *denied == id));
        match direct.ecr("ListImages", &json!({"repositoryName": name})) {
            Err(error) if is_denied && error.contains("AccessDenied") => {}
            listed => listed.and_then(|_| ensure(!is_denied, || format!("the user lists {name} despite a Deny")))?,
        }
        let images = &model.state.repositories[id].images;
        let Some(item) = images.iter().find(|item| model.verdict(id, **item) == Verdict::Served) else { continue };
        let path = manifest_path(name, model.catalogue.items[*item].image.digest());
        for via in [&direct, &agent] {
            send(&via.root(), "GET", &path, if is_denied { &[403] } else { &[200] })?;
        }
    }
    Ok(())
}

fn put_user_policy(site: &Site<'_>, node: &Node, name: &str, statement: &Value) -> Attempt {
    let file = site.write_private("policy.json", &document(statement));
    node.run(&format!("user policy put {USER} {name} {}", file.display())).map(drop)
}

fn document(statement: &Value) -> String {
    json!({"Version": "2012-10-17", "Statement": [statement]}).to_string()
}
