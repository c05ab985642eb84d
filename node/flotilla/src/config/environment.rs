use std::{env, ffi::OsString};

use flotilla_base::Secret;
use flotilla_upstream::UpstreamConfig;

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

    /// Copies the proxy settings from the environment into `config`. Settings from the configuration file take
    /// precedence.
    pub fn apply_defaults(self, config: &mut UpstreamConfig) {
        config.https_proxy = config.https_proxy.take().or(self.https);
        config.http_proxy = config.http_proxy.take().or(self.http);
        config.no_proxy = config.no_proxy.take().or(self.no_proxy);
    }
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
    fn the_config_file_overrides_the_environment_and_can_disable_a_proxy() {
        let mut config = UpstreamConfig { https_proxy: Some(Secret::from(String::new())), ..UpstreamConfig::default() };
        read(&[("HTTPS_PROXY", "http://e:1"), ("HTTP_PROXY", "http://e:2"), ("NO_PROXY", "a")])
            .apply_defaults(&mut config);
        assert_eq!((text(&config.https_proxy), text(&config.http_proxy)), (Some(""), Some("http://e:2")));
        assert_eq!(config.no_proxy.unwrap(), ["a"]);
    }
}
