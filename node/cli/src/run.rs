//! Dispatches a parsed command to its module and prints the result.

use std::{
    io::{self, Write},
    path::Path,
    process::ExitCode,
};

use crate::{
    access::{console, credential_provider, env, key, login, policy, role, secret, sign_on, user},
    admin, apply,
    client::Client,
    cluster::{audit, authority, doctor, node, ready, scrub, status, status::StatusOptions, token, upgrade},
    command::ClientCommand,
    dr,
    error::CliError,
    image, in_use, mirror,
    options::ClientOptions,
    output::{self, terminal},
    registry::{
        cache, events, events::EventsCommand, explain, lifecycle, migration, quota, replication, repository, rule,
        template,
    },
    rewrite,
    session::{Report, Session, WARNING},
    settings::Environment,
};

/// Runs a command with [`run`] on a new tokio runtime. Prints any error to standard error and returns the exit code.
pub fn main(command: ClientCommand, options: &ClientOptions) -> ExitCode {
    // One thread is enough, because commands mostly wait for the network.
    let result = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime.block_on(run(command, options)),
        Err(source) => Err(CliError::Runtime(source)),
    };
    let Err(error) = result else { return ExitCode::SUCCESS };
    // If standard error cannot be written, the exit code still reports the failure.
    let _ = writeln!(terminal::stderr(), "flotilla: {}", error.chain());
    error.exit_code()
}

/// Runs one command. The result goes to standard output, and notes go to standard error.
///
/// # Errors
/// Returns the command's [`CliError`]. The caller prints [`CliError::chain`] and exits with [`CliError::exit_code`].
pub async fn run(command: ClientCommand, options: &ClientOptions) -> Result<(), CliError> {
    let environment = Environment::from_process().map_err(CliError::WorkingDirectory)?;
    let (command, options) = match command {
        ClientCommand::Admin(admin) => match admin::parse_command(admin, options, &environment)? {
            Some(command) => command,
            None => return Ok(()),
        },
        command => (command, options.clone()),
    };
    if let ClientCommand::Status(StatusOptions { watch: true, every, .. }) = command {
        let mut session = Session::new(&options, &environment)?;
        // `watch` clears the screen, and escapes the rest itself.
        let (is_terminal, out) = (terminal::stdout().is_terminal(), terminal::stdout().unescaped());
        return status::watch(&mut session, every, out, terminal::stderr(), is_terminal).await;
    }
    if let ClientCommand::Events(EventsCommand::List(tail)) = &command
        && tail.follow
    {
        let session = Session::new(&options, &environment)?;
        return events::follow(tail, &session, terminal::stdout(), terminal::stderr()).await;
    }
    let is_data = !options.json && matches!(&command, ClientCommand::Rewrite(rewrite) if rewrite.prints_data());
    let reword = |error| options.arguments.reword(error);
    let report = execute(command, &options, &environment).await.map_err(reword)?;
    for note in &report.notes {
        // A failure to write a note must not fail the command.
        let label = if note.starts_with(WARNING) { "" } else { "note: " };
        let _ = writeln!(terminal::stderr(), "{label}{}", output::plain(note));
    }
    let mut stdout: Box<dyn Write> = if is_data { terminal::data_output() } else { Box::new(terminal::stdout()) };
    match stdout.write_all(report.text.as_bytes()).and_then(|()| stdout.flush()) {
        // A closed pipe is not an error, as in `flotilla rule list | head -1`.
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {}
        written => written.map_err(CliError::Write)?,
    }
    report.outcome.map_err(reword)
}

/// Creates a client for commands that other crates implement. If `folder` is given, the client uses the admin socket in
/// that data folder. Otherwise it finds the endpoint and access keys in the usual way.
///
/// # Errors
/// Fails if there is no usable endpoint or keys.
pub fn connect(options: &ClientOptions, folder: Option<&Path>) -> Result<Client, CliError> {
    let environment = Environment::from_process().map_err(CliError::WorkingDirectory)?;
    let socket = folder.map(|folder| environment.path(folder).join(admin::SOCKET));
    let options = ClientOptions { socket, ..options.clone() };
    Ok(Session::new(&options, &environment)?.client)
}

