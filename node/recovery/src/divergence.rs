//! `flotilla dr divergence`: lists the changes that were lost in disaster recovery. They are called *void* changes. A
//! node accepted them while it was cut off, but another node took over the cluster without them.
//!
//! When the cut-off node rejoins, it keeps a copy of its old Raft log, the *former log*. The changes are read from that
//! copy, so listing them needs no running node.
//!
//! The command can also *replay* a lost image, which means pushing it again. Replaying needs a running node, and so
//! does checking whether an image can be replayed.

mod error;
mod keys;
mod manifests;
mod replay;
mod retention;
#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, path::Path, process::ExitCode, sync::Arc};

use flotilla_aws::flotilla::PromotionRecord;
use flotilla_base::{LogIndex, Timestamp, causes, terminal::escape};
use flotilla_cli::{Client, ClientOptions, DivergenceOptions, connect, default_data_folder, table};
use flotilla_consensus::{FormerLog, FormerLogError};
use flotilla_oci::{Digest, Name, Tag};
use flotilla_registry::access::PrincipalArn;
use flotilla_runtime::{Disk, RealDisk};
use flotilla_service::subject_of;
use flotilla_state::{Command, CommandBatch, Op, Promotion, PushImage};
use serde::Serialize;

use self::{error::DivergenceError, manifests::Manifests};
pub use self::{keys::void_keys, retention::retain_replayable_layers};
use crate::{
    divergence_point,
    divergence_point::{DivergencePoint, DivergencePointError, LogEnding},
};

/// Maximum number of changes listed per log and invocation. They take a few megabytes.
const MAX_LISTED_CHANGES: usize = 10_000;

#[derive(Debug, Serialize)]
struct Divergence {
    /// One report for each old Raft log that this node set aside in order to rejoin the cluster, oldest first.
    logs: Vec<FormerLogReport>,
}

#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct FormerLogReport {
    folder: String,
    reason: SetAsideReason,
    /// Describes how another node took over the cluster without this one, which made this log obsolete. Set only if
    /// `reason` is `PROMOTION`.
    #[serde(skip_serializing_if = "Option::is_none")]
    promotion: Option<PromotionRecord>,
    changes: Vec<VoidChange>,
    /// The time until which this node keeps the layers of the listed images, so that they can be pushed again.
    #[serde(skip_serializing_if = "Option::is_none")]
    replayable_until: Option<String>,
    #[serde(skip)]
    manifests: Manifests,
    /// The repositories whose tags the lost side may have made immutable.
    #[serde(skip)]
    has_set_mutability: BTreeSet<Name>,
    /// Set if some lost changes cannot be listed, because their entries were purged from the log. The value is the
    /// index of the last purged entry.
    #[serde(skip_serializing_if = "Option::is_none")]
    gone_up_to: Option<u64>,
    /// Set if there are more changes than were listed. Pass this log index to `--after` to list the rest.
    #[serde(skip_serializing_if = "Option::is_none")]
    more_after: Option<u64>,
    /// The error that prevented reading the rest of the log.
    #[serde(skip_serializing_if = "Option::is_none")]
    trouble: Option<String>,
}

/// Why the node set an old Raft log aside and rejoined the cluster with a new one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
enum SetAsideReason {
    Promotion,
    Absence,
    NotJoinedYet,
    #[default]
    Unknown,
}

/// A change that was lost in a disaster recovery: it is in this node's old log, but the cluster continued without it.
/// The fields are modelled on those of the audit log.
#[derive(Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
struct VoidChange {
    log_index: u64,
    time: String,
    principal: String,
    change: String,
    resource: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    digest: Option<String>,
    /// Whether the image can be pushed again into the current cluster. Set only for pushes.
    #[serde(skip_serializing_if = "Option::is_none")]
    replay: Option<ReplayStatus>,
    #[serde(skip)]
    pushed: Option<PushedImage>,
}

/// The repository, tag and digest of a pushed image.
#[derive(Debug, PartialEq, Eq)]
struct PushedImage {
    repository: Name,
    tag: Option<Tag>,
    digest: Digest,
}

