//! Onboards, lists and removes teams. The parts of a team are ordinary documents, and are changed only by calling their
//! own operations as the caller. These handlers therefore give nobody a right that they lack.

mod change;
mod parts;
mod plan;
mod policies;
mod removal;

use flotilla_aws::{
    flotilla::{
        CreateRobotOutput, DeleteTeam, DeleteTeamInput, DeleteTeamOutput, ListTeams, ListTeamsInput, ListTeamsOutput,
        PutTeam, PutTeamInput, PutTeamOutput,
    },
    json,
};

use self::parts::Inventory;
use crate::aws::{Call, Failure, Handle, calls, page::Page};

calls! {
    "flotilla" registry {
        PutTeam: put,
        ListTeams: list,
        DeleteTeam: delete,
    } repository {}
}

async fn put(call: Call<'_>, input: PutTeamInput) -> Result<PutTeamOutput, Failure> {
    let prefix = trimmed(&input.prefix);
    let plan = change::plan(call, &Inventory::read(call, Some(prefix)).await?, prefix, &input).await?;
    let last_output = plan.run(call).await?;
    let created_robot = json::decode::<CreateRobotOutput>(&last_output).ok().filter(|_| plan.creates_robot());
    let team = Inventory::read(call, Some(prefix)).await?.describe(call, prefix).await;
    log_as::<PutTeam>(call);
    Ok(PutTeamOutput { team, notes: plan.notes, robot_key: created_robot.map(|robot| robot.access_key) })
}

async fn list(call: Call<'_>, input: ListTeamsInput) -> Result<ListTeamsOutput, Failure> {
    let page = Page::read::<ListTeams>(call, input.next_token.as_deref(), input.max_results)?;
    let named = input.prefix.as_deref().map(trimmed);
    let inventory = Inventory::read(call, named).await?;
    let is_wanted = |prefix: &&str| {
        named.is_none_or(|named| named == *prefix) && page.after.as_deref().is_none_or(|after| *prefix > after)
    };
    let mut prefixes: Vec<&str> = inventory.prefixes().into_iter().filter(is_wanted).collect();
    let next_token = page.truncate::<ListTeams, _>(call, &mut prefixes, |prefix| (*prefix).to_owned())?;
    let mut teams = Vec::new();
    for prefix in prefixes {
        teams.push(inventory.describe(call, prefix).await);
    }
    log_as::<ListTeams>(call);
    Ok(ListTeamsOutput { teams, next_token })
}

async fn delete(call: Call<'_>, input: DeleteTeamInput) -> Result<DeleteTeamOutput, Failure> {
    let prefix = trimmed(&input.prefix);
    let plan = removal::plan(call, &Inventory::read(call, Some(prefix)).await?, prefix).await?;
    plan.run(call).await?;
    log_as::<DeleteTeam>(call);
    Ok(DeleteTeamOutput { notes: plan.notes })
}

fn trimmed(prefix: &str) -> &str {
    prefix.strip_suffix('/').unwrap_or(prefix)
}

/// Names `O` in the request's log line again, after the calls that it made have put their names there.
fn log_as<O: Handle>(call: Call<'_>) {
    call.context.log.update(|fields| fields.operation = Some(O::ACTION.0));
}
