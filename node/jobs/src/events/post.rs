use std::sync::Arc;

use bytes::Bytes;
use flotilla_registry::event::{EventRule, WEBHOOK_PURPOSE};
use flotilla_runtime::BoxFuture;
use flotilla_storage::{DecryptError, Keyring};
use flotilla_upstream::{WebhookError, Webhooks};

use super::Deliver;

#[derive(Debug, thiserror::Error)]
pub enum DeliveryError {
    #[error("failed to decrypt the signing secret with this node's keyring")]
    Secret(#[from] DecryptError),
    #[error(transparent)]
    Webhook(#[from] WebhookError),
}

/// Delivers events by HTTP POST, signed with the rule's secret.
pub struct Post {
    pub webhooks: Webhooks,
    pub keyring: Arc<Keyring>,
}

impl Deliver for Post {
    fn deliver<'a>(
        &'a self,
        rule: &'a EventRule,
        id: &'a str,
        event: Bytes,
    ) -> BoxFuture<'a, Result<(), DeliveryError>> {
        Box::pin(async move {
            let open = |sealed| self.keyring.decrypt(WEBHOOK_PURPOSE, sealed);
            let secret = rule.secret.as_ref().map(open).transpose()?;
            Ok(self.webhooks.post(&rule.url, secret.as_ref(), id, event).await?)
        })
    }
}