/// Whether an image can be pushed again without uploading its layers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
enum ReplayStatus {
    Possible,
    /// The log does not contain the image's manifest.
    NoManifest,
    /// At least one of the image's layers was not found on any reachable node.
    NoLayers,
    /// The layers could not be checked, because the node is not running.
    Unknown,
}

/// The output of the command.
struct CommandOutput {
    text: String,
    /// Problems that make the command exit with a failure.
    problems: Vec<String>,
}

#[expect(clippy::print_stdout, clippy::print_stderr, reason = "prints the command's output")]
pub fn run(options: &DivergenceOptions, client: &ClientOptions) -> ExitCode {
    let folder = options.data.clone().unwrap_or_else(default_data_folder);
    let outcome = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime.block_on(execute(&folder, options, client)),
        Err(source) => Err(DivergenceError::Runtime(source)),
    };
    match outcome {
        Ok(CommandOutput { text, problems }) => {
            print!("{}", escape(&text));
            problems.iter().for_each(|trouble| eprintln!("flotilla: {}", escape(trouble)));
            if problems.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
        }
        Err(error) => {
            eprintln!("flotilla: {}", escape(&error.chain()));
            error.exit_code()
        }
    }
}

async fn execute(
    folder: &Path,
    options: &DivergenceOptions,
    client: &ClientOptions,
) -> Result<CommandOutput, DivergenceError> {
    let mut found = read_divergence(folder, options.after)?;
    let node = connect(client, Some(folder))?;
    if let Some(image) = &options.replay {
        let replayed = replay::replay(&found, image, options, &node).await?;
        let text = if client.json { json(&replayed) } else { replayed.text() };
        return Ok(CommandOutput { text, problems: Vec::new() });
    }
    found.check_replayable(&node).await;
    let text = match found.logs.as_slice() {
        _ if client.json => json(&found),
        [] => format!("no former log in {}: the cluster never continued without this node\n", folder.display()),
        logs => logs.iter().map(FormerLogReport::text).collect::<Vec<_>>().join("\n"),
    };
    Ok(CommandOutput { text, problems: found.logs.into_iter().filter_map(|log| log.trouble).collect() })
}

fn json(value: &impl Serialize) -> String {
    serde_json::to_string_pretty(value).expect("the output has only string keys, so serialising cannot fail") + "\n"
}

fn read_divergence(folder: &Path, after: Option<u64>) -> Result<Divergence, DivergencePointError> {
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    let logs = divergence_point::former_logs(folder)?;
    Ok(Divergence { logs: logs.iter().map(|log| FormerLogReport::read(&disk, log, after)).collect() })
}

impl Divergence {
    /// Marks the lost pushes that can be repeated. A push needs its layers, so this asks the running `node` which
    /// layers are missing.
    async fn check_replayable(&mut self, node: &Client) {
        let layers: BTreeSet<Digest> = self.logs.iter().flat_map(FormerLogReport::layers).collect();
        let missing = replay::missing_layers(node, &layers).await.ok();
        self.logs.iter_mut().for_each(|log| log.check_replayable(missing.as_ref()));
    }
}

impl FormerLogReport {
    /// Reads as much as possible of the old Raft log that was set aside in `folder`. An error does not fail the call,
    /// but is stored in the report's `trouble`.
    fn read(disk: &Arc<dyn Disk>, folder: &Path, after: Option<u64>) -> Self {
        let mut log = Self { folder: folder.display().to_string(), ..Self::default() };
        let ending = match divergence_point::read(&**disk, folder) {
            Ok(point) => point.map_or(LogEnding::Unknown, DivergencePoint::ending),
            Err(error) => {
                log.trouble = Some(causes(&error));
                return log;
            }
        };
        let (reason, promotion) = match ending {
            LogEnding::Promotion(promotion) => (SetAsideReason::Promotion, Some(promotion)),
            LogEnding::Absence => (SetAsideReason::Absence, None),
            LogEnding::NotRejoined => (SetAsideReason::NotJoinedYet, None),
            LogEnding::Unknown => (SetAsideReason::Unknown, None),
        };
        (log.reason, log.promotion) = (reason, promotion.as_ref().map(promotion_record));
        // The lost changes can be listed only if it is known where this log diverged from the cluster's log. After a
        // disaster recovery, `promotion` gives that position. Otherwise the operator can give it with `--after`. A node
        // that was merely absent has lost no changes.
        let can_list = promotion.is_some() || (after.is_some() && reason != SetAsideReason::Absence);
        if can_list && let Err(error) = log.read_changes(disk, folder, promotion.as_ref(), after) {
            log.trouble = Some(causes(&error));
        }
        if log.pushes().next().is_some() {
            let until = divergence_point::set_aside_at(folder).map(|at| at.plus(retention::RETENTION));
            log.replayable_until = until.map(Timestamp::to_rfc3339);
        }
        log
    }

