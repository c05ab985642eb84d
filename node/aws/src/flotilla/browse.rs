//! Searches for repositories, and describes what an image consists of.

use std::collections::BTreeMap;

use flotilla_base::shell_quote;

use crate::{
    ecr::{DescribeRepositoriesOutput, ImageInput},
    operation::operation,
    shape::shapes,
    validate::{self, Checked},
};

operation!(
    /// Lists the repositories whose name contains a text, in name order. It needs the same permissions as a listing
    /// with `DescribeRepositories`. A page may be short or empty although more follow.
    Flotilla::SearchRepositories(SearchRepositoriesInput) -> DescribeRepositoriesOutput, check = check_search
);
operation!(
    /// Describes a stored image. This is not a pull: it asks no upstream, and changes no pull time or count. Requires
    /// the permission `ecr:BatchGetImage`.
    Flotilla::DescribeImageContent(ImageInput) -> ImageContent, check = crate::ecr::check_image
);

shapes! {
    SearchRepositoriesInput {
        /// The text to look for, in any case. An empty text matches all names.
        text: String,
        + next_token: String,
        + max_results: i64,
    }

    ImageContent {
        /// The images that an index lists.
        children: Vec<ChildImage>,
        /// The configuration blob, followed by the layers.
        blobs: Vec<ImageBlob>,
        /// The manifest's annotations.
        annotations: BTreeMap<String, String>,
        /// The labels in the image's configuration. Empty if the cluster does not store it, or if the caller lacks the
        /// permission `ecr:GetDownloadUrlForLayer`.
        labels: BTreeMap<String, String>,
        /// Whether a list above was cut short because it is very long.
        truncated: bool,
        + /// The platform in the image's configuration, such as `linux/arm64/v8`. Absent in the same cases as labels.
        platform: String,
        + /// The message of the block or scan gate that refuses pulls of this image.
        refusal: String,
        + /// The message with which a gate that only reports would refuse them.
        gate_report: String,
        + configuration: ImageConfiguration,
        + /// The manifest as it is stored.
        manifest: String,
        /// Sentences that say why the manifest, the configuration or parts of it are absent.
        omissions: Vec<String>,
    }

    /// How a container of the image starts, and how the image was built. A very long text ends with an ellipsis.
    ImageConfiguration {
        entrypoint: Vec<String>,
        command: Vec<String>,
        /// The variables, as `NAME=value`.
        environment: Vec<String>,
        /// The exposed ports, such as `80/tcp`.
        ports: Vec<String>,
        /// The paths in the container that are volumes.
        volumes: Vec<String>,
        /// The steps of the build, oldest first.
        history: Vec<BuildStep>,
        + user: String,
        + working_directory: String,
        + created_at: f64,
    }

    BuildStep {
        /// The step's command.
        created_by: String,
        + /// The layer that the step made. Absent if it made none, or if the history does not fit the layers.
        layer_digest: String,
    }

    ChildImage {
        image_digest: String,
        /// Whether the repository has this image's manifest.
        stored: bool,
        /// Whether a block refuses its pulls.
        blocked: bool,
        + /// The platform that the index gives, such as `linux/arm64/v8`.
        platform: String,
        + /// The size of its layers; absent if it is not stored.
        size_bytes: u64,
    }

    ImageBlob {
        digest: String,
        media_type: String,
        size_bytes: u64,
        /// The number of reachable nodes that store the blob; 0 if the repository does not have it.
        copies: u64,
        /// The names of those nodes, sorted. Empty if the caller lacks the permission `flotilla:ListNodes`.
        node_names: Vec<String>,
        /// Whether the bucket has an intact object of the blob. `copies` does not count it.
        in_bucket: bool,
    }
}

impl ImageContent {
    /// Returns the steps of the build with their layers, and then the layers that no step names.
    pub fn steps_and_layers(&self) -> Vec<(Option<&BuildStep>, Option<&ImageBlob>)> {
        let (steps, layers) = (|| self.configuration.iter().flat_map(|it| &it.history), || self.blobs.iter().skip(1));
        let made = |step: &BuildStep, layer: &ImageBlob| step.layer_digest.as_ref() == Some(&layer.digest);
        let others = layers().filter(|layer| !steps().any(|step| made(step, layer))).map(|layer| (None, Some(layer)));
        steps().map(|step| (Some(step), layers().find(|layer| made(step, layer)))).chain(others).collect()
    }
}

impl ImageConfiguration {
    /// Joins words as a shell would read them. Returns `None` if there are none.
    pub fn command_line(words: &[String]) -> Option<String> {
        (!words.is_empty()).then(|| Vec::from_iter(words.iter().map(|word| shell_quote(word))).join(" "))
    }
}

fn check_search(input: &SearchRepositoriesInput) -> Checked {
    validate::length("text", &input.text, 0, 256)?;
    validate::max_results(input.max_results, 1000)
}
