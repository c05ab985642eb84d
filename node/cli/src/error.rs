use std::{error::Error, fmt, io, path::PathBuf, process::ExitCode};

use flotilla_aws::ErrorCode;

use crate::{
    apply::TemplateError,
    client::{CallError, transport::TransportError},
    image::CopyError,
    settings::{CredentialsError, EndpointError},
};

/// The exit code (`EX_USAGE`) for errors that a restart cannot fix: an invalid configuration or command line, or a
/// permanent refusal by the cluster.
pub const EXIT_CONFIG: u8 = 64;

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
pub enum CliError {
    #[error(transparent)]
    Call(#[from] CallError),
    #[error("{0}\nkeys: {1}; `eval \"$(flotilla env)\"` uses those of the node that `flotilla dev` started")]
    UnknownKeys(CallError, String),
    #[error(transparent)]
    Transport(#[from] TransportError),
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    #[error(transparent)]
    Endpoint(#[from] EndpointError),
    #[error("{0}")]
    Usage(String),
    #[error(transparent)]
    Invalid(#[from] flotilla_aws::validate::InvalidParameter),
    #[error(transparent)]
    Template(#[from] TemplateError),
    #[error(transparent)]
    Copy(#[from] CopyError),
    /// `apply --exit-code` found changes. This is not a failure, but it sets the exit code.
    #[error("{0}")]
    Changes(String),
    /// `flotilla explain` found that the pull would fail at this step. The report is on standard output.
    #[error("the pull would fail at the step '{name}'")]
    Step { name: &'static str, code: u8 },
    /// An error of the API, in the terms of the command line.
    #[error("{text}")]
    Reworded { text: String, code: u8 },
    /// The API call succeeded, but its result is a failure. The report is on standard output.
    #[error("{0}")]
    Outcome(String),
    #[error("no node in {} became ready within {waited_s} s: start one with `flotilla dev`", data.display())]
    NotReady { data: PathBuf, waited_s: u64 },
    #[error("cannot read {}", path.display())]
    ReadFile { path: PathBuf, source: io::Error },
    #[error("cannot write {}", path.display())]
    WriteFile { path: PathBuf, source: io::Error },
    #[error("cannot find the working directory")]
    WorkingDirectory(#[source] io::Error),
    #[error("cannot start the runtime")]
    Runtime(#[source] io::Error),
    #[error("cannot write to standard output")]
    Write(#[source] io::Error),
    #[error("the node returned an invalid authorization token")]
    Token,
    #[error("the node's paginated listing does not end")]
    Pages,
}

impl CliError {
    /// Returns the exit code: 1 if the node refused or failed, 2 if the command was used wrongly, and 3 if no node
    /// answered.
    pub fn code(&self) -> u8 {
        match self {
            Self::Step { code, .. } | Self::Reworded { code, .. } => *code,
            Self::Call(CallError::Transport(error)) | Self::Transport(error) => match error {
                TransportError::Connect { .. }
                | TransportError::Handshake { .. }
                | TransportError::Exchange { .. }
                | TransportError::Socket { .. }
                | TransportError::TimedOut { .. } => 3,
                TransportError::TooLarge { .. } => 1,
                TransportError::ReadCertificates { .. } | TransportError::NoCertificate(_) | TransportError::Tls(_) => {
                    2
                }
            },
            Self::Call(CallError::NotANode { .. } | CallError::NeedsTls { .. }) | Self::NotReady { .. } => 3,
            Self::Call(CallError::Sign(_))
            | Self::Credentials(_)
            | Self::Endpoint(_)
            | Self::Usage(_)
            | Self::Invalid(_)
            | Self::Template(_)
            | Self::Changes(_)
            | Self::ReadFile { .. }
            | Self::WriteFile { .. }
            | Self::WorkingDirectory(_) => 2,
            Self::Call(_)
            | Self::Copy(_)
            | Self::Runtime(_)
            | Self::UnknownKeys(..)
            | Self::Outcome(_)
            | Self::Write(_)
            | Self::Token
            | Self::Pages => 1,
        }
    }

    /// Gives a wrong argument the exit code of the node's refusal, for the commands that were released with that code.
    pub(crate) fn into_refusal(self) -> Self {
        match self {
            Self::Usage(text) => Self::Reworded { text, code: 1 },
            other => other,
        }
    }

    /// Returns whether the node answered that the resource does not exist.
    pub(crate) fn is_not_found(&self) -> bool {
        self.service_code().is_some_and(|code| code.contains("NotFound") || code.starts_with("NoSuchEntity"))
    }

    /// Returns whether the node answered that the resource already exists.
    pub(crate) fn is_already_exists(&self) -> bool {
        self.service_code().is_some_and(|code| code.contains("Exists"))
    }

    pub(crate) fn is_access_denied(&self) -> bool {
        self.service_code() == Some(ErrorCode::ACCESS_DENIED.0)
    }

    /// Returns whether the same call may succeed later, for example after a node has restarted or a rate limit has
    /// recovered.
    pub fn is_transient(&self) -> bool {
        let is_service = [ErrorCode::THROTTLING.0, ErrorCode::SERVER.0].map(Some).contains(&self.service_code());
        is_service || (matches!(self, Self::Call(_)) && self.code() == 3)
    }

    pub(crate) fn service_code(&self) -> Option<&str> {
        if let Self::Call(error) = self { error.code() } else { None }
    }

    pub fn exit_code(&self) -> ExitCode {
        ExitCode::from(self.code())
    }

    /// Formats the error and all its causes for a terminal.
    pub fn chain(&self) -> String {
        use fmt::Write;

        let mut text = self.to_string();
        let mut source = self.source();
        while let Some(cause) = source {
            // Hyper's errors repeat their causes, so skip a cause that the text already contains.
            let cause_text = cause.to_string();
            if !text.contains(&cause_text) {
                let _ = write!(text, ": {cause_text}");
            }
            source = cause.source();
        }
        crate::output::plain_lines(&text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_codes_distinguish_service_usage_and_transport_errors() {
        let service = CallError::Service { code: "X".into(), message: "y".into(), request_id: None };
        assert_eq!(CliError::Call(service).code(), 1);
        assert_eq!(CliError::Usage("x".into()).code(), 2);
        let endpoint: crate::Endpoint = "http://x".parse().unwrap();
        let timeout = TransportError::TimedOut { endpoint, after: std::time::Duration::from_secs(1) };
        assert_eq!(CliError::Call(timeout.into()).code(), 3);
    }

    #[test]
    fn chains_name_every_cause_once_and_carry_no_escapes() {
        let error = CliError::ReadFile { path: "/x".into(), source: io::Error::other("bad\u{1b}[2J") };
        assert_eq!(error.chain(), "cannot read /x: bad\u{fffd}[2J");
    }
}
