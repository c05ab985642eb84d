//! Sends requests to an identity provider. Unlike a node, a provider is often on the internet, so proxies apply.
//!
//! Invariant: plain HTTP is used only on this machine, and no redirect is followed.

use std::{error::Error, path::PathBuf, time::Duration};

use bytes::Bytes;
use flotilla_base::causes;
use flotilla_tls::TrustStore;
use http::{Request, Response, Uri, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::{
    client::{
        legacy::{
            Client,
            connect::{Connect, HttpConnector, proxy::Tunnel},
        },
        proxy::matcher::{Intercept, Matcher},
    },
    rt::TokioExecutor,
};
use rustls::ClientConfig;
use url::{Host, Url, form_urlencoded};

use crate::{
    client::transport::{TransportError, is_tls_error, roots},
    error::CliError,
    settings::Environment,
};

const TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum bytes of a reply. Discovery documents and tokens have a few thousand.
const MAX_REPLY_BYTES: usize = 1 << 20;

type Failure = Box<dyn Error + Send + Sync>;

pub(super) struct ProviderHttp<'a> {
    environment: &'a Environment,
    ca_file: Option<&'a PathBuf>,
}

impl<'a> ProviderHttp<'a> {
    pub(super) fn new(environment: &'a Environment, ca_file: Option<&'a PathBuf>) -> Self {
        Self { environment, ca_file }
    }

    pub(super) async fn get(&self, url: &Url) -> Result<Response<Bytes>, CliError> {
        self.send(url, Request::get(url.as_str()), String::new()).await
    }

    pub(super) async fn post(&self, url: &Url, form: &[(&str, &str)]) -> Result<Response<Bytes>, CliError> {
        let request = Request::post(url.as_str()).header(header::CONTENT_TYPE, "application/x-www-form-urlencoded");
        let body = form_urlencoded::Serializer::new(String::new()).extend_pairs(form).finish();
        self.send(url, request, body).await
    }

    async fn send(&self, url: &Url, head: http::request::Builder, body: String) -> Result<Response<Bytes>, CliError> {
        let origin = url.origin().ascii_serialization();
        let failed = |why: String| CliError::Outcome(format!("no answer from the identity provider {origin}: {why}"));
        let request = head
            .header(header::ACCEPT, "application/json")
            .header(header::USER_AGENT, concat!("flotilla/", env!("CARGO_PKG_VERSION")))
            .body(Full::from(body))
            .map_err(|error| failed(error.to_string()))?;
        let roots = if url.scheme() == "https" { roots(self.ca_file)? } else { TrustStore::default() };
        let tls = roots.into_client_config().map_err(TransportError::Tls)?;
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        let direct = with_tls(tls.clone(), tcp);
        let proxy = if is_loopback(url) { None } else { self.proxy(request.uri())? };
        let route = proxy.as_ref().map(|proxy| format!(" (through the proxy {})", proxy.uri())).unwrap_or_default();
        let reply = async {
            let Some(proxy) = proxy else { return exchange(direct, request).await };
            let mut tunnel = Tunnel::new(proxy.uri().clone(), direct);
            if let Some(login) = proxy.basic_auth() {
                tunnel = tunnel.with_auth(login.clone());
            }
            exchange(with_tls(tls, tunnel), request).await
        };
        match tokio::time::timeout(TIMEOUT, Box::pin(reply)).await {
            Ok(Ok(reply)) => Ok(reply),
            Ok(Err(error)) if is_tls_error(&*error) => Err(failed(format!(
                "{}{route}; give --ca-file if a private CA issued its certificate",
                causes(&*error)
            ))),
            Ok(Err(error)) => Err(failed(format!("{}{route}", causes(&*error)))),
            Err(_) => Err(failed(format!("{} s have passed{route}", TIMEOUT.as_secs()))),
        }
    }