    fn read_changes(
        &mut self,
        disk: &Arc<dyn Disk>,
        folder: &Path,
        promotion: Option<&Promotion>,
        after: Option<u64>,
    ) -> Result<(), FormerLogError> {
        let former = FormerLog::open(disk.clone(), folder, promotion)?;
        self.gone_up_to = former.missing_up_to().map(|entry| entry.0);
        let mut last = None;
        for read in former {
            let (index, batch) = read?;
            // Collect the manifests first, even if `after` excludes this entry from the report. An image in a later
            // entry may refer to them.
            for Command { op, .. } in &batch.commands {
                self.manifests.note(op);
                if let Op::CreateRepository { name, .. }
                | Op::CreateRepositoryOnPush { name }
                | Op::PutMutability { name, .. } = op
                {
                    self.has_set_mutability.insert(name.clone());
                }
            }
            if after.is_some_and(|after| index.0 <= after) {
                continue;
            }
            if self.changes.len() >= MAX_LISTED_CHANGES {
                self.more_after = last;
                break;
            }
            self.changes.extend(changes(index, &batch));
            last = Some(index.0);
        }
        Ok(())
    }

    fn pushes(&self) -> impl DoubleEndedIterator<Item = &PushedImage> {
        self.changes.iter().filter_map(|change| change.pushed.as_ref())
    }

    /// Returns the layers of all listed pushes.
    fn layers(&self) -> BTreeSet<Digest> {
        self.pushes().filter_map(|push| self.manifests.layers_of(&push.digest)).flatten().collect()
    }

    /// Sets for each push whether its image can be pushed again. `missing` holds the layers that no reachable node has,
    /// or is `None` if that could not be checked.
    fn check_replayable(&mut self, missing: Option<&BTreeSet<Digest>>) {
        for change in &mut self.changes {
            let Some(push) = &change.pushed else { continue };
            change.replay = Some(match (self.manifests.layers_of(&push.digest), missing) {
                (None, _) => ReplayStatus::NoManifest,
                (Some(_), None) => ReplayStatus::Unknown,
                (Some(layers), Some(missing)) if layers.is_disjoint(missing) => ReplayStatus::Possible,
                (Some(_), Some(_)) => ReplayStatus::NoLayers,
            });
        }
    }

    fn text(&self) -> String {
        let mut text = format!("{}\n{}\n", self.folder, self.explanation());
        if !self.changes.is_empty() {
            let rows = self.changes.iter().map(|change| {
                let digest = change.digest.clone().unwrap_or_else(|| "-".to_owned());
                let replay = change.replay.map_or("-", ReplayStatus::text).to_owned();
                [&change.time, &change.principal, &change.change, &change.resource, &digest, &replay].map(String::clone)
            });
            text += &table(["TIME", "PRINCIPAL", "CHANGE", "RESOURCE", "DIGEST", "REPLAY"], rows);
            text += "The list includes requests that were refused.\n";
        }
        if let Some(until) = &self.replayable_until {
            text += &format!("Layers are kept until {until}: --replay REPOSITORY:TAG pushes an image again.\n");
        }
        if self.changes.iter().any(|change| change.replay == Some(ReplayStatus::Unknown)) {
            text += "Start the node to see which images can be pushed again.\n";
        }
        if let Some(entry) = self.gone_up_to {
            text += &format!("The log was purged up to entry {entry}: earlier void changes are no longer known.\n");
        }
        if let Some(entry) = self.more_after {
            text += &format!("There are more: --after {entry}\n");
        }
        text
    }

