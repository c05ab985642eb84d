//! Links that sign a browser in to the web console.

use flotilla_aws::{
    ecr::NoInput,
    flotilla::{CreateConsoleLink, CreateConsoleLinkOutput},
    secretsmanager::Sensitive,
    validate::InvalidParameter,
};
use flotilla_registry::access::{Action, Resource};
use flotilla_server::{ListenerKind, PublicUrl};
use flotilla_service::ServiceError;

use crate::aws::{Call, Failure, Handle, OpenTo};

impl Handle for CreateConsoleLink {
    const ACTION: Action = Action("flotilla:CreateConsoleLink");
    const OPEN_TO: OpenTo = OpenTo::Signers;

    fn resource(_: &NoInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Cluster)
    }

    async fn handle(call: Call<'_>, _: NoInput) -> Result<CreateConsoleLinkOutput, Failure> {
        let Call { app, context, permit, .. } = call;
        if !app.has_console {
            return Err(ServiceError::NotNow("the console is turned off on this node by `http.console`".into()).into());
        }
        let (base, is_private) = match (context.listener_kind, &app.browser_url) {
            (ListenerKind::Socket, Some(base)) => (base, true),
            // With a plain `http.public_url`, a caller on loopback is given that URL.
            (_, Some(base))
                if context.private && context.public_url.scheme != "https" && !context.public_url.is_loopback() =>
            {
                (base, true)
            }
            _ => (&context.public_url, context.private),
        };
        if base.scheme != "https" && !(is_private && base.is_loopback()) {
            let why = format!(
                "the console refuses to sign in over plain HTTP at {base}: set `http.tls`, or use a loopback address"
            );
            return Err(ServiceError::NotNow(why).into());
        }
        let link = call.services().console.create_link(permit).await?;
        let link_at = |base: &PublicUrl| Sensitive(format!("{base}/console/link?token={}", link.token));
        let forwarded = app.forwarded_url.as_ref().filter(|_| context.listener_kind == ListenerKind::Socket);
        Ok(CreateConsoleLinkOutput {
            url: link_at(base),
            expires_at: link.expires_at.seconds(),
            loopback_url: forwarded.map(link_at),
        })
    }
}
