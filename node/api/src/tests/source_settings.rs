//! Tests of migrations from a source with ECR's API. A second node is that source.

mod lifecycle;
mod registry;
mod repositories;

use std::time::Duration;

use flotilla_aws::{Operation, ecr::*, flotilla::*, json, secretsmanager::CreateSecret};
use flotilla_runtime::Host;
use serde_json::{Value, json};

use super::{
    push::manifest,
    world::{KEY_ID, SECRET, SOURCE, World},
};

const ROOT: (&str, &str) = (KEY_ID, SECRET);

/// A source, and a node that migrates it.
struct Sites {
    there: World,
    here: World,
    credential_arn: String,
}

/// The end of a run.
#[derive(Debug)]
struct Report {
    status: MigrationStatus,
    counts: MigrationCounts,
    notes: Vec<MigrationNote>,
}

impl World {
    /// Calls an operation that must succeed.
    async fn ok<O: Operation>(&self, input: Value) -> O::Output {
        let input = json::decode(input.to_string().as_bytes()).unwrap();
        self.call::<O>(&input).await.unwrap_or_else(|failure| panic!("{}: {failure:?}", O::NAME))
    }

    /// Calls an operation that reads, and returns `None` if there is no such thing.
    async fn find<O: Operation>(&self, input: Value) -> Option<O::Output> {
        let found = self.call::<O>(&json::decode(input.to_string().as_bytes()).unwrap()).await;
        found.inspect_err(|failure| assert!(failure.code.ends_with("NotFoundException"), "{failure:?}")).ok()
    }

    async fn repository(&self, name: &str) -> Option<Repository> {
        self.find::<DescribeRepositories>(json!({"repositoryNames": [name]})).await?.repositories.pop()
    }

    async fn policies(&self, name: &str) -> (Option<String>, Option<String>) {
        let policy = self.find::<GetRepositoryPolicy>(json!({"repositoryName": name})).await;
        let lifecycle = self.find::<GetLifecyclePolicy>(json!({"repositoryName": name})).await;
        (policy.map(|it| it.policy_text), lifecycle.map(|it| it.lifecycle_policy_text))
    }

    /// Pushes an image whose content follows from its tag, and returns its digest.
    async fn push_tagged(&self, repository: &str, tag: &str) -> String {
        self.push_blob(repository, b"{}").await;
        let body = manifest(&[b"{}"], json!({"annotations": {"tag": tag}}));
        let reply = self.push_manifest(repository, tag, &body).await;
        assert_eq!(reply.status, 201, "{}", reply.text());
        reply.header("docker-content-digest").to_owned()
    }
}

impl Sites {
    async fn new() -> Self {
        Self::from(World::new(false).await, ROOT).await
    }

    /// Starts a node that signs in to `there` with `key`.
    async fn from(there: World, key: (&str, &str)) -> Self {
        let here = World::beside(&there).await;
        // Every test node starts with this rule.
        for world in [&there, &here] {
            world.ok::<DeletePullThroughCacheRule>(json!({"ecrRepositoryPrefix": "quay"})).await;
        }
        let keys = json!({"accessKeyId": key.0, "secretAccessKey": key.1}).to_string();
        let secret = json!({"Name": "ecr-pullthroughcache/source", "SecretString": keys});
        let credential_arn = here.ok::<CreateSecret>(secret).await.arn;
        Self { there, here, credential_arn }
    }

    async fn migrate(&self, input: Value) -> Report {
        self.migrate_as(ROOT, input).await
    }

    async fn migrate_as(&self, key: (&str, &str), mut input: Value) -> Report {
        (input["host"], input["credentialArn"]) = (json!(SOURCE), json!(self.credential_arn));
        let input = json::decode(input.to_string().as_bytes()).unwrap();
        let started = self.here.call_as::<StartMigration>(key, &input).await.unwrap();
        let id = json!({"migrationId": started.migration.migration_id});
        let ended = async {
            loop {
                let migration = self.here.ok::<DescribeMigrations>(id.clone()).await.migrations.remove(0);
                if migration.status != MigrationStatus::InProgress {
                    return migration;
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let MigrationDescription { status, counts, reason, .. } = tokio::select! {
            ended = tokio::time::timeout(Duration::from_secs(120), ended) => ended.unwrap(),
            () = self.here.services.migrations.clone().lead() => unreachable!("the leader never stops"),
        };
        assert_eq!(reason, None);
        Report { status, counts, notes: self.here.ok::<ListMigrationNotes>(id).await.notes }
    }
}

impl Report {
    /// Returns the kind of the only note about `subject` whose reason contains `text`.
    #[track_caller]
    fn noted(&self, subject: &str, text: &str) -> MigrationNoteKind {
        let found: Vec<_> = self.notes.iter().filter(|it| it.subject == subject && it.reason.contains(text)).collect();
        assert_eq!(found.len(), 1, "{subject}: {text}: {self:#?}");
        found[0].kind
    }

    #[track_caller]
    fn assert_complete(&self, copied_settings: u64) {
        let expected = (MigrationStatus::Complete, copied_settings);
        assert_eq!((self.status, self.counts.copied_settings), expected, "{self:#?}");
    }
}

fn lifecycle_policy(count_type: &str, number: u32) -> String {
    let mut selection = json!({"tagStatus": "any", "countType": count_type, "countNumber": number});
    let mut action = json!({"type": "expire"});
    if count_type != "imageCountMoreThan" {
        selection["countUnit"] = json!("days");
    }
    if count_type == "sinceImagePulled" {
        action = json!({"type": "transition", "targetStorageClass": "archive"});
    }
    json!({"rules": [{"rulePriority": 1, "selection": selection, "action": action}]}).to_string()
}

fn policy(effect: &str, action: &str) -> String {
    json!({"Version": "2012-10-17", "Statement": [{"Effect": effect, "Principal": "*", "Action": action}]}).to_string()
}
