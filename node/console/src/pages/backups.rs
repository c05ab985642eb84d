//! Lists the backups of the schedule, and starts one.

use super::prelude::*;

const PATH: &str = "/cluster/backups";
const EXAMPLE: &str = "[backup]\nto = \"s3://example-registry/backups\"    # or an absolute path\n\
    passphrase_file = \"/etc/flotilla/backup-passphrase\"";

/// Lists the backups, or with the parameter `start` shows the form that starts one.
pub(crate) async fn list(cx: &Context<'_>) -> Reply {
    let mut page = Page::new("Backups");
    if cx.allows::<GetStatus>(Scope::Cluster) {
        page = page.below("Cluster", url("/cluster", &[]));
    }
    if cx.query.optional("start").is_some() {
        return start(cx, Page { title: "Start a backup".to_owned(), ..page }.below("Backups", url(PATH, &[]))).await;
    }
    let found = cx.call::<ListBackups>(&ListBackupsInput::default()).await?;
    let Some(schedule) = &found.schedule else {
        let how = "Add this to a node's configuration, and send it SIGHUP. The first backup then begins at once. With \
                   the Helm chart, change its values instead.";
        return Ok(page
            .live()
            .add(card("No node has a destination for backups", None, paragraph(how) + command(EXAMPLE)))
            .into());
    };
    let is_busy = schedule.is_running || schedule.is_due;
    let may_start = !is_busy && cx.allows::<StartBackup>(Scope::Cluster);
    // The button is in the card, because a live update leaves the page's heading alone.
    let start = may_start.then(|| button(Tone::Accent, "Back up now", &url(PATH, &[("start", "now")])));
    let backups = match &found.listing_failure {
        Some(why) => notice(Tone::Bad, format!("The node {why}.")),
        None => stored(cx, &found),
    };
    // An idle page is not live: each view reads the destination, and a bucket charges for that.
    Ok(Page { is_live: is_busy, ..page }.add(card("Schedule", start, describe(cx, schedule))).add(backups).into())
}

fn describe(cx: &Context<'_>, schedule: &BackupScheduleState) -> Html {
    let next = match (schedule.is_running, schedule.is_due) {
        (true, _) => badge(Tone::Accent, "Running"),
        (_, true) => badge(Tone::Warning, format!("Waiting for {}", schedule.node_name)),
        _ => exact_time(flotilla_base::Timestamp(schedule.next_at as u64 * 1000)) + muted("UTC"),
    };
    let failed = schedule.failed_at.map(|at| badge(Tone::Bad, "Failed") + ago(cx, at));
    facts(vec![
        ("Destination", code(&schedule.destination)),
        ("Made by", text(&schedule.node_name)),
        ("Next backup", next),
        ("Last attempt", failed.unwrap_or_default() + schedule.failure.as_ref().map(detail)),
    ])
}

fn stored(cx: &Context<'_>, found: &ListBackupsOutput) -> Html {
    let rows = found.backups.iter().map(|backup| {
        [
            code(&backup.entry),
            ago(cx, backup.taken_at),
            if backup.is_good { badge(Tone::Good, "Good") } else { badge(Tone::Bad, "Incomplete") },
            if backup.has_keys { text("Included") } else { badge(Tone::Warning, "Not included") },
            text(bytes(backup.state_in_bytes)),
        ]
    });
    let table = table(["Entry", "Taken", "When made", "Keys", "Metadata"], rows, "The destination has no backup.");
    let (listed, all) = (found.backups.len() as u64, count(found.backup_count, "backup"));
    let total = if listed < found.backup_count { format!("The newest {} of {all}", number(listed)) } else { all };
    let about = "This list does not check the files: `flotilla backup verify` does. `flotilla restore --at ENTRY` \
                 restores a backup.";
    card("Stored backups", muted(total), table + (listed > 0).then(|| paragraph(about)))
}

async fn start(cx: &Context<'_>, page: Page) -> Reply {
    let lead = "The backup goes to the destination in the nodes' configuration. It counts towards `backup.keep`, so \
                the oldest backup may be deleted.";
    let step = Step::new::<StartBackup>(&StartBackupInput {}).shown_as_flotilla(cx, &["backup", "create"]);
    Form::new(cx, "Start backup", Vec::new()).lead(lead).finish(page, vec![step], &url(PATH, &[]), "backing-up").await
}
