//! The operation that finds what a typed image name stands for.

use crate::{operation::operation, shape::shapes, validate};

operation!(
    /// Finds the repositories that a name can stand for, and completes a short digest. It asks no upstream.
    /// It needs `ecr:DescribeImages` or `ecr:BatchGetImage` on a repository; a short digest needs the first.
    Flotilla::ResolveImageName(ResolveImageNameInput) -> ResolvedImageName,
    check = |input| validate::length("name", &input.name, 1, 1024)
);

shapes! {
    ResolveImageNameInput {
        /// A repository as a client pulls it, with or without a host.
        name: String,
        + /// If only some of the repositories have this tag, the others do not match.
        image_tag: String,
        + /// A digest, or its beginning, such as `sha256:0123456789ab`.
        image_digest: String,
        /// Whether the digest is that of a deleted image.
        deleted: bool,
        /// Whether the call must fail if the node's state may be outdated.
        consistent: bool,
    }

    ResolvedImageName {
        /// The stored repositories that the caller may read, the likeliest first. For a short digest, there is one
        /// entry for each image, and at most two for a repository.
        matches: Vec<ImageNameMatch>,
        + /// The repository that a pull would use, even if it does not exist yet.
        pulled_name: String,
        + /// The name with the host of its upstream, if it was read as an upstream's name.
        upstream_name: String,
        /// Whether an unknown host was taken for a name of this cluster.
        host_assumed: bool,
        /// Whether no repository has the name, but repositories, rules or templates are below it.
        prefix: bool,
    }

    ImageNameMatch {
        repository_name: String,
        + /// The whole digest, if the input has a short one.
        image_digest: String,
    }
}
