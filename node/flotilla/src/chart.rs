//! `flotilla chart`: the steps that the Helm chart's containers cannot do in a shell. It is not for people, and changes
//! together with the chart.

use std::{fs, io, path::Path, process::ExitCode};

use clap::Subcommand;
use flotilla_base::{causes, terminal::escape};
use flotilla_runtime::Host;

use crate::{Config, config::variables::config_file, member};

#[derive(Subcommand)]
pub(crate) enum ChartCommand {
    /// Print `yes` if this seed must restore the cluster before it starts, and otherwise `no`
    NeedsRestore,
    /// Check the values of the configuration on standard input, but not the files that it names
    CheckConfig,
    #[command(flatten)]
    Job(flotilla_cli::ChartCommand),
}

#[expect(clippy::print_stdout, clippy::print_stderr, reason = "prints the command's output")]
pub(crate) fn run(command: ChartCommand) -> ExitCode {
    let step = async {
        match command {
            ChartCommand::Job(step) => return step.run().await.map_err(|error| error.chain()),
            ChartCommand::CheckConfig => {
                let checked = Config::read(Some(Path::new("/dev/stdin")));
                return checked.map(drop).map_err(|error| causes(&error).replace("/dev/stdin", "the value `config`"));
            }
            ChartCommand::NeedsRestore => {}
        }
        let objection = objection_to_restore(|reason| eprintln!("waiting to restore: {}", escape(reason))).await?;
        if let Some(objection) = &objection {
            eprintln!("nothing is restored, because {}", escape(objection));
        }
        println!("{}", if objection.is_some() { "no" } else { "yes" });
        Ok(())
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let Err(why) = runtime.map_err(|error| causes(&error)).and_then(|runtime| runtime.block_on(Box::pin(step))) else {
        return ExitCode::SUCCESS;
    };
    eprintln!("flotilla: {}", escape(&why));
    ExitCode::FAILURE
}

/// Returns why this node must not restore a backup, if it must not. The chart's restore value may stay set for long,
/// and a node that loses its volume then must join its cluster, and not start a second one from an old backup.
async fn objection_to_restore(report_wait: impl Fn(&str)) -> Result<Option<String>, String> {
    let config = Config::read(config_file(None).as_deref()).map_err(|error| causes(&error))?;
    let folder = &config.node.data_dir;
    let has_files = match fs::read_dir(folder) {
        Ok(mut entries) => entries.next().is_some(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => false,
        Err(error) => return Err(format!("cannot list {}: {error}", folder.display())),
    };
    if has_files && !folder.join("restoring").exists() {
        return Ok(Some("this node has data".to_owned()));
    }
    let secret_file =
        config.cluster.bootstrap_secret_file.as_ref().ok_or("cluster.bootstrap_secret_file is not set")?;
    let found = member::find_member_or_empty_seeds(&Host::system(), &config.cluster, secret_file, report_wait).await;
    let Some(member) = found.map_err(|error| causes(&error))? else { return Ok(None) };
    match has_files {
        true => Err(format!("a cluster runs at {member}, but this volume has an unfinished restore: replace it")),
        false => Ok(Some(format!("a cluster runs at {member}"))),
    }
}
