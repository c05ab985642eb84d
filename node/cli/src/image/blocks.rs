use flotilla_aws::flotilla::{
    BlockImage, BlockImageInput, BlockedImage, ListBlockedImages, ListBlockedImagesInput, UnblockImage,
    UnblockImageInput, UnblockImageOutput,
};
use flotilla_base::Timestamp;

use super::name::ImageName;
use crate::{
    error::CliError,
    names::{self, Purpose},
    output::{age, plain, table},
    session::{Report, Session, WARNING, paged},
};

paged!(ListBlockedImages, blocked_images);

pub(super) async fn block(image: &str, reason: String, session: &Session) -> Result<Report, CliError> {
    let (repository_name, image_tag, image_digest) = parts(names::image_for(Purpose::Cover, image, session).await?);
    let input = BlockImageInput { repository_name, image_tag, image_digest, reason };
    let blocked = session.call::<BlockImage>(&input).await?;
    let mut report = session.report(&blocked, || format!("blocked {}\n", plain(&blocked.blocked_image.image)));
    report.notes.extend(blocked.warning.map(|text| format!("{WARNING}{text}")));
    Ok(report)
}

pub(super) async fn unblock(image: &str, session: &Session) -> Result<Report, CliError> {
    let completed = complete_from_blocks(image, session).await;
    // A block keeps its name, although that name may have gained another meaning since.
    let exact = match ImageName::read(completed.as_deref().unwrap_or(image)) {
        Some(name) => {
            Some(lift(name, session).await).filter(|lifted| !lifted.as_ref().is_err_and(CliError::is_not_found))
        }
        None => None,
    };
    let output = match exact {
        Some(lifted) => lifted?,
        None => lift_resolved(image, session).await?,
    };
    let mut report = session.report(&output, || "the block is lifted\n".to_owned());
    let warning = |other: String| format!("{WARNING}pulls still fail, because of the block of {}", plain(&other));
    report.notes.extend(output.still_blocked_by.map(warning));
    Ok(report)
}

/// Lifts the block of the image that a name stands for. If there is none, the error names the similar blocks.
async fn lift_resolved(image: &str, session: &Session) -> Result<UnblockImageOutput, CliError> {
    let mut name = names::image_for(Purpose::Cover, image, session).await?;
    if !name.repository.contains('/') {
        // A blocked image need not be stored, and only a pull's reading of a short name finds it then.
        name = names::image_for(Purpose::Fetch, image, session).await?;
    }
    let wanted = name.to_string();
    let error = match lift(name, session).await {
        Err(error) if error.is_not_found() => error,
        lifted => return lifted,
    };
    let listed = session.call_all::<ListBlockedImages>(ListBlockedImagesInput::default()).await.unwrap_or_default();
    let blocks = listed.blocked_images.into_iter().map(|block| block.image);
    let similar = Vec::from_iter(blocks.filter(|it| it.rsplit(['/', '@']).next() == wanted.rsplit(['/', '@']).next()));
    match similar.is_empty() {
        true => Err(error),
        false => Err(CliError::Outcome(format!("{error}\nsimilar blocks: {}", similar.join(", ")))),
    }
}

/// Returns the only block that begins with a name and a short digest. Its image may have been deleted.
async fn complete_from_blocks(image: &str, session: &Session) -> Option<String> {
    let (repository, digest) = image.split_once('@').filter(|_| ImageName::read(image).is_none())?;
    let beginning = format!("{repository}@{}", names::read_digest(digest)?);
    let blocks = session.call_all::<ListBlockedImages>(ListBlockedImagesInput::default()).await.ok()?.blocked_images;
    let mut found = blocks.into_iter().map(|block| block.image).filter(|name| name.starts_with(&beginning));
    found.next().filter(|_| found.next().is_none())
}

async fn lift(image: ImageName, session: &Session) -> Result<UnblockImageOutput, CliError> {
    let (repository_name, image_tag, image_digest) = parts(image);
    session.call::<UnblockImage>(&UnblockImageInput { repository_name, image_tag, image_digest }).await
}

pub(super) async fn list(session: &Session) -> Result<Report, CliError> {
    let output = session.call_all::<ListBlockedImages>(ListBlockedImagesInput::default()).await?;
    Ok(session.report(&output, || text(&output.blocked_images, session.now)))
}

type Parts = (String, Option<String>, Option<String>);

/// Splits an image name into repository, tag and digest. If both a tag and a digest are given, only the digest is kept,
/// because a tag can move.
fn parts(ImageName { repository, tag, digest }: ImageName) -> Parts {
    (repository, tag.filter(|_| digest.is_none()), digest.map(|digest| digest.to_string()))
}

fn text(blocked: &[BlockedImage], now: Timestamp) -> String {
    let row = |blocked: &BlockedImage| {
        let by = blocked.blocked_by.rsplit(':').next().unwrap_or_default().to_owned();
        [blocked.image.clone(), by, age(blocked.blocked_at, now), blocked.reason.clone()]
    };
    table(["IMAGE", "BY", "AGE", "REASON"], blocked.iter().map(row))
}
