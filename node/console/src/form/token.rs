//! The token that each shown form carries. A save uses it up, so a second submit of that form changes nothing.

use std::time::Duration;

use flotilla_aws::ErrorCode;
use flotilla_base::Timestamp;

use crate::{ApiError, Turn, context::Context};

/// The lifetime of a session, so that no form of a valid session expires.
const LIFETIME: Duration = Duration::from_secs(12 * 3600);
/// Maximum lead of the clock of the node that showed the form.
const CLOCK_MARGIN: Duration = Duration::from_secs(10 * 60);

/// Whether a submission may change anything.
#[derive(Default)]
pub(crate) enum Admission {
    #[default]
    Granted,
    /// The form was submitted before.
    Repeated,
    Failed(ApiError),
}

pub(super) fn issue(cx: &Context<'_>) -> String {
    // The nonce is the request's only random number, and must not appear in an attribute that styles can read.
    let id = blake3::hash(&cx.request.nonce.to_be_bytes()).to_hex();
    format!("{}.{}", &id[..32], cx.request.now.plus(LIFETIME).0)
}

fn parse(token: &str, now: Timestamp) -> Option<(u128, Timestamp)> {
    let (id, expires_at) = token.split_once('.')?;
    let (id, expires_at) = (u128::from_str_radix(id, 16).ok()?, Timestamp(expires_at.parse().ok()?));
    // The cluster keeps a used token until it expires, so a far date would take up room for good.
    (now < expires_at && expires_at <= now.plus(LIFETIME + CLOCK_MARGIN)).then_some((id, expires_at))
}

/// Uses up the token if the request saves a form, and sets `cx.admission`. This precedes the page's reads. The turn
/// must last until the page has answered, so that no other save comes between those reads and its changes.
pub(crate) async fn admit<'a>(cx: &mut Context<'a>) -> Option<Turn<'a>> {
    let submission = cx.submission.as_ref().filter(|it| matches!(it.get("intent"), "" | "save"))?;
    // The pages of an older node have no tokens. Without a majority, the form refuses every save by itself.
    let token = submission.optional("formToken").filter(|_| !cx.request.is_isolated)?;
    // The forms below one path, such as `/registry/replication`, change the same things.
    let area = cx.path.split('/').take(3).collect::<Vec<_>>().join("/");
    let admitted = match parse(&token, cx.request.now) {
        Some(token) => cx.backend.admit(area, token).await,
        None => Err(ApiError::new(ErrorCode::VALIDATION, "The form had expired. Submit it again.")),
    };
    match admitted {
        Ok(Some(turn)) => return Some(turn),
        Ok(None) => cx.admission = Admission::Repeated,
        Err(error) => cx.admission = Admission::Failed(error),
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_must_expire_within_a_session() {
        let now = Timestamp(1_000);
        assert_eq!(parse("ff.2000", now), Some((255, Timestamp(2_000))));
        for token in ["ff.1000", "ff.99999999999", "ff", "x.2000", "ff.-1"] {
            assert_eq!(parse(token, now), None, "{token}");
        }
    }
}
