//! The `http.tls` setting.

use std::{fmt, path::PathBuf};

use serde::{
    Deserialize, Deserializer,
    de::{Error, MapAccess, Unexpected, Visitor, value::MapAccessDeserializer},
};

/// The source of the server's TLS certificate.
#[derive(Clone, Debug)]
pub enum TlsConfig {
    /// `"internal"`: certificates are issued by the cluster's own certificate authority for HTTPS.
    Internal,
    Files(TlsFiles),
}

/// The paths of a certificate and its key, both in PEM format.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TlsFiles {
    /// The server certificate, followed by any intermediate certificates.
    pub cert_file: PathBuf,
    pub key_file: PathBuf,
}

const INTERNAL: &str = "internal";

/// Implemented by hand instead of as an untagged enum, so that the error for an unknown key names that key.
impl<'de> Deserialize<'de> for TlsConfig {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct TlsConfigVisitor;

        impl<'de> Visitor<'de> for TlsConfigVisitor {
            type Value = TlsConfig;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("\"internal\", or cert_file and key_file")
            }

            fn visit_str<E: Error>(self, text: &str) -> Result<TlsConfig, E> {
                match text {
                    INTERNAL => Ok(TlsConfig::Internal),
                    _ => Err(E::invalid_value(Unexpected::Str(text), &self)),
                }
            }

            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<TlsConfig, A::Error> {
                TlsFiles::deserialize(MapAccessDeserializer::new(map)).map(TlsConfig::Files)
            }
        }

        deserializer.deserialize_any(TlsConfigVisitor)
    }
}
