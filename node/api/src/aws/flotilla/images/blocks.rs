//! Blocking images so that no client can pull them.

use flotilla_aws::{
    flotilla::{
        BlockImage, BlockImageInput, BlockImageOutput, BlockedImage, ListBlockedImages, ListBlockedImagesInput,
        ListBlockedImagesOutput, UnblockImage, UnblockImageInput, UnblockImageOutput,
    },
    validate::InvalidParameter,
};
use flotilla_base::Timestamp;
use flotilla_oci::{Name, Reference};
use flotilla_registry::{access::Resource, document::Block};

use crate::aws::{Call, Failure, Handle, calls_on, flotilla::coverage::require_covered, page::Page, repository};

// Blocking a digest affects all repositories, so the permission is checked on the registry. No Deny on a repository
// stops a new block, or else the repository's own policy could fend one off.
calls_on! { "flotilla" |input, demand|
    BlockImage: block_image, Resource::Registry;
    UnblockImage: unblock_image, Resource::Registry, demand.also_on_named(Self::ACTION, &input.repository_name);
    ListBlockedImages: list_blocked_images, Resource::Registry;
}

async fn block_image(call: Call<'_>, input: BlockImageInput) -> Result<BlockImageOutput, Failure> {
    let (repository, reference) = block_target(&input.repository_name, input.image_tag, input.image_digest)?;
    let what = Block::name_of(&repository, reference.as_ref());
    let by = call.permit.caller().principal.clone();
    let block = Block { what, repository, reason: input.reason, by };
    let configuration = &call.services().configuration;
    configuration.put(call.permit, block.clone()).await?;
    let stored = configuration.find_dated::<Block>(call.permit, &block.what).await?;
    Ok(BlockImageOutput { blocked_image: shape(stored), warning: call.services().pull.gap_of(&block)? })
}

async fn unblock_image(call: Call<'_>, input: UnblockImageInput) -> Result<UnblockImageOutput, Failure> {
    let (repository, reference) = block_target(&input.repository_name, input.image_tag, input.image_digest)?;
    let scope = if matches!(reference, Some(Reference::Digest(_))) { "ROOT" } else { repository.as_str() };
    require_covered(call, UnblockImage::ACTION, scope)?;
    call.services().configuration.unblock(call.permit, &repository, reference.as_ref()).await?;
    let visibility = call.services().access.visibility(call.permit)?;
    let other = call.services().pull.block_of(&repository, reference.as_ref())?;
    let shown = |name: String| if visibility.shows_image(&name) { name } else { "a denied repository".to_owned() };
    Ok(UnblockImageOutput { still_blocked_by: other.map(shown) })
}

async fn list_blocked_images(
    call: Call<'_>,
    input: ListBlockedImagesInput,
) -> Result<ListBlockedImagesOutput, Failure> {
    let page = Page::read::<ListBlockedImages>(call, input.next_token.as_deref(), input.max_results)?;
    let configuration = &call.services().configuration;
    let mut blocks = configuration.list_dated::<Block>(call.permit, page.after.as_deref(), usize::MAX);
    let visibility = call.services().access.visibility(call.permit)?;
    blocks.retain(|(_, block)| visibility.shows(&block.repository));
    let next_token = page.truncate::<ListBlockedImages, _>(call, &mut blocks, |(_, block)| block.what.clone())?;
    Ok(ListBlockedImagesOutput { blocked_images: blocks.into_iter().map(shape).collect(), next_token })
}

/// Parses the image or repository to block or unblock.
fn block_target(
    repository_name: &str,
    tag: Option<String>,
    digest: Option<String>,
) -> Result<(Name, Option<Reference>), Failure> {
    let name = repository("repositoryName", repository_name)?;
    let tag = tag.map(|tag| tag.parse().map(Reference::Tag)).transpose();
    let tag = tag.map_err(|_| InvalidParameter::new("imageTag", "is not a tag"))?;
    let digest = digest.map(|digest| digest.parse().map(Reference::Digest)).transpose();
    let digest = digest.map_err(|_| InvalidParameter::new("imageDigest", "is not a digest"))?;
    Ok((name, tag.or(digest)))
}

fn shape((at, block): (Timestamp, Block)) -> BlockedImage {
    BlockedImage { image: block.what, reason: block.reason, blocked_by: block.by.0, blocked_at: at.seconds() }
}
