//! Applies log entries to the state. `Applier::op` has one match arm per operation, and the submodules implement them
//! by topic.
//!
//! Invariant: an operation makes all its checks before it writes anything, so that a refused operation leaves nothing
//! behind but its stored reply.

mod archive;
mod arrivals;
mod blobs;
mod blocks;
mod collection;
mod config;
mod deduplication;
mod deletion;
mod events;
mod following;
mod foreign_layers;
mod gates;
mod grades;
mod image_uses;
mod images;
mod import;
mod keys;
mod level_11;
mod level_14;
mod lifecycle;
mod membership;
mod migrations;
mod objects;
mod push;
mod referrers;
mod replication;
mod repositories;
mod scans;
mod signing;
mod sizes;
mod time;
mod undelete;
mod unproven_links;
mod usage;
mod used_tokens;

use flotilla_base::{
    codec::CodecError,
    store::{StoreError, Table},
};
use flotilla_oci::Reference;
use flotilla_registry::{Refusal, access::PrincipalArn};
pub use membership::ring::MAX_UNSETTLED_EPOCHS;
use serde::Serialize;

use crate::{
    Command, CommandBatch, MAX_LEVEL, Meta, Op, Outcome, Overlay, Reply, Tables,
    format::{KEY_COUNTERS, KEY_META, META},
    meta::{Counters, MIN_LEVEL},
};

