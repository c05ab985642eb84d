//! The options that every command takes.

use std::path::PathBuf;

use clap::Args;

use crate::{error::CliError, wording::ArgumentNames};

/// Options of every client command: how to reach the node, and the output format.
#[derive(Args, Clone, Debug, Default)]
#[command(next_help_heading = "Node")]
pub struct ClientOptions {
    /// Node to talk to, such as http://127.0.0.1:5000
    ///
    /// The default is the first of these that is set: FLOTILLA_ENDPOINT, AWS_ENDPOINT_URL_ECR, AWS_ENDPOINT_URL, the
    /// file ./flotilla-data/endpoint that `flotilla dev` writes, the node of the latest `flotilla login`,
    /// http://127.0.0.1:5000. `flotilla mirror` takes several endpoints, in the order in which clients should try them.
    #[arg(long, global = true, value_name = "URL")]
    pub endpoint: Vec<String>,

    /// Region to sign requests for; the ARNs in the answers use it too
    ///
    /// The default is the first of these that is set: AWS_REGION, AWS_DEFAULT_REGION, us-east-1.
    #[arg(long, global = true, value_name = "NAME")]
    pub region: Option<String>,

    /// Certificates (PEM) to trust in addition to the system's; default: AWS_CA_BUNDLE
    #[arg(long, global = true, value_name = "FILE")]
    pub ca_file: Option<PathBuf>,

    /// Print the API's answer as JSON instead of text for people
    #[arg(long, global = true)]
    pub json: bool,

    /// The arguments of the command, which its errors name.
    #[arg(skip)]
    pub arguments: ArgumentNames,

    /// The admin socket of a node on this machine. If set, it is used instead of an endpoint and keys.
    #[arg(skip)]
    pub(crate) socket: Option<PathBuf>,
}

impl ClientOptions {
    /// Returns the value of `--endpoint`, if it was given.
    ///
    /// # Errors
    /// Fails if several endpoints were given, which only some commands accept.
    pub(crate) fn one_endpoint(&self) -> Result<Option<&str>, CliError> {
        match self.endpoint.as_slice() {
            [] => Ok(None),
            [endpoint] => Ok(Some(endpoint)),
            _ => Err(CliError::Usage("this command talks to one node: give one --endpoint".into())),
        }
    }
}
