//! Warns when the registry has outgrown the supported size. Nothing is refused because of that.

use std::time::Duration;

use flotilla_service::Parts;
use tokio::time::sleep;

const SUPPORTED_REPOSITORIES: u64 = 40_000;
const SUPPORTED_IMAGES: u64 = 1_000_000;
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
const REPEAT_INTERVAL: Duration = Duration::from_secs(3600);

pub(super) fn warnings((repositories, images): (u64, u64)) -> Vec<String> {
    let sizes = [(repositories, SUPPORTED_REPOSITORIES, "repositories"), (images, SUPPORTED_IMAGES, "images")];
    let warning = |(count, supported, what)| {
        format!("the registry has {count} {what}, more than the supported {supported}: delete some, or split it")
    };
    sizes.into_iter().filter(|(count, supported, _)| count > supported).map(warning).collect()
}

pub(crate) fn spawn_size_check(parts: &Parts) {
    let (view, drain) = (parts.view.clone(), parts.host.tasks.drain());
    parts.host.tasks.spawn("check the size", async move {
        loop {
            let warnings = warnings(view.load().repository_names.counts());
            for warning in &warnings {
                tracing::warn!("{warning}");
            }
            tokio::select! {
                () = drain.begun() => return,
                () = sleep(if warnings.is_empty() { CHECK_INTERVAL } else { REPEAT_INTERVAL }) => {}
            }
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_more_than_the_supported_size_causes_a_warning() {
        assert!(warnings((40_000, 1_000_000)).is_empty());
        assert!(matches!(&warnings((40_001, 1_000_000))[..], [one] if one.contains("40001 repositories")));
        assert!(matches!(&warnings((40_000, 1_000_001))[..], [one] if one.contains("1000001 images")));
    }
}
