//! Signing in to the web console from the command line.

use crate::{ecr::NoInput, operation::operation, secretsmanager::Sensitive, shape::shapes};

operation!(
    /// Creates a link that signs one browser in to the console as the caller. It needs no permission, because the
    /// session can do no more than the caller's own key.
    Flotilla::CreateConsoleLink(NoInput) -> CreateConsoleLinkOutput
);

shapes! {
    CreateConsoleLinkOutput {
        /// The link. It works once, on any node.
        url: Sensitive,
        /// When the link expires if it is not used, in seconds since the Unix epoch.
        expires_at: f64,
        + /// The same link at the node's loopback address, for a browser behind a forwarded port. Present only on the
        /// node's admin socket, and only if `url` is not at `http.public_url`.
        loopback_url: Sensitive,
    }
}
