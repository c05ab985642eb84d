//! `flotilla image`: lists, scans, blocks, deletes and restores images, and copies them to and from archives.

mod affected;
mod archive;
mod blocks;
mod delete;
mod deleted;
mod digest;
mod docker;
mod error;
mod export;
mod import;
mod layout;
mod leftovers;
mod list;
pub(crate) mod name;
mod packages;
mod pull;
pub(crate) mod pulls;
mod registry;
#[cfg(test)]
mod round_trip;
mod scan;
mod show;
mod tar;
mod vex;

use clap::Subcommand;

pub(crate) use self::registry::ACCEPT;
pub use self::{
    error::CopyError, export::ExportOptions, import::ImportOptions, pull::Puller, pulls::PullsOptions,
    scan::ScanOptions,
};
use crate::{
    error::CliError,
    session::{Report, Session},
    settings::Environment,
};

#[derive(Subcommand, Clone, Debug)]
pub enum ImageCommand {
    /// List the images of a repository, newest first
    ///
    /// The stored images of an index follow it with their platforms, and a signature's row names its image. With
    /// --json, the list is flat.
    List {
        /// Name of the repository
        #[arg(required_unless_present = "blocked")]
        repository: Option<String>,
        /// List its deleted images that can be restored
        #[arg(long)]
        deleted: bool,
        /// List what is blocked in all repositories, by whom and why
        #[arg(long, conflicts_with_all = ["repository", "deleted"])]
        blocked: bool,
    },
    /// Show an image's user, entry point, environment, ports, layers, history and packages
    Show(show::ShowOptions),
    /// Scan an image for vulnerabilities, and show its findings
    Scan(ScanOptions),
    /// Print the list of packages in a scanned image, as a CycloneDX document
    Sbom {
        /// The image
        #[arg(value_name = "REPOSITORY[:TAG|@DIGEST]")]
        image: String,
    },
    /// List the images that have a vulnerability or a package, and where they run
    Affected(affected::AffectedOptions),
    /// Manage the OpenVEX documents that suppress findings
    #[command(subcommand)]
    Vex(vex::VexCommand),
    /// Write images into an archive that skopeo, podman, containerd and docker read
    Export(ExportOptions),
    /// Put the images of an archive into repositories
    Import(ImportOptions),
    /// Block all pulls of an image, on every node at once
    #[command(after_long_help = "Examples:\n  \
        flotilla image block docker-hub/library/nginx@sha256:… --reason CVE-2026-1234\n  \
        flotilla image block team/app:v3 --reason 'leaks a token'\n  \
        flotilla image block team/old --reason 'use team/new'     # all images of the repository\n\n\
        A digest is blocked in all repositories, because an image can have many names. A blocked tag cannot be moved \
        or pushed, and the image that it names is blocked with it.\n\n\
        Blocking an index blocks its children, unless a tag or another index names them. If an upstream moves a \
        tag to a blocked digest, the previous image is served.\n\n\
        A name at an upstream, such as docker.io/library/redis:7, applies below every cache rule for that host, \
        and covers both spellings of a Docker Hub name. The command warns if nothing matches the name, or if it \
        does not know a tag's image.")]
    Block {
        /// An image, by digest or tag, or all images of a repository
        #[arg(value_name = "REPOSITORY[:TAG|@DIGEST]")]
        image: String,
        /// Reason for the block, shown to everybody who tries to pull the image
        #[arg(long, value_name = "TEXT")]
        reason: String,
    },
    /// Allow pulls of a blocked image again; give its name as `flotilla image list --blocked` shows it
    Unblock {
        /// The blocked image or repository
        #[arg(value_name = "REPOSITORY[:TAG|@DIGEST]")]
        image: String,
    },
    /// The earlier spelling of `list --blocked`
    #[command(hide = true)]
    Blocks,
    /// Delete images
    #[command(after_long_help = "Examples:\n  \
        flotilla image delete team/app:v1 team/app:v2\n  \
        flotilla image delete team/app@sha256:…\n\n\
        Deleting by tag removes the tag, and the image too if that was its last tag. Deleting by digest removes the \
        image with all its tags. If a cache rule covers the repository, the next pull fetches the image again.")]
    Delete {
        /// The images, each with a tag or a digest
        #[arg(value_name = "REPOSITORY:TAG|REPOSITORY@DIGEST", required = true)]
        images: Vec<String>,
    },
    /// The earlier spelling of `list --deleted`
    #[command(hide = true)]
    Deleted {
        /// Name of the repository
        repository: String,
    },
    /// Restore a deleted image
    #[command(
        after_long_help = "Pushed images can be restored for 7 days if a replication rule covers their repository and \
            no such rule has deleteReplication enabled. Restoring an index restores its images."
    )]
    Restore {
        /// The image, as `flotilla image list --deleted` shows it
        #[arg(value_name = "REPOSITORY@DIGEST")]
        image: String,
        /// Give it this tag instead of its old ones
        #[arg(long)]
        tag: Option<String>,
    },
}

pub(crate) async fn run(
    command: ImageCommand,
    session: &Session,
    environment: &Environment,
) -> Result<Report, CliError> {
    match command {
        ImageCommand::List { repository: Some(repository), deleted: false, .. } => list::run(repository, session).await,
        ImageCommand::Scan(options) => scan::run(options, session).await,
        ImageCommand::Sbom { image } => packages::sbom(&image, session).await,
        ImageCommand::Show(options) => Box::pin(show::run(options, session)).await,
        ImageCommand::Affected(options) => Box::pin(affected::run(options, session)).await,
        ImageCommand::Vex(command) => vex::run(command, session).await,
        ImageCommand::Export(options) => export::run(options, session, environment).await,
        ImageCommand::Import(options) => import::run(options, session, environment).await,
        ImageCommand::Block { image, reason } => blocks::block(&image, reason, session).await,
        ImageCommand::Unblock { image } => blocks::unblock(&image, session).await,
        ImageCommand::List { repository: None, .. } | ImageCommand::Blocks => blocks::list(session).await,
        ImageCommand::Delete { images } => delete::run(&images, session).await,
        ImageCommand::List { repository: Some(repository), .. } | ImageCommand::Deleted { repository } => {
            deleted::list(repository, session).await
        }
        ImageCommand::Restore { image, tag } => deleted::restore(&image, tag, session).await,
    }
}
