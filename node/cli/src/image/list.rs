//! `flotilla image list`.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_aws::{
    ecr::{DescribeImages, DescribeImagesInput, ImageDetail},
    flotilla::{CheckImages, CheckImagesInput, ChildImage, MAX_CHECKED_IMAGES},
};
use flotilla_base::{ByteLen, Timestamp};
use serde::Serialize;

use crate::{
    error::CliError,
    names::{self, Purpose},
    output::{age, short_digest, table, yes_no},
    session::{Report, Session, paged},
};

paged!(DescribeImages, image_details);

/// The mark that an image of an index has instead of tags. It is one word, so that `awk` still finds the digest.
const CHILD: &str = "└─";

/// The images that each index lists, by the index's digest.
type Children = BTreeMap<String, Vec<ChildImage>>;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Listing {
    image_details: Vec<ListedImage>,
}

#[derive(Serialize)]
struct ListedImage {
    #[serde(flatten)]
    detail: ImageDetail,
    /// Whether all blobs of the image are stored; absent if the node could not check.
    #[serde(skip_serializing_if = "Option::is_none")]
    complete: Option<bool>,
}

pub(super) async fn run(repository: String, session: &Session) -> Result<Report, CliError> {
    let repository = names::repository_for(Purpose::Read, &repository, session).await?;
    let input = DescribeImagesInput { repository_name: repository.clone(), ..Default::default() };
    let details = session.call_all::<DescribeImages>(input).await?.image_details;
    let (mut complete, mut children) = (Vec::with_capacity(details.len()), Children::new());
    for page in details.chunks(MAX_CHECKED_IMAGES) {
        let image_digests = page.iter().map(|image| image.image_digest.clone()).collect();
        let input = CheckImagesInput { repository_name: repository.clone(), image_digests, blocks_only: None };
        // Ignore errors, because older releases do not have this call. The images are then listed without saying
        // whether they are complete, or which index lists them.
        let Ok(checked) = session.call::<CheckImages>(&input).await else { break };
        complete.extend(checked.complete);
        children.extend(checked.children);
    }
    let mut complete = complete.into_iter();
    let image_details = details.into_iter().map(|detail| ListedImage { detail, complete: complete.next() }).collect();
    let listing = Listing { image_details };
    Ok(session.report(&listing, || text(&listing.image_details, &children, session.now)))
}

/// Lists the images newest first, with the images of an index below it. Such an image has no further row, unless it has
/// tags or children of its own.
fn text(images: &[ListedImage], children: &Children, now: Timestamp) -> String {
    let by_digest: BTreeMap<&String, &ListedImage> = images.iter().map(|it| (&it.detail.image_digest, it)).collect();
    let nested: BTreeSet<&String> = children.values().flatten().map(|child| &child.image_digest).collect();
    let has_own_row = |ListedImage { detail, .. }: &&ListedImage| {
        let digest = &detail.image_digest;
        detail.image_tags.is_some() || !nested.contains(digest) || children.contains_key(digest)
    };
    let mut images: Vec<&ListedImage> = images.iter().filter(has_own_row).collect();
    images.sort_by(|a, b| b.detail.image_pushed_at.total_cmp(&a.detail.image_pushed_at));
    let mut rows = Vec::new();
    for image in images {
        let listed = children.get(&image.detail.image_digest).map_or(&[][..], Vec::as_slice);
        // A cached index has only the platforms that somebody has pulled.
        let stored = listed.iter().filter_map(|child| {
            Some(row(by_digest.get(&child.image_digest)?, Some(CHILD.into()), child.platform.clone(), now))
        });
        let stored: Vec<_> = stored.collect();
        let share = (!listed.is_empty()).then(|| format!("{} of {} stored", stored.len(), listed.len()));
        rows.push(row(image, image.detail.image_tags.as_ref().map(|tags| tags.join(",")), share, now));
        rows.extend(stored);
    }
    table(["TAGS", "DIGEST", "SIZE", "AGE", "LAST PULL", "COMPLETE", "PLATFORM"], rows)
}