/// A fatal error that stops the node. A refused operation is not fatal: its `Refusal` is a normal reply, and is the
/// same on every node.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    #[error("the state's store failed")]
    Store(#[from] StoreError),
    #[error("the log holds a command of version {0}, which this program does not know: upgrade it")]
    Unknown(u8),
    #[error("the cluster is at level {0}, which no release supports: the lowest level is {MIN_LEVEL}")]
    LevelTooLow(u16),
    #[error("a committed command cannot be read: upgrade this program, or restore this node from the others")]
    Undecodable(#[source] CodecError),
}

/// Applies one log entry, as encoded by [`CommandBatch::encode`], and returns one reply per command, in order. Never
/// panics, whatever the bytes are.
///
/// # Errors
/// After an [`ApplyError`] the node must stop applying entries and discard the overlay.
pub fn apply(overlay: &mut Overlay<'_>, entry: &[u8]) -> Result<Vec<Reply>, ApplyError> {
    apply_at_level(overlay, entry, MAX_LEVEL)
}

/// Like [`apply()`], but behaves like an older program that supports levels only up to `supported_level`.
///
/// # Errors
/// Same as [`apply()`].
pub fn apply_at_level(overlay: &mut Overlay<'_>, entry: &[u8], supported_level: u16) -> Result<Vec<Reply>, ApplyError> {
    let batch = match CommandBatch::decode(entry) {
        Ok(batch) => batch,
        Err(CodecError::Version { found, .. }) => return Err(ApplyError::Unknown(found)),
        Err(error) => return Err(ApplyError::Undecodable(error)),
    };
    for command in &batch.commands {
        check_level(command.op.properties().level, supported_level)?;
    }
    let (meta, counters) = (overlay.tables().meta()?, overlay.tables().counters()?);
    check_min_level(&meta, &batch)?;
    let mut applier = Applier { overlay, meta, counters, supported_level, by: PrincipalArn::system() };
    let replies = if applier.advance_time(&batch)? {
        let single = batch.commands.len() == 1;
        batch.commands.into_iter().map(|command| applier.command(command, single)).collect::<Result<_, _>>()?
    } else {
        batch.commands.iter().map(|_| Err(Refusal::TimeStep)).collect()
    };
    let Applier { overlay, meta, counters, .. } = applier;
    overlay.put(META, KEY_META.to_vec(), &meta)?;
    overlay.put(META, KEY_COUNTERS.to_vec(), &counters)?;
    Ok(replies)
}

/// Fails, and so stops the node, if this program does not support `level`. Merely refusing the operation would be
/// wrong: newer nodes apply it, so this node's state would diverge from theirs.
fn check_level(level: u16, supported_level: u16) -> Result<(), ApplyError> {
    if level > supported_level {
        return Err(ApplyError::Unknown(u8::try_from(level).unwrap_or(u8::MAX)));
    }
    Ok(())
}

/// Fails if the cluster is below [`MIN_LEVEL`], or if `batch` would found it there. No other code handles such levels.
fn check_min_level(meta: &Meta, batch: &CommandBatch) -> Result<(), ApplyError> {
    let founding_level = |command: &Command| match &command.op {
        Op::Found(founding) => Some(founding.node.max_level),
        _ => None,
    };
    let level = if meta.cluster.is_some() { Some(meta.level) } else { batch.commands.iter().find_map(founding_level) };
    match level {
        Some(level) if level < MIN_LEVEL => Err(ApplyError::LevelTooLow(level)),
        _ => Ok(()),
    }
}

/// The context for applying one entry: the pending writes, and the metadata and counters that are written back at the
/// end.
struct Applier<'o, 'b> {
    overlay: &'o mut Overlay<'b>,
    meta: Meta,
    counters: Counters,
    /// The highest level that this program supports.
    supported_level: u16,
    /// The principal that requested the current operation.
    by: PrincipalArn,
}

/// The reason why an operation ends early.
enum OpError {
    /// The operation is refused. The refusal becomes the operation's reply, and the next operation is applied as usual.
    Refused(Refusal),
    Fatal(ApplyError),
}

impl From<Refusal> for OpError {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

impl From<StoreError> for OpError {
    fn from(error: StoreError) -> Self {
        Self::Fatal(error.into())
    }
}

impl From<ApplyError> for OpError {
    fn from(error: ApplyError) -> Self {
        Self::Fatal(error)
    }
}

impl Applier<'_, '_> {
    fn command(&mut self, command: Command, single: bool) -> Result<Reply, ApplyError> {
        let Command { id, acked_below, by, idempotency, op } = command;
        if let Some(reply) = self.previous_reply(id, acked_below)? {
            return Ok(reply);
        }
        let key_hash = idempotency.map(|key| deduplication::key_hash(&by, &key));
        self.by = by;
        let reply = match self.tables().previous_outcome(key_hash.as_ref(), self.meta.time)? {
            Some(outcome) => Ok(outcome),
            None => match self.op(op, single) {
                Ok(outcome) => {
                    self.store_outcome(key_hash, &outcome)?;
                    Ok(outcome)
                }
                Err(OpError::Refused(refusal)) => Err(refusal),
                Err(OpError::Fatal(error)) => return Err(error),
            },
        };
        self.store_reply(id, &reply)?;
        Ok(reply)
    }

    fn op(&mut self, op: Op, single: bool) -> Result<Outcome, OpError> {
        match op {
            Op::Found(founding) => self.found(*founding),
            Op::Tick => self.tick(),
            // `AdvanceTime` is valid only as the single command of its log entry. In that case nothing is left to do,
            // because `advance_time` has already moved the clock.
            Op::AdvanceTime { .. } if single => Ok(Outcome::Done),
            Op::AdvanceTime { .. } => Err(Refusal::TimeStep.into()),
            Op::RaiseClusterVersion { to } => self.raise_level(to),
            Op::PutNode(node) => self.put_node(&node),
            Op::PutAccessKey(key) => self.change_access_key(*key),
            Op::PutAccountSetting { name, value } => self.put_account_setting(name, value),
            Op::CreateCacheRule(rule) => self.create_rule(*rule, None),
            Op::UpdateCacheRule(update) => self.update_rule(update),
            Op::DeleteCacheRule { prefix } => self.delete_rule(prefix),
            Op::CreateTemplate(template) => self.create_template(*template),
            Op::UpdateTemplate(update) => self.update_template(*update),
            Op::DeleteTemplate { prefix } => self.delete_template(prefix),
            Op::CreateRepository { name, settings } => self.create_repository(name, *settings),
            Op::DeleteRepository { name, force } => self.delete_repository(name, force),
            Op::DeleteIncarnation { name, incarnation } => {
                self.delete_repository(self.name_of_incarnation(name, incarnation)?, true)
            }
            Op::DeleteImagesOfIncarnation { name, incarnation, images } => {
                self.delete_images(self.name_of_incarnation(name, incarnation)?, images)
            }
            Op::ShrinkRepository { name, incarnation } => self.shrink_repository(name, incarnation),
            Op::PutMutability { name, mutability } => {
                self.change_repository(name, |settings| settings.mutability = mutability)
            }
            Op::PutScanOnPush { name, scan_on_push } => {
                self.change_repository(name, |settings| settings.scan_on_push = scan_on_push)
            }
            Op::TagRepository { name, put, remove } => self.tag_repository(name, put, &remove),
            Op::PutManifestPart { digest, index, bytes } => self.put_part(digest, index, bytes),
            Op::ImportImage(import) => self.import_image(*import),
            Op::LinkBlob(link) => self.link_blob(link),
            Op::DeleteImages { repository, images } => self.delete_images(repository, images),
            Op::DeleteTag { repository, tag } => self.delete_tag(repository, tag),
            Op::FollowImageDeletion { repository, digest, account, removal } => {
                self.follow_deletion(repository, Reference::Digest(digest), &account, removal)
            }
            Op::FollowTagDeletion { repository, tag, account, removal } => {
                self.follow_deletion(repository, Reference::Tag(tag), &account, removal)
            }
            Op::RecordUse(uses) => self.record_use(uses),
            Op::PutCacheRuleOptions { prefix, expect_version, options, revalidate_after } => {
                self.put_rule_options(prefix, expect_version, *options, revalidate_after)
            }
            Op::PutSecret { expect_revision, secret } => self.put_secret(expect_revision, *secret),
            Op::DeleteSecret { name, expect_revision } => self.delete_secret(&name, expect_revision),
            Op::CreateRobot { robot, key } => self.create_robot(*robot, *key),
            Op::CreatePushingRobot { robot, key, pushes } => self.create_pushing_robot(*robot, *key, &pushes),
            Op::RenewRobot { name, key, expires_at } => self.renew_robot(name, *key, expires_at),
            Op::DeleteRobot { name } => self.delete_robot(name),
            Op::DeleteAccessKey { id } => self.delete_access_key(id),
            Op::CreateCacheRuleWithOptions { rule, options } => self.create_rule(*rule, Some(*options)),
            Op::PutAuthority(authority) => self.put_authority(&authority),
            Op::RetireAuthority { id } => self.retire_authority(id),
            Op::PutJoinToken(token) => self.put_join_token(*token),
            Op::RevokeJoinToken { id } => self.revoke_join_token(&id),
            Op::RequestJoin(request) => self.request_join(*request),
            Op::RefuseJoin { spki } => self.refuse_join(&spki),
            Op::Join(join) => self.join(*join),
            Op::Rejoin { old, record, member } => self.rejoin(old, *record, *member),
            Op::PutCertificate { node, spki, authority, serial, not_after } => {
                self.put_certificate(node, (spki, authority, serial, not_after))
            }
            Op::Announce { node, peer_addresses, http_addresses, max_level } => {
                self.announce(node, peer_addresses, http_addresses, max_level)
            }
            Op::SetNodeState { node, state } => self.set_node_state(node, state),
            Op::SetMaintenance { node, until } => self.set_maintenance(node, until),
            Op::SetWeight { node, weight } => self.set_weight(node, weight),
            Op::Placed { node, epoch } => self.record_placed(node, epoch, false),
            Op::PlacedWithoutSpareCopies { node, epoch } => self.record_placed(node, epoch, true),
            Op::DesiredVoters { set, base_version } => self.set_desired_voters(set, base_version),
            Op::RecordRoots(roots) => self.record_roots(&roots),
            Op::PlaceBlobs(digests) => self.place_blobs(&digests),
            Op::Condemn(digests) => self.condemn(digests),
            Op::ForgetCached(digests) => self.forget_cached(digests),
            Op::ImportNewTag { import, expect_deletions } => self.import_new_tag(*import, expect_deletions),
            Op::PutDocument { expect_revision, document } => self.put_document(expect_revision, *document),
            Op::PutReplication { rules, author } => self.put_replication_rules(rules, *author),
            Op::DeleteDocument { id, expect_revision } => self.delete_document(id, expect_revision),
            Op::PutRepositoryPolicy { name, policy } => self.put_policy(name, policy),
            Op::PutLifecyclePolicy { name, policy } => self.put_lifecycle(name, policy),
            Op::SwapLifecyclePolicy { name, is_template, expected, policy } => {
                self.swap_lifecycle(name, is_template, expected, policy)
            }
            Op::RunLifecycle(run) => self.run_lifecycle(*run),
            Op::ArchiveImage { repository, digest, archived } => self.archive_image(&repository, &digest, archived),
            Op::CreateRepositoryOnPush { name } => self.create_on_push(name),
            Op::PushBlob(push) => self.push_blob(*push),
            Op::PushImage(push) => self.push_and_sign(*push, None),
            Op::PushImageToSign { push, request } => self.push_and_sign(*push, Some(&request)),
            Op::FinishSigning(finish) => self.finish_signing(*finish, &[]),
            Op::ReplaceSignatures { finish, unreadable } => self.finish_signing(*finish, &unreadable),
            Op::KeepSignatures(keep) => self.keep_signatures(*keep),
            Op::ReceiveImage { push, arrival } => self.receive_image(*push, &arrival, &arrival.history(), None),
            Op::ReceiveImageWithHistory { push, arrival, history } => {
                self.receive_image(*push, &arrival, &history, None)
            }
            Op::ReceiveImageWithSource { push, arrival, history, tag_source } => {
                self.receive_image(*push, &arrival, &history, Some(tag_source))
            }
            Op::CompareRemote { destination, step } => self.compare_remote(&destination, step),
            Op::RecordEvents(events) => self.record_events(events),
            Op::DeliverEvents { rule, below } => self.deliver_events(rule, below),
            Op::RecordKeyUses(uses) => self.record_key_uses(uses),
            Op::UnlinkBlobs { links, older_than } => self.unlink_blobs(links, older_than),
            Op::RecordReplication(reports) => self.record_replication(reports),
            Op::StartBackfill { region } => self.start_backfill(region),
            Op::StopBackfill { number } => self.stop_backfill(number),
            Op::ExtendBackfill(page) => self.extend_backfill(*page),
            Op::Promote(promotion) => self.promote(&promotion),
            Op::RestoreImage { repository, digest, tag } => self.restore_image(repository, digest, tag),
            Op::ReplicateListed(listed) => self.replicate_listed(*listed),
            Op::RecordReferrers(record) => self.record_referrers(*record),
            Op::StartScan { repository, digest } => self.start_scan(repository, digest),
            Op::RescanImages(images) => self.rescan_images(images, false),
            Op::ExpediteScan { repository, digest } => self.rescan_images(vec![(repository, digest)], true),
            Op::ClaimScan { digest, node, attempts } => self.claim_scan(&digest, node, attempts),
            Op::FinishScan(finish) => self.finish_scan(*finish, None),
            Op::FinishScanWithDetails(finish, details) => self.finish_scan(*finish, Some(*details)),
            Op::AddScanFiles(files) => self.add_scan_files(*files),
            Op::PutScanner { node, scanner } => self.put_scanner(node, scanner),
            Op::PutTemplateScanOnPush { prefix, scan_on_push } => self.put_template_scan_on_push(prefix, scan_on_push),
            Op::CountPulls(counts) => self.count_pulls(counts),
            Op::UseToken { id, expires_at, owner } => self.use_token(id, expires_at, &owner),
            Op::CountTraffic(buckets) => self.count_traffic(buckets),
            Op::ChangeObject(change) => self.change_object(&change),
            Op::ChangeMarks(changes) => self.change_marks(*changes),
            Op::ForgetReporter { cluster } => self.forget_reporter(&cluster),
            Op::ExpireImages { repository, images } => self.expire_images(&repository, &images),
            Op::FinishRemoteDeletions { destination, done, given_up } => {
                self.finish_remote_deletions(&destination, &done, &given_up)
            }
            Op::SaveMigration(save) => self.save_migration(*save),
            Op::MakePrivate { repository } => self.make_private(repository),
        }
    }

    /// Returns whether another account's replication requested the current operation. Its pushes and deletions must not
    /// travel on to remotes, or two clusters could send them back and forth for ever.
    fn is_by_other_account(&self) -> Result<bool, StoreError> {
        Ok(self.meta.knows_remotes() && self.by.other_account(&self.tables().settings()?.account_id).is_some())
    }

    fn tables(&self) -> Tables<'_> {
        self.overlay.tables()
    }

    fn put<T: Serialize>(&mut self, table: Table, key: Vec<u8>, record: &T) -> Result<(), StoreError> {
        self.overlay.put(table, key, record)
    }

    fn remove(&mut self, table: Table, key: Vec<u8>) -> Result<(), StoreError> {
        self.overlay.remove(table, key)
    }
}
