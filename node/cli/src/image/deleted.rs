use flotilla_aws::flotilla::{
    DeletedImage, ListDeletedImages, ListDeletedImagesInput, RestoreImage, RestoreImageInput, RestoreImageOutput,
};
use flotilla_base::{ByteLen, Timestamp};

use crate::{
    error::CliError,
    names::{self, Purpose},
    output::{age, duration, plain, table},
    session::{Report, Session, paged},
};

paged!(ListDeletedImages, deleted_images);

pub(super) async fn list(repository: String, session: &Session) -> Result<Report, CliError> {
    let repository = names::repository_for(Purpose::Read, &repository, session).await?;
    let input = ListDeletedImagesInput { repository_name: repository, ..ListDeletedImagesInput::default() };
    let output = session.call_all::<ListDeletedImages>(input).await?;
    Ok(session.report(&output, || text(&output.deleted_images, session.now)))
}

pub(super) async fn restore(image: &str, tag: Option<String>, session: &Session) -> Result<Report, CliError> {
    let no_digest = || {
        let how = "`flotilla image list --deleted REPOSITORY` shows the digests";
        CliError::Usage(format!("'{image}' is not REPOSITORY@DIGEST: {how}"))
    };
    if !image.contains('@') {
        return Err(no_digest());
    }
    let name = names::image_for(Purpose::Restore, image, session).await?;
    let digest = name.digest.ok_or_else(no_digest)?;
    let input = RestoreImageInput {
        repository_name: name.repository,
        image_digest: digest.to_string(),
        image_tag: tag.or(name.tag),
    };
    let restored = session.call::<RestoreImage>(&input).await?;
    Ok(session.report(&restored, || restored_text(&input.repository_name, &restored)))
}

fn restored_text(repository: &str, restored: &RestoreImageOutput) -> String {
    let tags = match restored.image_tags.as_slice() {
        [] => "without a tag".to_owned(),
        tags => format!("as {}", plain(&tags.join(", "))),
    };
    let with_it = match restored.restored_digests.len() {
        0 | 1 => String::new(),
        count => format!(", with {} of its child images", count - 1),
    };
    format!("restored in {repository} {tags}{with_it}\n")
}

fn text(deleted: &[DeletedImage], now: Timestamp) -> String {
    let row = |deleted: &DeletedImage| {
        let tags = if deleted.image_tags.is_empty() { "-".to_owned() } else { deleted.image_tags.join(",") };
        // The cast turns a negative remaining time into zero.
        let left = duration((deleted.restorable_until - now.seconds()) as u64);
        let size = ByteLen(deleted.image_size_in_bytes).to_string();
        [tags, deleted.image_digest.clone(), size, age(deleted.deleted_at, now), left]
    };
    table(["TAGS", "DIGEST", "SIZE", "DELETED", "LEFT"], deleted.iter().map(row))
}

#[cfg(test)]
mod tests {
    use crate::{
        fake_node::FakeNode,
        run::tests::{calls, execute_line},
    };

    #[tokio::test]
    async fn an_image_is_restored_by_its_digest() {
        let digest = format!("sha256:{}", "ab".repeat(32));
        let reply = r#"{"imageTags": ["v1", "v2"], "restoredDigests": ["a", "b", "c"]}"#;
        let node = FakeNode::start(&[(200, reply), (200, r#"{"restoredDigests": ["a"]}"#)]).await;
        let image = format!("team/app@{digest}");
        let text = execute_line(&node, &["image", "restore", &image]).await.unwrap().text;
        assert_eq!(text, "restored in team/app as v1, v2, with 2 of its child images\n");
        let text = execute_line(&node, &["image", "restore", &image, "--tag", "old"]).await.unwrap().text;
        assert_eq!(text, "restored in team/app without a tag\n");
        let sent = format!(r#"{{"repositoryName":"team/app","imageDigest":"{digest}","imageTag":"old"}}"#);
        assert_eq!(calls(&node)[1], ("RestoreImage".into(), sent));
        let error = execute_line(&node, &["image", "restore", "team/app:v1"]).await.unwrap_err();
        assert_eq!((error.code(), calls(&node).len()), (2, 2));
    }

    #[tokio::test]
    async fn deleted_images_are_listed_with_the_time_that_is_left() {
        let image =
            r#"{"imageDigest": "sha256:ab", "imageTags": ["v1"], "imageSizeInBytes": 1048576, "deletedAt": 9e12}"#;
        let node = FakeNode::start(&[(200, &format!(r#"{{"deletedImages": [{image}]}}"#))]).await;
        let text = execute_line(&node, &["image", "deleted", "team/app"]).await.unwrap().text;
        let lines: Vec<Vec<&str>> = text.lines().map(|line| line.split_whitespace().collect()).collect();
        assert_eq!(lines[0], ["TAGS", "DIGEST", "SIZE", "DELETED", "LEFT"]);
        assert_eq!(lines[1], ["v1", "sha256:ab", "1", "MiB", "0s", "0s"]);
    }
}