fn row(image: &ListedImage, tags: Option<String>, platform: Option<String>, now: Timestamp) -> [String; 7] {
    let ListedImage { detail, complete } = image;
    // Without this note, a signature looks like an untagged image that can be deleted.
    let subject = detail.subject_manifest_digest.as_deref().map(|it| format!("attached to {}", short_digest(it)));
    [
        tags,
        Some(short_digest(&detail.image_digest)),
        detail.image_size_in_bytes.map(|bytes| ByteLen(bytes).to_string()),
        Some(age(detail.image_pushed_at, now)),
        detail.last_recorded_pull_time.map(|then| age(then, now)),
        complete.map(yes_no),
        platform.or(subject),
    ]
    .map(|cell| cell.unwrap_or_else(|| "-".into()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{fake_node::FakeNode, run::tests::execute_line};

    #[test]
    fn images_are_listed_newest_first() {
        let now = Timestamp(10_000_000_000);
        let image = |digest: &str, pushed: f64| ImageDetail {
            image_digest: digest.into(),
            image_pushed_at: pushed,
            ..Default::default()
        };
        let tagged = ImageDetail {
            image_tags: Some(vec!["latest".into(), "1.27".into()]),
            image_size_in_bytes: Some(71_000_000),
            last_recorded_pull_time: Some(9_999_990.0),
            ..image("sha256:0123456789abcdef0123", 9_992_800.0)
        };
        let signature =
            ImageDetail { subject_manifest_digest: Some("sha256:ff".into()), ..image("sha256:ee", 8_999_999.0) };
        let images = [
            ListedImage { detail: signature, complete: None },
            ListedImage { detail: image("sha256:ff", 9_000_000.0), complete: None },
            ListedImage { detail: tagged, complete: Some(true) },
        ];
        assert_eq!(
            text(&images, &Children::new(), now),
            "TAGS         DIGEST               SIZE      AGE  LAST PULL  COMPLETE  PLATFORM\n\
             latest,1.27  sha256:0123456789ab  67.7 MiB  2h   10s        yes       -\n\
             -            sha256:ff            -         11d  -          -         -\n\
             -            sha256:ee            -         11d  -          -         attached to sha256:ff\n"
        );
    }

    #[tokio::test]
    async fn children_stand_below_their_index_whatever_page_they_came_on() {
        let image = |digest: &str, tags: Option<[&str; 1]>| json!({"imageDigest": digest, "imageTags": tags});
        let child = |digest: &str, platform: &str| json!({"imageDigest": digest, "platform": platform});
        let others = (0..MAX_CHECKED_IMAGES).map(|number| image(&format!("other:{number}"), None));
        let first: Vec<_> = [image("a:amd", None), image("a:arm", Some(["arm"]))].into_iter().chain(others).collect();
        let listed = [child("a:amd", "linux/amd64"), child("a:gone", "linux/s390x"), child("a:arm", "linux/arm64")];
        let replies = [
            json!({"imageDetails": first, "nextToken": "1"}),
            json!({"imageDetails": [image("a:index", Some(["v1"]))]}),
            json!({}),
            json!({"children": {"a:index": listed}}),
        ]
        .map(|reply| reply.to_string());
        let node = FakeNode::start(&replies.each_ref().map(|reply| (200, reply.as_str()))).await;
        let text = execute_line(&node, &["image", "list", "ab"]).await.unwrap().text;
        let rows = text.lines().filter(|row| row.contains(" a:")).map(|row| {
            let cells: Vec<&str> = row.split_whitespace().collect();
            [&cells[..2], &cells[6..]].concat().join(" ")
        });
        let expected = ["arm a:arm -", "v1 a:index 2 of 3 stored", "└─ a:amd linux/amd64", "└─ a:arm linux/arm64"];
        assert_eq!(rows.collect::<Vec<_>>(), expected);
        assert_eq!(text.matches("other:").count(), MAX_CHECKED_IMAGES);
    }
}
