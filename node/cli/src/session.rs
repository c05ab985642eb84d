//! Types for all commands: a [`Session`] for calling a node, and a [`Report`] for returning their output.

use std::{io::Write, path::PathBuf, sync::Once};

use flotilla_aws::{ErrorCode, Operation};
use flotilla_base::Timestamp;
use serde::Serialize;

use crate::{
    client::{self, CallError, Client, transport::Endpoint},
    error::CliError,
    options::ClientOptions,
    settings::{self, CredentialsSource, Environment, login::Login},
};

/// Maximum number of pages in one listing. With 100 entries per page this covers ten million repositories, a hundred
/// times the AWS limit.
const MAX_PAGES: usize = 10_000_000 / 100;

/// A note that begins with this is printed as a warning.
pub(crate) const WARNING: &str = "warning: ";

/// The output of a command: text for standard output, notes for standard error, and success or failure.
#[derive(Debug)]
pub(crate) struct Report {
    pub(crate) text: String,
    pub(crate) notes: Vec<String>,
    pub(crate) outcome: Result<(), CliError>,
}

impl Report {
    pub(crate) fn of(text: String) -> Self {
        Self { text, notes: Vec::new(), outcome: Ok(()) }
    }
}

/// The context of a command: the API client, the source of its keys, the output format and the current time.
pub(crate) struct Session {
    pub(crate) client: Client,
    pub(crate) keys: CredentialsSource,
    pub(crate) json: bool,
    pub(crate) now: Timestamp,
}

impl Session {
    pub(crate) fn new(options: &ClientOptions, environment: &Environment) -> Result<Self, CliError> {
        Self::with(options.one_endpoint()?, options, environment)
    }

    /// Opens a session with the node at `endpoint`, or else at the endpoint from the environment. An admin socket in
    /// `options` takes precedence over both.
    pub(crate) fn with(
        endpoint: Option<&str>,
        options: &ClientOptions,
        environment: &Environment,
    ) -> Result<Self, CliError> {
        if let Some(socket) = &options.socket {
            let (client, keys) =
                (Client::by_socket(socket, environment.region(None)), CredentialsSource::Socket(socket.clone()));
            return Ok(Self { client, keys, json: options.json, now: client::now() });
        }
        let (given, endpoint) = (endpoint, settings::find_endpoint(endpoint, environment)?);
        if let Some(variable) = settings::variable_with_keys(environment) {
            note_unused_login(variable, given, environment);
        } else if let Some(login) = Login::of(&endpoint, environment)? {
            return Self::of_login(login, options, environment);
        }
        let found = settings::find_credentials(environment)?;
        let ca_file = environment.ca_file(options.ca_file.as_deref());
        let region = environment.region(options.region.as_deref());
        let client = Client::new(endpoint, found.credentials, region, ca_file.as_ref())?;
        Ok(Self { client, keys: found.source, json: options.json, now: client::now() })
    }

    /// Opens a session with the node that issued `login`, unless the login has expired.
    pub(crate) fn of_login(login: Login, options: &ClientOptions, environment: &Environment) -> Result<Self, CliError> {
        let login = crate::access::sign_on::renewal::current(login, options, environment)?;
        let now = client::now();
        let credentials = settings::session_credentials(login.keys(now)?);
        // The login's file comes before AWS_CA_BUNDLE, which may be meant for AWS itself.
        let ca_file = environment.ca_file(options.ca_file.as_deref().or(login.ca_file.as_deref()));
        let region = environment.region(options.region.as_deref());
        let client = Client::new(login.endpoint.clone(), credentials, region, ca_file.as_ref())?;
        Ok(Self { client, keys: CredentialsSource::Login { renewal: login.renewal() }, json: options.json, now })
    }

    /// Opens a session without keys, for the calls that exchange an identity token.
    pub(crate) fn unsigned(
        endpoint: Endpoint,
        ca_file: Option<&PathBuf>,
        options: &ClientOptions,
        environment: &Environment,
    ) -> Result<Self, CliError> {
        let client = Client::unsigned(endpoint, environment.region(options.region.as_deref()), ca_file)?;
        Ok(Self { client, keys: CredentialsSource::Token, json: options.json, now: client::now() })
    }

    /// Sends one API call. Input that violates the API's constraints is rejected before it is sent.
    pub(crate) async fn call<O: Operation>(&self, input: &O::Input) -> Result<O::Output, CliError> {
        O::check(input)?;
        let reply = self.client.post(O::SERVICE, O::target(), flotilla_aws::json::encode(input).into()).await;
        self.warn_if_isolated();
        reply.and_then(|reply| self.client.decode(&reply)).map_err(|error| self.explain(error))
    }

    /// Like [`Session::call`], with the timeout of [`Client::call_patiently`].
    pub(crate) async fn call_patiently<O: Operation>(&self, input: &O::Input) -> Result<O::Output, CliError> {
        O::check(input)?;
        let reply = self.client.call_patiently::<O>(input).await;
        self.warn_if_isolated();
        reply.map_err(|error| self.explain(error))
    }

