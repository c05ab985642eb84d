//! Has the plan reviewed, and reads the feeds that it orders.

use bytes::Bytes;
use flotilla_fleet::{Ask, Selection};
use tokio::time::timeout;

use super::Fill;
use crate::{
    AskError,
    input::{Input, unexpected},
    plan::{FeedOrder, review_pause},
    retries::Retries,
};

/// Returns only once the nodes have failed for good.
pub(super) async fn run(fill: &Fill) -> AskError {
    fill.until(|state| state.is_settled.then_some(())).await;
    let (mut order, mut retries) = (FeedOrder::Stop, Retries::brief());
    let level = || fill.state.lock().plan.progress().level;
    loop {
        let FeedOrder::Start { selection, is_optional } = order else {
            order = next_order(fill).await;
            continue;
        };
        tracing::debug!(digest = %fill.blob.digest, ?selection, is_optional, "starting a feed");
        let feed = async {
            // The importers of one blob spread over the nodes.
            let (before, turn) = (level(), fill.state.lock().plan.turn_among_importers());
            match read(fill, selection, is_optional, retries.attempt + turn).await {
                Err(_) if is_optional => retries.attempt += 1,
                // An endpoint may allow fewer connections than a fill needs, and without partners a plain download is
                // as good.
                Err(error)
                    if level() == fill.span.start && retries.attempt >= 3 && fill.state.lock().exchanges.is_empty() =>
                {
                    return Err(error);
                }
                outcome => retries.after(outcome, level() > before).await?,
            }
            Ok(())
        };
        order = tokio::select! {
            biased;
            ended = feed => {
                if let Err(error) = ended {
                    return error;
                }
                fill.change(|state, _| state.plan.feed_ended());
                FeedOrder::Stop
            }
            order = next_order(fill) => order,
        };
    }
}

async fn next_order(fill: &Fill) -> FeedOrder {
    loop {
        if let Some(order) = fill.change(|state, now| state.plan.review(&mut fill.agent.intake.lock(), now)) {
            return order;
        }
        let before = fill.state.lock().plan.progress();
        let has_waited = timeout(review_pause(fill.started.elapsed()), fill.review.notified()).await.is_err();
        if has_waited && fill.state.lock().plan.progress() == before {
            fill.flush_offers();
        }
    }
}

async fn read(fill: &Fill, selection: Selection, is_optional: bool, attempt: usize) -> Result<(), AskError> {
    let (blob, ask) = (&fill.blob, Ask::Blocks { selection: selection.clone(), is_optional });
    let (mut input, mut unit_hashes) = (Input::of(blob.callers.ask(&ask, attempt).await?)?, (None, Bytes::new()));
    for number in selection.into_blocks() {
        fill.until(|state| (number < state.limit.min(blob.hashes.end())).then_some(())).await;
        let (piece, range) = (blob.blocks.piece(number), blob.blocks.range(number));
        if unit_hashes.0 != Some(piece) {
            unit_hashes = (Some(piece), input.take(piece.unit_hashes_len()).await?);
        }
        let bytes = input.take(range.len() as usize).await?;
        fill.accept(number, piece.path(&unit_hashes.1, range), bytes, None).map_err(|_| unexpected())?;
    }
    Ok(())
}
