//! Stores the referrers that an upstream listed for a cached image.

use flotilla_registry::Refusal;

use super::{Applier, OpError};
use crate::{
    Outcome, RecordReferrers, ReferrerList,
    format::{REFERRER_LISTS, digest_key},
};

impl Applier<'_, '_> {
    pub(super) fn record_referrers(&mut self, record: RecordReferrers) -> Result<Outcome, OpError> {
        let RecordReferrers { repository, subject, rule_version, listed_at, digest, len, index } = record;
        let rule = self.tables().covering_rule(&repository)?.filter(|rule| rule.version == rule_version);
        // Store a list only if its subject image exists. A client can ask for the referrers of any digest, so the table
        // could otherwise grow without limit.
        if rule.is_none() || self.tables().image(&repository, &subject)?.is_none() {
            return Err(Refusal::Moved.into());
        }
        let listed_at = listed_at.min(self.meta.time);
        let index = match self.tables().referrer_list(&repository, &subject)? {
            Some(stored) if stored.listed_at > listed_at => return Ok(Outcome::Done),
            Some(stored) if stored.digest == digest => stored.index,
            _ => self.resolve_manifest_bytes(&digest, len, index.as_ref())?,
        };
        self.mark_private(&repository, rule.as_ref())?;
        self.drop_parts(&digest)?;
        let list = ReferrerList { rule_version, listed_at, digest, index };
        self.put(REFERRER_LISTS, digest_key(&repository, &subject), &list)?;
        Ok(Outcome::Done)
    }
}