    /// Warns at once rather than in the report, because an outdated answer may also make the command fail.
    fn warn_if_isolated(&self) {
        static WARNED: Once = Once::new();
        if self.client.is_isolated() {
            let text = "the node is isolated from the cluster's leader, so its answers may be outdated";
            WARNED.call_once(|| drop(writeln!(crate::output::terminal::stderr(), "{WARNING}{text}")));
        }
    }

    fn is_local(&self) -> bool {
        matches!(self.keys, CredentialsSource::Socket(_))
    }

    /// Returns the registry's host for an example. The admin socket has none.
    pub(crate) fn example_host(&self) -> &str {
        if self.is_local() { "HOST" } else { self.client.endpoint().authority() }
    }

    /// Converts the error of a call. If the node rejected the access keys, adds where those keys came from.
    fn explain(&self, error: CallError) -> CliError {
        if let CredentialsSource::Login { renewal } = &self.keys
            && [ErrorCode::EXPIRED_TOKEN.0, ErrorCode::UNRECOGNIZED_CLIENT.0].map(Some).contains(&error.code())
        {
            return CliError::Outcome(format!("{error}\nthe node no longer accepts your login: run `{renewal}`"));
        }
        match &error {
            CallError::Service { message, .. } if self.is_local() && message.contains("at 'Authorization'") => {
                CliError::Outcome(
                    "this command needs a login to the registry, which the socket of `flotilla admin` cannot give: \
                     run it without `admin`, with an access key. `flotilla admin robot create NAME` creates one"
                        .into(),
                )
            }
            CallError::Service { code, .. }
                if [ErrorCode::UNRECOGNIZED_CLIENT.0, ErrorCode::INVALID_SIGNATURE.0].contains(&code.as_str()) =>
            {
                CliError::UnknownKeys(error, self.keys.to_string())
            }
            _ => error.into(),
        }
    }

    /// Fetches all pages of a listing and merges them into one output.
    pub(crate) async fn call_all<O: Paged>(&self, mut input: O::Input) -> Result<O::Output, CliError> {
        let mut all = self.call::<O>(&input).await?;
        for _ in 0..MAX_PAGES {
            let Some(token) = O::next_token(&mut all).take() else { return Ok(all) };
            let asked = O::token(&mut input);
            if asked.as_ref() == Some(&token) {
                return Err(CliError::Pages);
            }
            *asked = Some(token);
            let mut page = self.call::<O>(&input).await?;
            *O::next_token(&mut all) = O::next_token(&mut page).take();
            O::append(&mut all, page);
        }
        Err(CliError::Pages)
    }

    /// Builds a report with `output` as JSON if `--json` is set, and otherwise with the result of `text`.
    pub(crate) fn report<T: Serialize>(&self, output: &T, text: impl FnOnce() -> String) -> Report {
        let mut report = Report::of(if self.json { json(output) } else { text() });
        if let CredentialsSource::Data(path) = &self.keys {
            report.notes.push(format!("using the keys in {}", path.display()));
        }
        report
    }
}

/// Says that the keys of `variable` replace a login. A report would come too late, because those keys often fail.
fn note_unused_login(variable: &str, endpoint: Option<&str>, environment: &Environment) {
    if let Ok(endpoint) = settings::find_login_endpoint(endpoint, environment)
        && matches!(Login::of(&endpoint, environment), Ok(Some(_)))
    {
        let mut notes = crate::output::terminal::stderr();
        let _ = writeln!(notes, "note: {variable} is set, so your login to {endpoint} is not used");
    }
}

pub(crate) fn json<T: Serialize>(output: &T) -> String {
    serde_json::to_string_pretty(output).expect("shapes have string keys only and their Serialize does not fail") + "\n"
}

/// An API operation whose results are paginated.
pub(crate) trait Paged: Operation {
    fn token(input: &mut Self::Input) -> &mut Option<String>;
    fn next_token(output: &mut Self::Output) -> &mut Option<String>;
    fn append(all: &mut Self::Output, page: Self::Output);
}

/// Implements [`Paged`] for an operation that uses `next_token` and returns its items in the field `$items`. An
/// operation with other names for the token gives those of its input and its output.
macro_rules! paged {
    ($operation:ty, $items:ident) => {
        $crate::session::paged!($operation, $items, next_token, next_token);
    };
    ($operation:ty, $items:ident, $token:ident, $next_token:ident) => {
        impl $crate::session::Paged for $operation {
            fn token(input: &mut Self::Input) -> &mut Option<String> {
                &mut input.$token
            }

            fn next_token(output: &mut Self::Output) -> &mut Option<String> {
                &mut output.$next_token
            }

            fn append(all: &mut Self::Output, page: Self::Output) {
                all.$items.extend(page.$items);
            }
        }
    };
}
pub(crate) use paged;
