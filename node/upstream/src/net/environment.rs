//! Reads the usual proxy variables. They are often set for a whole machine and meant for other programs, so what the
//! node cannot use is skipped with a warning.

use std::{env, ffi::OsString};

use flotilla_base::Secret;
use url::Url;

use crate::UpstreamConfig;

/// The proxy settings from the usual environment variables. Lower-case names take precedence over upper-case ones.
#[derive(Debug, Default)]
pub struct EnvironmentProxies {
    https: Option<Secret>,
    http: Option<Secret>,
    no_proxy: Option<Vec<String>>,
}

impl EnvironmentProxies {
    /// Reads the proxy settings from this process's environment. It is called once, at startup.
    pub fn from_env() -> Self {
        Self::read(|name| env::var_os(name))
    }

    fn read(variable: impl Fn(&str) -> Option<OsString>) -> Self {
        // Ignore empty values. Also ignore values that are not UTF-8, because they cannot be a URL or a list of hosts.
        let text = |names: [&str; 2]| {
            let values = names.into_iter().filter_map(&variable).filter_map(|value| value.into_string().ok());
            values.map(|value| value.trim().to_owned()).find(|value| !value.is_empty())
        };
        let no_proxy = text(["no_proxy", "NO_PROXY"]);
        Self {
            https: text(["https_proxy", "HTTPS_PROXY"]).map(Secret::from),
            // It is safe to accept upper-case `HTTP_PROXY`. Some programs ignore it because a request header can set it
            // in a CGI script, but this program never runs as one.
            http: text(["http_proxy", "HTTP_PROXY"]).map(Secret::from),
            no_proxy: no_proxy.map(|list| {
                let entries = list.split(|c: char| c == ',' || c.is_whitespace());
                entries.filter(|entry| !entry.is_empty()).map(str::to_owned).collect()
            }),
        }
    }

    /// Copies the usable proxy settings from the environment into `config`. Settings from the configuration file take
    /// precedence. Returns a warning for each setting that was skipped.
    pub fn apply_defaults(self, config: &mut UpstreamConfig) -> Vec<String> {
        let mut warnings = Vec::new();
        for (name, configured, inherited) in
            [("HTTPS_PROXY", &mut config.https_proxy, self.https), ("HTTP_PROXY", &mut config.http_proxy, self.http)]
        {
            let Some(inherited) = inherited.filter(|_| configured.is_none()) else { continue };
            *configured = usable_proxy(inherited);
            if configured.is_none() {
                warnings.push(format!("{name} is ignored, because it is not the http:// or https:// URL of a proxy"));
            }
        }
        if let Some(entries) = self.no_proxy.filter(|_| config.no_proxy.is_none()) {
            let is_usable = |entry: &String| {
                UpstreamConfig { no_proxy: Some(vec![entry.clone()]), ..UpstreamConfig::default() }.check().is_ok()
            };
            let (usable, skipped): (Vec<_>, Vec<_>) = entries.into_iter().partition(is_usable);
            config.no_proxy = Some(usable);
            warnings.extend(skipped.iter().map(|entry| {
                // A URL may have a password before its host.
                let shown = entry.rsplit('@').next().unwrap_or_default();
                format!("'{shown}' in NO_PROXY is ignored, because it is not a domain, an address or a network")
            }));
        }
        warnings
    }

    /// Returns the warnings of [`Self::apply_defaults`], without changing `config`.
    pub fn warnings(self, config: &UpstreamConfig) -> Vec<String> {
        self.apply_defaults(&mut config.clone())
    }
}

/// Returns the proxy that `text` names, if the node can use it. As in curl, anything after the port is dropped.
fn usable_proxy(text: Secret) -> Option<Secret> {
    let without_path = text.expose_str().and_then(|text| Url::parse(text).ok()?.join("/").ok());
    let is_usable = |proxy: &Secret| {
        UpstreamConfig { http_proxy: Some(proxy.clone()), ..UpstreamConfig::default() }.check().is_ok()
    };
    [Some(text), without_path.map(|url| String::from(url).into())].into_iter().flatten().find(is_usable)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(variables: &[(&str, &str)]) -> EnvironmentProxies {
        EnvironmentProxies::read(|name| variables.iter().find(|(key, _)| *key == name).map(|(_, value)| value.into()))
    }

    fn text(secret: &Option<Secret>) -> Option<&str> {
        secret.as_ref().and_then(Secret::expose_str)
    }

    #[test]
    fn upper_and_lower_case_variables_are_read_and_no_proxy_is_split() {
        let proxies = read(&[
            ("HTTPS_PROXY", "http://upper:1"),
            ("https_proxy", "http://lower:1"),
            ("HTTP_PROXY", "http://upper:2"),
            ("http_proxy", ""),
            ("NO_PROXY", "a.example, .b.example  10.0.0.0/8,,"),
        ]);
        assert_eq!((text(&proxies.https), text(&proxies.http)), (Some("http://lower:1"), Some("http://upper:2")));
        assert_eq!(proxies.no_proxy.unwrap(), ["a.example", ".b.example", "10.0.0.0/8"]);
        let none = read(&[]);
        assert!(none.https.is_none() && none.http.is_none() && none.no_proxy.is_none());
    }

    #[test]
    fn unusable_values_are_skipped_and_the_rest_is_kept() {
        let variables = [
            ("HTTPS_PROXY", "socks5://me:hunter2@e:1"),
            ("HTTP_PROXY", "http://me:hunter2@e:2/path?x"),
            ("NO_PROXY", "a,10.*,<local>,http://me:hunter2@b,10.0.0.0/33,.c"),
        ];
        let mut config = UpstreamConfig::default();
        let warnings = read(&variables).apply_defaults(&mut config);
        assert!(warnings.len() == 5 && !warnings.concat().contains("hunter2"), "{warnings:?}");
        assert_eq!((text(&config.https_proxy), text(&config.http_proxy)), (None, Some("http://me:hunter2@e:2/")));
        assert_eq!(config.no_proxy.unwrap(), ["a", ".c"]);
    }

    #[test]
    fn the_config_file_overrides_the_environment_and_can_disable_a_proxy() {
        let mut config = UpstreamConfig { https_proxy: Some(Secret::from(String::new())), ..UpstreamConfig::default() };
        read(&[("HTTPS_PROXY", "http://e:1"), ("HTTP_PROXY", "http://e:2"), ("NO_PROXY", "a")])
            .apply_defaults(&mut config);
        assert_eq!((text(&config.https_proxy), text(&config.http_proxy)), (Some(""), Some("http://e:2")));
        assert_eq!(config.no_proxy.unwrap(), ["a"]);
    }
}
