//! Checks a request's session and origin, and passes it to its page.

use bytes::Bytes;
use flotilla_aws::ErrorCode;
use futures_util::{FutureExt, future::BoxFuture};
use http::{Method, Response, request};

use crate::{
    ApiError, Backend, PageRequest, assets,
    context::Context,
    form::{self, Admission},
    page::{Outcome, Page, Reply},
    pages::*,
    session, sign_on,
    url::{Parameters, url},
};

/// The path below which the console is served.
pub const ROOT: &str = "/console";

/// Answers a GET, HEAD or POST request for a path below [`ROOT`].
pub fn serve<'a>(
    backend: &'a dyn Backend,
    request: &'a PageRequest,
    head: &'a request::Parts,
    body: Result<Bytes, ApiError>,
) -> BoxFuture<'a, Response<Bytes>> {
    // Boxed, so that the pages are compiled in this crate, which is optimised for size.
    Box::pin(async move {
        let path = head.uri.path().strip_prefix(ROOT).unwrap_or_default().trim_end_matches('/');
        let query = Parameters::parse(head.uri.query().unwrap_or_default().as_bytes());
        if let Some(asset) = path.strip_prefix("/assets/").and_then(|name| assets::find(name, query.get("v"))) {
            return asset;
        }
        let token = session::session_token(&head.headers).filter(|_| request.principal.is_some());
        let mut cx = Context {
            backend,
            request,
            path,
            query,
            submission: None,
            admission: Admission::Granted,
            csrf_token: token.map(session::csrf_token).unwrap_or_default(),
            is_cross_origin: session::is_cross_origin(&head.headers, request),
        };
        let reply = answer(&mut cx, head, token, body).await;
        reply.unwrap_or_else(|error| Page::error(&error).add(form::unsaved(&cx)).into()).into_response(&cx)
    })
}

