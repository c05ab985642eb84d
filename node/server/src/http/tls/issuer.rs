//! Issues the node's TLS certificate from the cluster's own authority when `http.tls` is `"internal"`. The certificate
//! covers every name that clients may use for this node, is kept only in memory, and is renewed without a restart.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use flotilla_admin::Authorities;
use flotilla_base::{Timestamp, causes};
use flotilla_runtime::{Host, Period, Periodic, Published};
use tokio::time::sleep;

use super::Certificates;
use crate::http::reloadable::ReloadableSettings;

/// How long before its expiry a certificate is renewed. Certificates are valid for 90 days.
const RENEW_BEFORE: Duration = Duration::from_secs(30 * 24 * 3600);
/// If the clock is set back by more than this, a new certificate is issued. A certificate is valid only from one hour
/// before it was issued. If the clock went back past that time, clients would reject it as not yet valid.
const MAX_CLOCK_SETBACK: Duration = Duration::from_secs(30 * 60);
/// How often to check the certificate and to retry a failed issuance. Short, because clients cannot connect until the
/// first certificate exists.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Issues and renews this node's TLS certificate.
pub(in crate::http) struct CertificateIssuer {
    certificates: Arc<Certificates>,
    authorities: Authorities,
    host: Host,
    served: Option<CurrentCertificate>,
    /// The authority's certificate at the last check.
    authority: Option<Vec<u8>>,
}

struct CurrentCertificate {
    names: BTreeSet<String>,
    /// The authority's certificate just before the issuance.
    authority: Option<Vec<u8>>,
    issued_at: Timestamp,
    not_after: Timestamp,
}

impl CertificateIssuer {
    /// Makes one attempt to issue the first certificate.
    pub(in crate::http) async fn start(
        certificates: Arc<Certificates>,
        authorities: Authorities,
        host: Host,
        names: &BTreeSet<String>,
    ) -> Self {
        let mut issuer = Self { certificates, authorities, host, served: None, authority: None };
        issuer.renew_if_needed(names).await;
        issuer
    }

    /// Renews the certificate whenever needed, until the node stops.
    pub(in crate::http) async fn run(mut self, mut settings: Published<ReloadableSettings>) {
        let drain = self.host.tasks.drain();
        let mut job = Periodic::begin(&self.host, "http_certificate", Period::of(CHECK_INTERVAL));
        loop {
            tokio::select! {
                () = drain.begun() => return,
                // A reload may have changed the host names. Once the server is dropped, `changed()` returns `None`,
                // which disables this branch.
                Some(_) = settings.changed() => {}
                () = self.authorities.http_issuer_changed(self.authority.as_deref()) => {}
                () = sleep(CHECK_INTERVAL) => {}
            }
            if self.renew_if_needed(&settings.load().names).await {
                job.succeeded();
            }
        }
    }

    /// Returns whether the certificate is now current.
    async fn renew_if_needed(&mut self, names: &BTreeSet<String>) -> bool {
        let now = self.host.clock.now();
        self.authority = self.authorities.http_issuer();
        if self
            .served
            .as_ref()
            .is_some_and(|served| served.authority == self.authority && served.is_current(names, now))
        {
            return true;
        }
        let issued = self.authorities.certify_server(names.iter().cloned().collect()).await;
        let served = issued.map_err(|error| causes(&error)).and_then(|issued| {
            self.certificates.serve(&issued).map_err(|error| causes(&error))?;
            Ok(issued.not_after)
        });
        match served {
            Ok(not_after) => {
                tracing::info!(?names, "issued a TLS certificate from the cluster's authority");
                let authority = self.authority.clone();
                self.served = Some(CurrentCertificate { names: names.clone(), authority, issued_at: now, not_after });
                true
            }
            Err(error) => {
                let is_trusted = self.served.is_some();
                tracing::warn!(error, is_trusted, "failed to issue a TLS certificate; will retry");
                false
            }
        }
    }
}

impl CurrentCertificate {
    fn is_current(&self, names: &BTreeSet<String>, now: Timestamp) -> bool {
        let is_in_date = self.issued_at <= now.plus(MAX_CLOCK_SETBACK) && now.plus(RENEW_BEFORE) < self.not_after;
        self.names == *names && is_in_date
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_is_replaced_if_near_expiry_not_yet_valid_or_for_other_names() {
        let names = |names: &[&str]| names.iter().map(|&name| name.to_owned()).collect::<BTreeSet<_>>();
        let day = |day: u64| Timestamp(day * 24 * 3600 * 1000);
        let served =
            CurrentCertificate { names: names(&["n1"]), authority: None, issued_at: day(1), not_after: day(91) };
        for (now, called, is_good) in [
            (1, &["n1"][..], true),
            (60, &["n1"], true),
            (61, &["n1"], false),
            (0, &["n1"], false),
            (1, &["n1", "n2"], false),
            (1, &[], false),
        ] {
            assert_eq!(served.is_current(&names(called), day(now)), is_good, "{called:?} on day {now}");
        }
    }
}
