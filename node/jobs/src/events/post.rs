use std::sync::Arc;

use bytes::Bytes;
use flotilla_registry::event::{CONNECTION_PURPOSE, Credential, Subscription, WEBHOOK_PURPOSE};
use flotilla_runtime::BoxFuture;
use flotilla_storage::{DecryptError, Keyring};
use flotilla_upstream::{WebhookAuth, WebhookError, Webhooks};

use super::Deliver;

#[derive(Debug, thiserror::Error)]
pub enum DeliveryError {
    #[error("failed to decrypt the webhook's secret with this node's keyring")]
    Secret(#[from] DecryptError),
    #[error(transparent)]
    Webhook(#[from] WebhookError),
}

/// Delivers events by HTTP POST, with the subscription's credential.
pub struct Post {
    pub webhooks: Webhooks,
    pub keyring: Arc<Keyring>,
}

impl Deliver for Post {
    fn deliver<'a>(
        &'a self,
        subscription: &'a Subscription,
        id: &'a str,
        event: Bytes,
    ) -> BoxFuture<'a, Result<(), DeliveryError>> {
        Box::pin(async move {
            let auth = match &subscription.credential {
                Credential::SigningKey(None) => WebhookAuth::None,
                Credential::SigningKey(Some(key)) => {
                    WebhookAuth::Signature(self.keyring.decrypt(WEBHOOK_PURPOSE, key)?)
                }
                Credential::Header { name, value } => {
                    WebhookAuth::Header(name.clone(), self.keyring.decrypt(CONNECTION_PURPOSE, value)?)
                }
            };
            Ok(self.webhooks.post(&subscription.url, &auth, id, event).await?)
        })
    }
}