async fn answer(
    cx: &mut Context<'_>,
    head: &request::Parts,
    token: Option<&str>,
    body: Result<Bytes, ApiError>,
) -> Reply {
    let is_sign_in = matches!(cx.path, "/sign-in" | "/link" | "/sso" | "/callback");
    if token.is_none() && !is_sign_in {
        let next = if matches!(cx.path, "" | "/sign-out") { String::new() } else { cx.url_with(&[]) };
        return Ok(Outcome::redirect(url("/sign-in", &[("next", &next)])));
    }
    let body = body?;
    if head.method == Method::POST {
        let submission = Parameters::parse(&body);
        // A visitor who signs in has no session, and so no token. The check of the origin protects those forms.
        if cx.is_cross_origin || !(is_sign_in || session::is_same(submission.get("csrf"), &cx.csrf_token)) {
            let text = "The form came from another site or an earlier session, so nothing was changed. Open its page \
                        again, and repeat your input.";
            return Err(ApiError::new(ErrorCode::ACCESS_DENIED, text));
        }
        cx.submission = Some(submission);
    }
    let _turn = if is_sign_in { None } else { form::admit(cx).await };
    match cx.path {
        "/sign-in" | "/link" => session::sign_in(cx).boxed(),
        "/sso" | "/callback" => sign_on::serve(cx, &head.headers).boxed(),
        "/sign-out" => session::sign_out(cx, token.unwrap_or_default()).boxed(),
        "" => overview::show(cx).boxed(),
        "/repositories" => repository_list::list(cx).boxed(),
        "/repositories/usage" => usage::list(cx).boxed(),
        "/repositories/usage/limit" => usage::set_limit(cx).boxed(),
        "/repositories/lifecycle" => lifecycle::prefixes::list(cx).boxed(),
        "/repositories/lifecycle/edit" => lifecycle::prefixes::edit(cx).boxed(),
        "/repositories/lifecycle/delete" => lifecycle::prefixes::delete(cx).boxed(),
        "/repositories/create" => repositories::create(cx).boxed(),
        "/repositories/blocks" => blocks::list(cx).boxed(),
        "/repositories/unblock" => blocks::unblock(cx).boxed(),
        "/repository" => images::list(cx).boxed(),
        "/repository/settings" => repositories::edit(cx).boxed(),
        "/repository/delete" => repositories::delete(cx).boxed(),
        "/repository/permissions" => permissions::edit_repository(cx).boxed(),
        "/repository/permissions/delete" => permissions::delete_repository(cx).boxed(),
        "/repository/lifecycle" => lifecycle::edit(cx).boxed(),
        "/repository/lifecycle/delete" => lifecycle::delete(cx).boxed(),
        "/repository/lifecycle/rules" => lifecycle::rules::list(cx).boxed(),
        "/repository/lifecycle/rules/create" | "/repository/lifecycle/rules/edit" => lifecycle::rules::edit(cx).boxed(),
        "/repository/lifecycle/rules/delete" => lifecycle::rules::delete(cx).boxed(),
        "/repository/scanning" => repository_scanning::show(cx).boxed(),
        "/repository/pulls" => pulls::of_repository(cx).boxed(),
        "/image" => image::show(cx).boxed(),
        "/image/artifacts" => image::artifacts(cx).boxed(),
        "/image/delete" => images::delete(cx).boxed(),
        "/image/block" => blocks::block(cx).boxed(),
        "/image/findings" => findings::of_image(cx).boxed(),
        "/image/packages" => image_content::packages(cx).boxed(),
        "/image/manifest" => image_content::manifest(cx).boxed(),
        "/image/pulls" => pulls::of_image(cx).boxed(),
        "/image/scan" => findings::start_scan(cx).boxed(),
        "/image/sbom" => findings::download_sbom(cx).boxed(),
        "/pulls" => pulls::list(cx).boxed(),
        "/findings" => affected::by_vulnerability(cx).boxed(),
        "/findings/packages" => affected::by_package(cx).boxed(),
        "/findings/scan" => affected::scan(cx).boxed(),
        "/registry/permissions" => permissions::edit_registry(cx).boxed(),
        "/registry/permissions/delete" => permissions::delete_registry(cx).boxed(),
        "/registry/cache-rules" => cache_rules::list(cx).boxed(),
        "/registry/cache-rules/create" => cache_rules::create(cx).boxed(),
        "/registry/cache-rules/edit" => cache_rules::edit(cx).boxed(),
        "/registry/cache-rules/delete" => cache_rules::delete(cx).boxed(),
        "/registry/secrets" => secrets::list(cx).boxed(),
        "/registry/secrets/create" => secrets::create(cx).boxed(),
        "/registry/secrets/edit" => secrets::replace(cx).boxed(),
        "/registry/secrets/delete" => secrets::delete(cx).boxed(),
        "/registry/secrets/restore" => secrets::restore(cx).boxed(),
        "/registry/templates" => templates::list(cx).boxed(),
        "/registry/templates/create" => templates::create(cx).boxed(),
        "/registry/templates/edit" => templates::edit(cx).boxed(),
        "/registry/templates/delete" => templates::delete(cx).boxed(),
        "/registry/replication" => replication::list(cx).boxed(),
        "/registry/replication/create" | "/registry/replication/edit" => replication::edit(cx).boxed(),
        "/registry/replication/delete" => replication::delete(cx).boxed(),
        "/registry/replication/remotes/create" => remotes::create(cx).boxed(),
        "/registry/replication/remotes/delete" => remotes::delete(cx).boxed(),
        "/registry/migrations" => migrations::list(cx).boxed(),
        "/registry/migrations/show" => migrations::show(cx).boxed(),
        "/registry/migrations/create" => migrations::form::create(cx).boxed(),
        "/registry/migrations/delete" => migrations::form::delete(cx).boxed(),
        "/registry/scanning" => scanning::edit(cx).boxed(),
        "/registry/scanning/delete" => scanning::delete(cx).boxed(),
        "/registry/signing" => signing::show(cx).boxed(),
        "/registry/signing/create" | "/registry/signing/edit" => signing::edit(cx).boxed(),
        "/registry/signing/delete" => signing::delete(cx).boxed(),
        "/registry/signing/profiles/create" => signing::profiles::create(cx).boxed(),
        "/registry/signing/profiles/show" => signing::profiles::show(cx).boxed(),
        "/registry/signing/profiles/cancel" => signing::profiles::cancel(cx).boxed(),
        "/registry/signing/profiles/revoke" => signing::profiles::revoke(cx).boxed(),
        "/registry/gates" => gates::list(cx).boxed(),
        "/registry/gates/create" => gates::create(cx).boxed(),
        "/registry/gates/edit" => gates::edit(cx).boxed(),
        "/registry/gates/delete" => gates::delete(cx).boxed(),
        "/registry/gates/accept" => gates::acceptances::accept(cx).boxed(),
        "/registry/gates/revoke" => gates::acceptances::revoke(cx).boxed(),
        "/registry/gates/signers/add" => gates::signers::add(cx).boxed(),
        "/registry/gates/signers/remove" => gates::signers::remove(cx).boxed(),
        "/registry/gates/signers/root" => gates::signers::edit_root(cx).boxed(),
        "/teams" => teams::list(cx).boxed(),
        "/teams/show" => teams::show(cx).boxed(),
        "/teams/create" => team_form::create(cx).boxed(),
        "/teams/edit" => team_form::edit(cx).boxed(),
        "/teams/delete" => teams::delete(cx).boxed(),
        "/identities" => identities::first_tab(cx).boxed(),
        "/identities/users" => identities::users(cx).boxed(),
        "/identities/users/show" => identities::show_user(cx).boxed(),
        "/identities/roles" => identities::roles(cx).boxed(),
        "/identities/roles/show" => identities::show_role(cx).boxed(),
        "/identities/robots" => robots::list(cx).boxed(),
        "/identities/robots/show" => robots::show(cx).boxed(),
        "/identities/robots/create" => robots::create(cx).boxed(),
        "/identities/robots/delete" => robots::delete(cx).boxed(),
        "/identities/keys" => keys::list(cx).boxed(),
        "/identities/keys/create" => keys::create(cx).boxed(),
        "/identities/keys/enable" | "/identities/keys/disable" | "/identities/keys/delete" => keys::change(cx).boxed(),
        "/rollouts" => rollouts::list(cx).boxed(),
        "/rollouts/warm" => rollouts::warm(cx).boxed(),
        "/cluster" => cluster::show(cx).boxed(),
        "/cluster/backups" => backups::list(cx).boxed(),
        "/cluster/recovery" => cluster::recovery(cx).boxed(),
        "/events" => events::list(cx).boxed(),
        "/audit" => audit::list(cx).boxed(),
        "/explain" => explain::show(cx).boxed(),
        _ => return Err(ApiError::new(ErrorCode::RESOURCE_NOT_FOUND, "The console has no page at this address.")),
    }
    .await
}