    fn explanation(&self) -> String {
        match (self.reason, &self.promotion) {
            (SetAsideReason::Promotion, Some(promotion)) => {
                let at = Timestamp((promotion.promoted_at * 1000.0).round() as u64).to_rfc3339();
                let found =
                    if self.changes.is_empty() { "no void change was found" } else { "void changes since then" };
                format!(
                    "the cluster continued without this node at {at}, in epoch {}, after entry {}; {found}",
                    promotion.cluster_epoch, promotion.last_index
                )
            }
            (SetAsideReason::Absence, _) => {
                "nothing is void: the node had been away for too long, or its disk was rolled back".to_owned()
            }
            (SetAsideReason::NotJoinedYet, _) => {
                "the void changes will be known once this node has rejoined the cluster".to_owned()
            }
            _ => "the entry after which the cluster continued was not recorded; if that was the last \
                 promotion, pass promotion.lastIndex from `flotilla dr status --json` as --after"
                .to_owned(),
        }
    }
}

impl ReplayStatus {
    fn text(self) -> &'static str {
        match self {
            Self::Possible => "yes",
            Self::NoManifest => "no manifest",
            Self::NoLayers => "layers are gone",
            Self::Unknown => "?",
        }
    }
}

impl PushedImage {
    fn of(push: &PushImage) -> Self {
        Self { repository: push.repository.clone(), tag: push.tag.clone(), digest: push.digest }
    }
}

fn promotion_record(promotion: &Promotion) -> PromotionRecord {
    PromotionRecord {
        cluster_epoch: promotion.epoch.0,
        node_id: promotion.node.to_string(),
        last_index: promotion.last.0,
        promoted_at: promotion.at.seconds(),
    }
}

fn changes(index: LogIndex, batch: &CommandBatch) -> Vec<VoidChange> {
    let time = batch.at.to_rfc3339();
    let mut changes = Vec::new();
    for command in batch.commands.iter().filter(|command| is_listed(command)) {
        let mut add_change = |resource: String, digest: Option<&Digest>, pushed: Option<PushedImage>| {
            changes.push(VoidChange {
                log_index: index.0,
                time: time.clone(),
                principal: command.by.0.clone(),
                change: command.op.name().to_owned(),
                resource,
                digest: digest.map(Digest::to_string),
                replay: None,
                pushed,
            });
        };
        match &command.op {
            Op::PushImage(push)
            | Op::ReceiveImage { push, .. }
            | Op::ReceiveImageWithHistory { push, .. }
            | Op::ReceiveImageWithSource { push, .. }
            | Op::PushImageToSign { push, .. } => {
                add_change(subject_of(&command.op), Some(&push.digest), Some(PushedImage::of(push)));
            }
            Op::DeleteImages { repository, images } => {
                for image in images {
                    add_change(resource_name(repository, image.tag.as_ref()), image.digest.as_ref(), None);
                }
            }
            op @ Op::FollowImageDeletion { digest, .. } => add_change(subject_of(op), Some(digest), None),
            op => add_change(subject_of(op), None, None),
        }
    }
    changes
}

/// Returns whether to show a command in the list of changes that a disaster recovery lost. Two kinds are left out:
/// - Commands that the nodes issued on their own, except joins. The surviving cluster repeats them by itself.
/// - Commands that add a blob or a part of a manifest. The pushed image is listed instead.
fn is_listed(command: &Command) -> bool {
    match command.op {
        Op::PushBlob(_) | Op::PutManifestPart { .. } => false,
        // List every join, even an automatic one. Unlike other automatic commands, a lost join is not repeated, because
        // the surviving cluster has never heard of the new node.
        Op::Join(_) => true,
        _ => command.by != PrincipalArn::system(),
    }
}

fn resource_name(repository: &Name, tag: Option<&Tag>) -> String {
    match tag {
        Some(tag) => format!("repository/{repository}:{tag}"),
        None => format!("repository/{repository}"),
    }
}
