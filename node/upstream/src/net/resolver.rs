use std::{fmt, io, net::SocketAddr};
#[cfg(test)]
use std::{net::IpAddr, sync::Arc};

/// Maximum number of addresses tried for one name.
const MAX_ADDRESSES: usize = 8;

/// A function that returns the addresses of a name.
#[cfg(test)]
pub type ResolveFn = dyn Fn(&str) -> Vec<IpAddr> + Send + Sync;

/// The way in which host names are resolved.
#[derive(Clone, Default)]
pub enum Resolver {
    #[default]
    System,
    /// A custom function for tests and simulations. Like the system's resolver, it is called for each connection.
    #[cfg(test)]
    Scripted(Arc<ResolveFn>),
}

impl Resolver {
    pub(crate) async fn resolve(&self, host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
        #[cfg(any(test, feature = "test-support"))]
        if matches!(self, Self::System)
            && let Some(answer) = super::confinement::resolve(host)
        {
            return answer;
        }
        let found: Vec<_> = match self {
            Self::System => tokio::net::lookup_host((host, port)).await?.take(MAX_ADDRESSES).collect(),
            #[cfg(test)]
            Self::Scripted(script) => script(host).into_iter().map(|ip| SocketAddr::new(ip, port)).collect(),
        };
        if found.is_empty() { Err(io::Error::other("the name has no address")) } else { Ok(found) }
    }
}

impl fmt::Debug for Resolver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::System => "System",
            #[cfg(test)]
            Self::Scripted(_) => "Scripted",
        })
    }
}