    /// Returns the proxy for `uri`, from the variables that curl reads.
    fn proxy(&self, uri: &Uri) -> Result<Option<Intercept>, CliError> {
        let first = |names: &[&'static str]| names.iter().find_map(|name| Some((*name, self.environment.get(name)?)));
        let Some((name, value)) = first(&["https_proxy", "HTTPS_PROXY", "all_proxy", "ALL_PROXY"]) else {
            return Ok(None);
        };
        let exceptions = first(&["no_proxy", "NO_PROXY"]).map_or("", |(_, value)| value);
        // The matcher treats an invalid proxy like an exception, so test the exceptions with a valid one.
        if Matcher::builder().https("http://proxy").no(exceptions).build_lossy().intercept(uri).is_none() {
            return Ok(None);
        }
        match Matcher::builder().https(value).build_lossy().intercept(uri) {
            Some(proxy) if matches!(proxy.uri().scheme_str(), Some("http" | "https")) => Ok(Some(proxy)),
            // The value is not quoted, because it may contain a password.
            _ => Err(CliError::Usage(format!("{name} must be the http:// or https:// URL of a proxy"))),
        }
    }
}

/// Parses a URL of the provider, which `name` describes. Its text is then printable ASCII.
pub(super) fn secure_url(name: &str, text: &str, allows_loopback: bool) -> Result<Url, CliError> {
    let is_secure =
        |url: &Url| url.scheme() == "https" || (url.scheme() == "http" && allows_loopback && is_loopback(url));
    let has_login = |url: &Url| !url.username().is_empty() || url.password().is_some();
    let url = Url::parse(text).ok().filter(|url| is_secure(url) && !has_login(url));
    url.ok_or_else(|| CliError::Outcome(format!("the identity provider's {name} is not a plain https:// URL")))
}

pub(super) fn is_loopback(url: &Url) -> bool {
    match url.host() {
        Some(Host::Domain(name)) => name == "localhost",
        Some(Host::Ipv4(address)) => address.is_loopback(),
        Some(Host::Ipv6(address)) => address.is_loopback(),
        None => false,
    }
}

fn with_tls<C>(tls: ClientConfig, connector: C) -> HttpsConnector<C> {
    HttpsConnectorBuilder::new().with_tls_config(tls).https_or_http().enable_http1().wrap_connector(connector)
}

async fn exchange(
    connector: impl Connect + Clone + Send + Sync + 'static,
    request: Request<Full<Bytes>>,
) -> Result<Response<Bytes>, Failure> {
    let (head, body) = Client::builder(TokioExecutor::new()).build(connector).request(request).await?.into_parts();
    Ok(Response::from_parts(head, Limited::new(body, MAX_REPLY_BYTES).collect().await?.to_bytes()))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use tokio::{
        io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
        net::TcpListener,
    };

    use super::*;
    use crate::settings::tests::environment;

    #[test]
    fn plain_http_is_only_for_this_machine() {
        for url in ["https://id.example/a?b", "http://127.0.0.1:1", "http://[::1]:1", "http://localhost"] {
            assert!(secure_url("issuer", url, true).is_ok(), "{url}");
        }
        for url in ["http://id.example", "http://localhost.example", "https://a@id.example", "file:///a", "a", ""] {
            assert!(secure_url("issuer", url, true).is_err(), "{url}");
        }
        assert!(secure_url("token_endpoint", "http://127.0.0.1:1", false).is_err());
    }

    #[test]
    fn exceptions_apply_and_an_unusable_proxy_is_not_bypassed() {
        let proxy = |variables: &[(&str, &str)]| {
            let environment = environment(Path::new("/"), variables);
            let found = ProviderHttp::new(&environment, None).proxy(&Uri::from_static("https://id.example/"));
            found.map(|proxy| proxy.map(|proxy| proxy.uri().to_string())).map_err(|error| error.to_string())
        };
        assert_eq!(proxy(&[("HTTPS_PROXY", "proxy:3128")]), Ok(Some("http://proxy:3128/".into())));
        assert_eq!(proxy(&[("HTTPS_PROXY", "socks5://proxy"), ("no_proxy", "a, .example")]), Ok(None));
        for value in ["socks5://proxy", "http://a b"] {
            assert_eq!(
                proxy(&[("ALL_PROXY", value)]),
                Err("ALL_PROXY must be the http:// or https:// URL of a proxy".into())
            );
        }
    }

    #[tokio::test]
    async fn a_proxy_gets_its_password_and_the_error_does_not() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let environment = environment(Path::new("/"), &[("HTTPS_PROXY", &format!("http://me:hunter2@{address}"))]);
        let (http, url) = (ProviderHttp::new(&environment, None), Url::parse("https://id.invalid/").unwrap());
        let (reply, head) = tokio::join!(http.get(&url), async {
            let (mut stream, mut head) = (BufReader::new(listener.accept().await.unwrap().0), String::new());
            while stream.read_line(&mut head).await.unwrap() > 2 {}
            stream.write_all(b"HTTP/1.1 403 Forbidden\r\n\r\n").await.unwrap();
            head
        });
        assert!(head.starts_with("CONNECT id.invalid:443 ") && head.contains("Basic bWU6aHVudGVyMg=="), "{head}");
        let error = reply.unwrap_err().chain();
        assert!(
            error.contains(&format!("through the proxy http://{address}")) && !error.contains("hunter2"),
            "{error}"
        );
    }
}
