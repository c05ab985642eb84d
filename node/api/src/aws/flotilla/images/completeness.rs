//! Checking whether images are fully cached and can be pulled without their upstream.

use flotilla_aws::{
    flotilla::{CheckImages, CheckImagesInput, CheckImagesOutput},
    validate::InvalidParameter,
};
use flotilla_oci::Digest;
use flotilla_registry::access::{Action, Resource};

use crate::aws::{Call, Failure, Handle, OpenTo, flotilla::browse::child_shape, repository, repository_resource};

impl Handle for CheckImages {
    const ACTION: Action = Action("flotilla:CheckImages");
    /// `flotilla image list` makes this call, so it must work for everyone who may list images.
    const OPEN_TO: OpenTo = OpenTo::HoldersOf(Action("ecr:DescribeImages"));

    fn resource(input: &CheckImagesInput) -> Result<Resource, InvalidParameter> {
        repository_resource(&input.repository_name)
    }

    async fn handle(call: Call<'_>, input: CheckImagesInput) -> Result<CheckImagesOutput, Failure> {
        let name = repository("repositoryName", &input.repository_name)?;
        let digests: Result<Vec<Digest>, _> = input.image_digests.iter().map(|digest| digest.parse()).collect();
        let digests = digests.map_err(|_| InvalidParameter::new("imageDigests", "must all be digests"))?;
        let (blocked, partly_blocked) = call.services().inspector.blocked(call.permit, &name, &digests)?;
        let [blocked, partly_blocked] = [blocked, partly_blocked].map(|it| it.iter().map(Digest::to_string).collect());
        let output = CheckImagesOutput { blocked, partly_blocked, ..Default::default() };
        if input.blocks_only == Some(true) {
            return Ok(output);
        }
        let complete = call.services().prefetch.are_complete(call.permit, &name, &digests).await?;
        let indexes = call.services().inspector.children(call.permit, &name, &digests).await?.into_iter();
        let children =
            indexes.map(|(index, listed)| (index.to_string(), listed.into_iter().map(child_shape).collect()));
        Ok(CheckImagesOutput { complete, children: children.collect(), ..output })
    }
}
