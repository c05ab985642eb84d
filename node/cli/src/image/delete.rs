//! `flotilla image delete`: deletes images by tag or digest.

use std::collections::BTreeMap;

use flotilla_aws::ecr::{BatchDeleteImage, BatchDeleteImageInput, BatchDeleteImageOutput, ImageIdentifier};
use serde::Serialize;

use super::leftovers::{Relations, attachments_warning};
use crate::{
    error::CliError,
    in_use,
    names::{self, Purpose},
    output::plain,
    session::{Report, Session},
};

/// Maximum number of images in one call.
const BATCH: usize = 100;

#[derive(Default, Serialize)]
struct Deletions {
    repositories: Vec<Deletion>,
    #[serde(skip)]
    warnings: Vec<String>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Deletion {
    repository_name: String,
    #[serde(flatten)]
    output: BatchDeleteImageOutput,
}

pub(super) async fn run(images: &[String], session: &Session) -> Result<Report, CliError> {
    let mut by_repository: BTreeMap<String, Vec<ImageIdentifier>> = BTreeMap::new();
    for image in images {
        // A pull would take `latest`, but a deletion must not guess.
        if names::is_repository(image) {
            let how = format!("`flotilla image list {image}` shows them");
            return Err(CliError::Usage(format!("'{image}' has neither a tag nor a digest: {how}")));
        }
        let name = names::image_for(Purpose::Change, image, session).await?;
        let id = ImageIdentifier { image_digest: name.digest.map(|digest| digest.to_string()), image_tag: name.tag };
        let ids = by_repository.entry(name.repository).or_default();
        if !ids.contains(&id) {
            ids.push(id);
        }
    }
    let mut done = Deletions::default();
    // Show what was deleted even if a later call fails.
    let outcome = delete(by_repository, &mut done, session).await;
    let mut report = session.report(&done, || done.text());
    report.outcome = outcome.and_then(|()| done.outcome());
    report.notes.extend(done.warnings);
    Ok(report)
}

async fn delete(
    by_repository: BTreeMap<String, Vec<ImageIdentifier>>,
    done: &mut Deletions,
    session: &Session,
) -> Result<(), CliError> {
    for (name, ids) in by_repository {
        let has_uses = !in_use::first_uses(session, &name, &ImageIdentifier::default()).await.is_empty();
        // A caller may delete images without being allowed to list them.
        let relations = Relations::read(&name, &ids, session).await.unwrap_or_default();
        for ids in ids.chunks(BATCH) {
            let mut uses = Vec::new();
            for id in ids.iter().filter(|_| has_uses) {
                uses.push((id, in_use::first_uses(session, &name, id).await));
            }
            let input =
                BatchDeleteImageInput { repository_name: name.clone(), registry_id: None, image_ids: ids.to_vec() };
            let output = session.call::<BatchDeleteImage>(&input).await?;
            uses.retain(|(id, _)| output.failures.iter().all(|failure| failure.image_id != **id));
            done.warnings
                .extend(uses.iter().filter_map(|(id, uses)| in_use::deletion_warning(&image_name(&name, id), uses)));
            match done.repositories.last_mut().filter(|last| last.repository_name == name) {
                Some(last) => {
                    last.output.image_ids.extend(output.image_ids);
                    last.output.failures.extend(output.failures);
                }
                None => done.repositories.push(Deletion { repository_name: name.clone(), output }),
            }
        }
        let deleted = done.repositories.last().map_or(&[][..], |last| &last.output.image_ids);
        done.warnings.extend(relations.warning(&name, deleted));
        done.warnings.extend(attachments_warning(&name, deleted, session).await);
    }
    Ok(())
}

impl Deletions {
    fn text(&self) -> String {
        let deleted = self
            .repositories
            .iter()
            .flat_map(|one| one.output.image_ids.iter().map(|id| image_name(&one.repository_name, id)));
        deleted.map(|name| format!("deleted {name}\n")).collect()
    }