pub(crate) async fn execute(
    command: ClientCommand,
    options: &ClientOptions,
    environment: &Environment,
) -> Result<Report, CliError> {
    let session = || Session::new(options, environment);
    match command {
        ClientCommand::Rule(command) => rule::run(command, &session()?).await,
        ClientCommand::Secret(command) => secret::run(command, &session()?).await,
        ClientCommand::Template(command) => template::run(command, &session()?, environment).await,
        ClientCommand::Repository(command) => repository::run(command, &session()?).await,
        ClientCommand::Image(command) => Box::pin(image::run(command, &session()?, environment)).await,
        ClientCommand::Cache(command) => cache::run(command, &session()?).await,
        ClientCommand::Lifecycle(command) => lifecycle::run(command, &session()?, environment).await,
        ClientCommand::InUse(command) => in_use::run(command, &session()?, environment).await,
        ClientCommand::Gate(command) => Box::pin(crate::registry::gate::run(command, &session()?)).await,
        ClientCommand::Robot(command) => crate::access::robot::run(command, &session()?).await,
        ClientCommand::Quota(command) => quota::run(command, &session()?).await,
        ClientCommand::Signing(command) => crate::registry::signing::run(command, &session()?, environment).await,
        ClientCommand::Remote(command) => Box::pin(crate::registry::remote::run(command, options, environment)).await,
        ClientCommand::Replication(command) => replication::run(command, &session()?).await,
        ClientCommand::Migrate(options) => Box::pin(migration::migrate(options, &session()?)).await,
        ClientCommand::Migration(command) => migration::run(command, &session()?).await,
        ClientCommand::Mirror(command) => mirror::run(&command, options, environment).await,
        ClientCommand::Explain(command) => explain::run(command, &session()?).await,
        ClientCommand::Team(command) => crate::access::team::run(command, &session()?).await,
        ClientCommand::User(command) => user::run(command, &session()?).await,
        ClientCommand::Role(command) => role::run(command, &session()?).await,
        ClientCommand::CredentialProvider(command) => credential_provider::run(&command, options, environment).await,
        ClientCommand::Admin(_) => Err(CliError::Usage("`admin` cannot be nested".into())),
        ClientCommand::Apply(options) => Box::pin(apply::run(options, &session()?, environment)).await,
        ClientCommand::Rewrite(command) => rewrite::run(&command, options, environment).await,
        ClientCommand::Key(command) => key::run(command, &session()?).await,
        ClientCommand::Policy(command) => policy::run(command, &session()?).await,
        ClientCommand::Console => console::run(&session()?, environment).await,
        ClientCommand::Login(command) => Box::pin(sign_on::login(&command, options, environment)).await,
        ClientCommand::Logout => Box::pin(sign_on::logout(options, environment)).await,
        ClientCommand::LoginPassword => login::run(&session()?).await,
        ClientCommand::Status(options) => status::run(&options, &session()?).await,
        ClientCommand::Ready => ready::run(options, environment).await,
        ClientCommand::Node(command) => node::run(command, &session()?).await,
        ClientCommand::Scrub(options) => scrub::run(&options, &session()?).await,
        ClientCommand::Token(command) => token::run(command, &session()?).await,
        ClientCommand::Upgrade(command) => upgrade::run(command, &session()?).await,
        ClientCommand::Ca(command) => authority::run(&command, options, environment).await,
        ClientCommand::Dr(command) => Box::pin(dr::run(command, options, environment)).await,
        ClientCommand::Events(command) => events::run(command, &session()?).await,
        ClientCommand::Audit(options) => audit::run(options, &session()?).await,
        ClientCommand::Rollout(command) => crate::registry::rollout::run(command, &session()?).await,
        ClientCommand::Pulls(options) => image::pulls::run(options, &session()?).await,
        ClientCommand::Doctor(command) => doctor::run(&command, options, environment).await,
        // `env` needs no session, because its purpose is to give a shell the endpoint and keys.
        ClientCommand::Env(command) => env::run(&command, options, environment).await,
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use clap::{CommandFactory, FromArgMatches, Parser};

    use super::*;
    use crate::{fake_node::FakeNode, settings};

    /// The command line, parsed as the binary parses it.
    #[derive(Parser)]
    struct TestCommandLine {
        #[command(flatten)]
        options: ClientOptions,
        #[command(subcommand)]
        command: ClientCommand,
    }

    /// Runs a command line against a scripted node.
    pub(crate) async fn execute_line(node: &FakeNode, line: &[&str]) -> Result<Report, CliError> {
        let line = crate::with_conventions(TestCommandLine::command())
            .try_get_matches_from(["flotilla", "--endpoint", &node.endpoint().to_string()].iter().chain(line))
            .and_then(|matches| TestCommandLine::from_arg_matches(&matches))
            .map_err(|error| CliError::Usage(error.to_string()))?;
        let variables = [("AWS_ACCESS_KEY_ID", "AKIDTEST"), ("AWS_SECRET_ACCESS_KEY", "secret")];
        let environment = settings::tests::environment(Path::new("/nowhere"), &variables);
        let report = execute(line.command, &line.options, &environment).await;
        for call in node.calls() {
            assert_eq!(call.signed, Ok(()));
        }
        report
    }

    /// Returns a session connected to `node`.
    pub(crate) fn session(node: &FakeNode) -> Session {
        let options = ClientOptions { endpoint: vec![node.endpoint().to_string()], ..ClientOptions::default() };
        let variables = [("AWS_ACCESS_KEY_ID", "AKIDTEST"), ("AWS_SECRET_ACCESS_KEY", "secret")];
        let environment = settings::tests::environment(Path::new("/nowhere"), &variables);
        Session::new(&options, &environment).unwrap()
    }

    /// Returns the operation name and body of every call that `node` has received.
    pub(crate) fn calls(node: &FakeNode) -> Vec<(String, String)> {
        let name = |target: &str| target.split('.').next_back().unwrap().to_owned();
        node.calls().into_iter().map(|call| (name(&call.target), call.body)).collect()
    }

    #[test]
    fn the_command_line_is_well_formed() {
        TestCommandLine::command().debug_assert();
    }

    #[tokio::test]
    async fn listings_follow_pages_to_their_end() {
        let node = FakeNode::start(&[
            (200, r#"{"repositories": [{"repositoryName": "a"}], "nextToken": "1"}"#),
            (200, r#"{"repositories": [{"repositoryName": "b"}], "nextToken": "2"}"#),
            (200, r#"{"repositories": [{"repositoryName": "c"}]}"#),
        ])
        .await;
        let report = execute_line(&node, &["repository", "list", "--json"]).await.unwrap();
        let names: Vec<String> = serde_json::from_str::<serde_json::Value>(&report.text).unwrap()["repositories"]
            .as_array()
            .unwrap()
            .iter()
            .map(|repository| repository["repositoryName"].as_str().unwrap().to_owned())
            .collect();
        assert_eq!(names, ["a", "b", "c"]);
        let bodies: Vec<String> = calls(&node).into_iter().map(|(_, body)| body).collect();
        let tokens = ["", r#""nextToken":"1","#, r#""nextToken":"2","#];
        assert_eq!(bodies, tokens.map(|token| format!(r#"{{{token}"maxResults":1000}}"#)));
    }

    #[tokio::test]
    async fn a_page_that_repeats_ends_the_listing() {
        let page = (200, r#"{"repositories": [], "nextToken": "1"}"#);
        let node = FakeNode::start(&[page, page, page]).await;
        assert!(matches!(execute_line(&node, &["repository", "list"]).await, Err(CliError::Pages)));
    }

    #[tokio::test]
    async fn api_commands_reject_several_endpoints() {
        let node = FakeNode::start(&[]).await;
        let error = execute_line(&node, &["status", "--endpoint", "http://a", "--endpoint", "http://b"]).await;
        assert_eq!((error.unwrap_err().code(), node.calls().len()), (2, 0));
    }

    #[tokio::test]
    async fn invalid_input_is_rejected_before_it_is_sent() {
        let node = FakeNode::start(&[]).await;
        let error = execute_line(&node, &["rule", "delete", "x"]).await.unwrap_err();
        assert_eq!((error.code(), node.calls().len()), (2, 0));
        assert!(error.to_string().starts_with("Invalid parameter at 'ecrRepositoryPrefix'"), "{error}");
    }

    #[tokio::test]
    async fn the_error_for_unknown_keys_names_their_source() {
        let node = FakeNode::start(&[(400, r#"{"__type": "UnrecognizedClientException", "message": "no"}"#)]).await;
        let error = execute_line(&node, &["status"]).await.unwrap_err();
        assert_eq!(error.code(), 1);
        assert!(error.to_string().contains("keys: AWS_ACCESS_KEY_ID"), "{error}");
    }
}
