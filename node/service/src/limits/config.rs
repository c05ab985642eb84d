use flotilla_base::ByteLen;
use serde::{Deserialize, Deserializer, de};

/// The `[limits]` section of the configuration: rate limits on the upstream work that callers cause. Cached content is
/// never limited.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LimitsConfig {
    /// IPv4 callers in the same network share their rate limits. This is the prefix length of such a network. Default:
    /// 24, since one customer rarely has a larger network.
    #[serde(deserialize_with = "prefix::<_, 32>")]
    pub ipv4_prefix: u8,
    /// The prefix length by which IPv6 callers are grouped into one source. Default: 56, the usual allocation for one
    /// customer.
    #[serde(deserialize_with = "prefix::<_, 128>")]
    pub ipv6_prefix: u8,
    /// The limits for each source network of anonymous callers.
    pub anonymous: CallerLimits,
    /// The limits for each authenticated principal.
    #[serde(deserialize_with = "principal")]
    pub principal: CallerLimits,
}

/// The per-minute limits of one caller. A caller may use a whole minute's allowance at once.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct CallerLimits {
    /// Maximum number of upstream requests for manifests and blobs that one caller may cause. For scale, pulling 200
    /// images into a new cluster takes about 2,500. If several callers request the same item, only the first is
    /// charged.
    pub misses_per_minute: Rate,
    /// Maximum number of pulls from repositories that do not exist yet. Such a pull can create the repository.
    pub new_repositories_per_minute: Rate,
    /// Maximum number of times that cached tags are checked against their upstream. Above this limit, the cached image
    /// is served without a check.
    pub revalidations_per_minute: Rate,
    /// Bytes of blobs fetched from upstreams. The default exceeds what a 10 Gbit/s link can deliver.
    pub upstream_bytes_per_minute: Rate,
}

/// An allowance per minute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rate {
    Unlimited,
    /// This many per minute. Zero allows nothing.
    PerMinute(u64),
}

impl LimitsConfig {
    const ANONYMOUS: CallerLimits = CallerLimits {
        misses_per_minute: Rate::PerMinute(6_000),
        new_repositories_per_minute: Rate::PerMinute(600),
        revalidations_per_minute: Rate::PerMinute(6_000),
        upstream_bytes_per_minute: Rate::PerMinute(120 << 30),
    };

    /// The defaults for principals. They are higher, because an entire fleet may share one principal.
    const PRINCIPAL: CallerLimits = CallerLimits {
        misses_per_minute: Rate::PerMinute(60_000),
        new_repositories_per_minute: Rate::PerMinute(6_000),
        revalidations_per_minute: Rate::PerMinute(60_000),
        upstream_bytes_per_minute: Rate::PerMinute(1_200 << 30),
    };
}

impl Default for LimitsConfig {
    fn default() -> Self {
        Self { ipv4_prefix: 24, ipv6_prefix: 56, anonymous: Self::ANONYMOUS, principal: Self::PRINCIPAL }
    }
}

impl Default for CallerLimits {
    fn default() -> Self {
        LimitsConfig::ANONYMOUS
    }
}

impl<'de> Deserialize<'de> for Rate {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(untagged)]
        enum Text {
            Number(u64),
            Text(String),
        }
        match Text::deserialize(deserializer)? {
            Text::Number(number) => Ok(Self::PerMinute(number)),
            Text::Text(text) if text == "unlimited" => Ok(Self::Unlimited),
            Text::Text(text) => {
                let size: ByteLen = text.parse().map_err(|_| {
                    de::Error::custom(format!("'{text}' is neither a number, nor a size, nor \"unlimited\""))
                })?;
                Ok(Self::PerMinute(size.0))
            }
        }
    }
}

fn prefix<'de, D: Deserializer<'de>, const MAX: u8>(deserializer: D) -> Result<u8, D::Error> {
    let prefix = u8::deserialize(deserializer)?;
    if prefix > MAX {
        return Err(de::Error::custom(format!("a prefix of {prefix} bits; at most {MAX}")));
    }
    Ok(prefix)
}

/// Deserializes `[limits.principal]`. Missing keys get the defaults for principals, not those for anonymous callers.
fn principal<'de, D: Deserializer<'de>>(deserializer: D) -> Result<CallerLimits, D::Error> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Overrides {
        misses_per_minute: Option<Rate>,
        new_repositories_per_minute: Option<Rate>,
        revalidations_per_minute: Option<Rate>,
        upstream_bytes_per_minute: Option<Rate>,
    }
    let overrides = Overrides::deserialize(deserializer)?;
    let default = LimitsConfig::PRINCIPAL;
    Ok(CallerLimits {
        misses_per_minute: overrides.misses_per_minute.unwrap_or(default.misses_per_minute),
        new_repositories_per_minute: overrides
            .new_repositories_per_minute
            .unwrap_or(default.new_repositories_per_minute),
        revalidations_per_minute: overrides.revalidations_per_minute.unwrap_or(default.revalidations_per_minute),
        upstream_bytes_per_minute: overrides.upstream_bytes_per_minute.unwrap_or(default.upstream_bytes_per_minute),
    })
}
