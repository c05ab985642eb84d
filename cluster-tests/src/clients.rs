//! Wrappers for third-party programs: the clients that users pull with, and the servers that the benchmark compares
//! with. Each handle owns its folder and processes, and never touches the machine's own daemons or configuration.

mod azurite;
mod browser;
mod cdk;
mod conda;
mod containerd;
mod docker;
pub mod identity_provider;
mod moto;
mod nginx;
pub mod object_server;
mod python;
mod registry;
mod tool;
mod trivy;

pub use azurite::Azurite;
pub use browser::Browser;
pub use cdk::Cdk;
pub use conda::{Cosign, Helm, installed};
pub use containerd::Containerd;
pub use docker::Docker;
pub use identity_provider::IdentityProvider;
pub use moto::Moto;
pub use nginx::Nginx;
pub use object_server::ObjectServer;
pub use python::Python;
pub use registry::Registry;
use tool::target_folder;
pub use tool::{Daemon, GO_ENVIRONMENT, Tool, find, free_port, is_root, run};
pub use trivy::Trivy;

pub use crate::skip::required;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Image, Upstream};

    /// Pulls without Flotilla in between. A failure here points to the machine or to the generated images.
    #[test]
    fn engines_pull_the_images_of_the_scripted_upstream() {
        let upstream = Upstream::start();
        let index = Image::index(vec![Image::oci(1, &[90_000, 10]), Image::oci_for("arm64", 2, &[90_000])]);
        upstream.put("library/app", "v1", &index);
        upstream.put("library/docker", "v1", &Image::docker(3, &[90_000]));
        let references = ["app", "docker"].map(|name| format!("{}/library/{name}:v1", upstream.host()));
        if let Some(docker) = required(Docker::start(), "docker with its dockerd, as root") {
            for reference in &references {
                docker.run(&["pull", "--quiet", reference]);
            }
        }
        if let Some(containerd) = required(Containerd::start(), "containerd, as root") {
            for reference in &references {
                containerd.run(&["images", "pull", "--plain-http", "--snapshotter", "native", reference]);
            }
        }
    }
}