    fn outcome(&self) -> Result<(), CliError> {
        let failures = self.repositories.iter().flat_map(|one| {
            one.output.failures.iter().map(|failure| {
                let name = image_name(&one.repository_name, &failure.image_id);
                format!("cannot delete {name}: {} ({})", failure.failure_reason, failure.failure_code)
            })
        });
        let failures: Vec<String> = failures.collect();
        if failures.is_empty() { Ok(()) } else { Err(CliError::Outcome(failures.join("\n"))) }
    }
}

fn image_name(repository: &str, id: &ImageIdentifier) -> String {
    let tag = id.image_tag.as_ref().map(|tag| format!(":{tag}")).unwrap_or_default();
    let digest = id.image_digest.as_ref().map(|digest| format!("@{digest}")).unwrap_or_default();
    plain(&format!("{repository}{tag}{digest}"))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::{
        fake_node::FakeNode,
        run::tests::{calls, execute_line},
    };

    const NO_USES: (u16, &str) = (200, "{}");
    const NO_IMAGES: (u16, &str) = (200, r#"{"imageDetails": []}"#);
    const STILL_THERE: (u16, &str) = (200, r#"{"imageDetails": [{"imageDigest": "sha256:ab"}]}"#);
    const DELETED: &str = r#"{"imageIds": [{"imageDigest": "sha256:ab", "imageTag": "v1"}]}"#;

    #[tokio::test]
    async fn images_are_deleted_by_tag_and_digest_and_failures_are_named() {
        let digest = format!("sha256:{}", "cd".repeat(32));
        let missing = r#"{"failures": [{"imageId": {"imageTag": "v2"}, "failureCode": "ImageNotFound",
            "failureReason": "Requested image not found"}]}"#;
        let older_node = (400, r#"{"__type": "UnknownOperationException"}"#);
        let node =
            FakeNode::start(&[older_node, NO_IMAGES, (200, DELETED), STILL_THERE, NO_USES, NO_IMAGES, (200, missing)])
                .await;
        let line = ["image", "delete", "ab:v1", "cd:v2", &format!("ab@{digest}"), "ab:v1"];
        let report = execute_line(&node, &line).await.unwrap();
        assert_eq!(report.text, "deleted ab:v1@sha256:ab\n");
        let error = report.outcome.unwrap_err();
        assert_eq!(error.to_string(), "cannot delete cd:v2: Requested image not found (ImageNotFound)");
        assert_eq!(error.code(), 1);
        assert!(calls(&node)[1].1.contains("imageIds"), "the repository must not be listed");
        let sent: Value = serde_json::from_str(&calls(&node)[2].1).unwrap();
        assert_eq!(sent, json!({"repositoryName": "ab", "imageIds": [{"imageTag": "v1"}, {"imageDigest": digest}]}));
    }

    #[tokio::test]
    async fn a_name_without_tag_or_digest_deletes_nothing() {
        let node = FakeNode::start(&[]).await;
        let error = execute_line(&node, &["image", "delete", "ab:v1", "cd"]).await.unwrap_err();
        assert_eq!((error.code(), node.calls().len()), (2, 0));
    }

    #[tokio::test]
    async fn batches_are_merged_and_reported_even_if_a_later_call_fails() {
        let unknown = (400, r#"{"__type": "RepositoryNotFoundException", "message": "no cd"}"#);
        let node = FakeNode::start(&[
            NO_USES,
            NO_IMAGES,
            (200, DELETED),
            (200, DELETED),
            STILL_THERE,
            unknown,
            unknown,
            unknown,
            unknown,
        ])
        .await;
        let images: Vec<String> = (0..101).map(|tag| format!("ab:{tag}")).collect();
        let line = ["image", "delete", "--json", "cd:v1"].into_iter().chain(images.iter().map(String::as_str));
        let report = execute_line(&node, &line.collect::<Vec<_>>()).await.unwrap();
        let id = json!({"imageDigest": "sha256:ab", "imageTag": "v1"});
        let deleted = json!({"repositories": [{"repositoryName": "ab", "imageIds": [id, id], "failures": []}]});
        assert_eq!(serde_json::from_str::<Value>(&report.text).unwrap(), deleted);
        assert!(report.outcome.unwrap_err().is_not_found());
    }
}
