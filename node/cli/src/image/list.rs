//! `flotilla image list`.

use flotilla_aws::{
    ecr::{DescribeImages, DescribeImagesInput, ImageDetail},
    flotilla::{CheckImages, CheckImagesInput, MAX_CHECKED_IMAGES},
};
use flotilla_base::{ByteLen, Timestamp};
use serde::Serialize;

use crate::{
    error::CliError,
    output::{age, short_digest, table, yes_no},
    session::{Report, Session, paged},
};

paged!(DescribeImages, image_details);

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
    let input = DescribeImagesInput { repository_name: repository.clone(), ..Default::default() };
    let details = session.call_all::<DescribeImages>(input).await?.image_details;
    let mut complete = Vec::with_capacity(details.len());
    for page in details.chunks(MAX_CHECKED_IMAGES) {
        let image_digests = page.iter().map(|image| image.image_digest.clone()).collect();
        let input = CheckImagesInput { repository_name: repository.clone(), image_digests };
        // Ignore errors, because older releases do not have this call. The images are then listed without saying
        // whether they are complete.
        let Ok(checked) = session.call::<CheckImages>(&input).await else { break };
        complete.extend(checked.complete);
    }
    let mut complete = complete.into_iter();
    let image_details = details.into_iter().map(|detail| ListedImage { detail, complete: complete.next() }).collect();
    let listing = Listing { image_details };
    Ok(session.report(&listing, || text(&listing.image_details, session.now)))
}

fn text(images: &[ListedImage], now: Timestamp) -> String {
    let mut images: Vec<&ListedImage> = images.iter().collect();
    images.sort_by(|a, b| b.detail.image_pushed_at.total_cmp(&a.detail.image_pushed_at));
    table(
        ["TAGS", "DIGEST", "SIZE", "AGE", "LAST PULL", "COMPLETE"],
        images.into_iter().map(|ListedImage { detail: image, complete }| {
            [
                image.image_tags.as_ref().map_or_else(|| "-".into(), |tags| tags.join(",")),
                short_digest(&image.image_digest),
                image.image_size_in_bytes.map_or_else(|| "-".into(), |bytes| ByteLen(bytes).to_string()),
                age(image.image_pushed_at, now),
                image.last_recorded_pull_time.map_or_else(|| "-".into(), |then| age(then, now)),
                complete.map_or_else(|| "-".into(), yes_no),
            ]
        }),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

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
        let images = [
            ListedImage { detail: image("sha256:ff", 9_000_000.0), complete: None },
            ListedImage { detail: tagged, complete: Some(true) },
        ];
        assert_eq!(
            text(&images, now),
            "TAGS         DIGEST               SIZE      AGE  LAST PULL  COMPLETE\n\
             latest,1.27  sha256:0123456789ab  67.7 MiB  2h   10s        yes\n\
             -            sha256:ff            -         11d  -          -\n"
        );
    }
}
