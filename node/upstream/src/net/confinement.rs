//! Keeps tests on this machine. The connector calls this module after the destination rules have allowed a name or an
//! address, so a test sends nothing away even if those rules are broken.
//!
//! Only builds for tests contain this module. In them it applies to every program except one named `flotilla`, which is
//! what a developer or a container runs. Setting [`RECORD_VARIABLE`] confines that program too.
//!
//! A refusal is recorded, and then aborts the process. An error or a panic could pass for an unreachable upstream.

#[cfg(test)]
use std::cell::RefCell;
use std::{
    env,
    fs::OpenOptions,
    io::{self, Write},
    net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket},
    path::Path,
    sync::LazyLock,
};

/// The environment variable that names the file to which refusals are appended.
const RECORD_VARIABLE: &str = "FLOTILLA_TEST_REFUSALS";
/// The upstreams that a node allows by default. In tests they resolve to [`CLOSED_PORT`], unless they have a base URL.
const BUILT_IN_UPSTREAMS: [&str; 13] = [
    "cgr.dev",
    "gcr.io",
    "ghcr.io",
    "lscr.io",
    "mcr.microsoft.com",
    "nvcr.io",
    "public.ecr.aws",
    "quay.io",
    "registry-1.docker.io",
    "registry.access.redhat.com",
    "registry.gitlab.com",
    "registry.k8s.io",
    "registry.redhat.io",
];
const CLOSED_PORT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 1);
/// A loopback address that counts as another machine's, so that a refusal can be tested without any risk.
const PRETENDED_FOREIGN: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 255, 0, 1));

static IS_CONFINED: LazyLock<bool> = LazyLock::new(|| {
    env::var_os(RECORD_VARIABLE).is_some() || !env::current_exe().is_ok_and(|program| is_real_program(&program))
});

fn is_real_program(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name == "flotilla" || name == "flotilla (deleted)")
}

/// Returns the addresses of `host` without asking a name server, or `None` if the system may resolve it.
pub(super) fn resolve(host: &str) -> Option<io::Result<Vec<SocketAddr>>> {
    if !*IS_CONFINED || host == "localhost" {
        return None;
    }
    Some(match host.rsplit('.').next() {
        _ if BUILT_IN_UPSTREAMS.contains(&host) => Ok(vec![CLOSED_PORT]),
        // These top-level domains never exist (RFC 2606).
        Some("example" | "invalid" | "test") => Err(io::Error::other("the name has no address")),
        _ => Err(refuse(host)),
    })
}

/// Checks that all `addresses` are this machine's.
pub(super) fn check(addresses: &[SocketAddr]) -> io::Result<()> {
    match addresses.iter().find(|address| *IS_CONFINED && !is_on_this_machine(address.ip(), source_for)) {
        Some(address) => Err(refuse(&address.to_string())),
        None => Ok(()),
    }
}

/// Returns whether `ip` is a loopback address, or is reached over a link between the tests' network namespaces. Those
/// links use 198.18.0.0/15 at both ends.
fn is_on_this_machine(ip: IpAddr, source_for: impl FnOnce(IpAddr) -> Option<IpAddr>) -> bool {
    let is_test_link = |ip: IpAddr| matches!(ip, IpAddr::V4(ip) if matches!(ip.octets(), [198, 18 | 19, ..]));
    match ip.to_canonical() {
        PRETENDED_FOREIGN => false,
        ip => ip.is_loopback() || (is_test_link(ip) && source_for(ip).is_some_and(is_test_link)),
    }
}

/// Returns the address from which the kernel would send to `ip`. Connecting a UDP socket sends nothing.
fn source_for(ip: IpAddr) -> Option<IpAddr> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).ok()?;
    socket.connect((ip, 1)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// Records the refusal of `destination`, and aborts. It returns only on a thread that has a `Refusals`.
fn refuse(destination: &str) -> io::Error {
    let line = format!("a test tried to reach {destination}, which is not on this machine\n");
    #[cfg(test)]
    if COLLECTED.with_borrow_mut(|all| all.as_mut().map(|all| all.push(destination.to_owned())).is_some()) {
        return io::Error::other(line);
    }
    // Write directly, because the test harness would lose captured output at the abort.
    let _ = io::stderr().write_all(line.as_bytes());
    if let Some(path) = env::var_os(RECORD_VARIABLE) {
        let file = OpenOptions::new().create(true).append(true).open(path);
        let _ = file.and_then(|mut file| file.write_all(line.as_bytes()));
    }
    std::process::abort()
}

#[cfg(test)]
thread_local! {
    static COLLECTED: RefCell<Option<Vec<String>>> = const { RefCell::new(None) };
}

/// Collects this thread's refusals in place of the abort. Dropping it fails the test if any was not taken.
#[cfg(test)]
pub(crate) struct Refusals(());

#[cfg(test)]
impl Refusals {
    pub(crate) fn collect() -> Self {
        COLLECTED.set(Some(Vec::new()));
        Self(())
    }

    pub(crate) fn take(&self) -> Vec<String> {
        COLLECTED.replace(Some(Vec::new())).unwrap_or_default()
    }

    #[track_caller]
    pub(crate) fn assert_none(self) {
        let refused = self.take();
        assert!(refused.is_empty(), "the destination rules must stop these before the connector dials: {refused:?}");
    }
}

#[cfg(test)]
impl Drop for Refusals {
    fn drop(&mut self) {
        let left = COLLECTED.take().unwrap_or_default();
        assert!(left.is_empty() || std::thread::panicking(), "the test must not try to reach {left:?}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_loopback_and_the_links_of_tests_are_on_this_machine() {
        for (ip, source, expected) in [
            ("127.0.0.1", None, true),
            ("127.9.9.9", None, true),
            ("::1", None, true),
            ("::ffff:127.0.0.1", None, true),
            ("198.18.0.1", Some("198.18.0.2"), true),
            ("198.19.4.254", Some("198.19.4.1"), true),
            // Without such a link, the default route would carry the packet away.
            ("198.18.0.1", Some("192.168.1.2"), false),
            ("198.18.0.1", None, false),
            ("169.254.169.254", Some("198.18.0.2"), false),
            ("::ffff:169.254.169.254", None, false),
            ("10.0.0.1", Some("10.0.0.2"), false),
            ("1.1.1.1", None, false),
            ("fe80::1", None, false),
            ("127.255.0.1", None, false),
        ] {
            let source_for = |_| source.map(|source: &str| source.parse().unwrap());
            assert_eq!(is_on_this_machine(ip.parse().unwrap(), source_for), expected, "{ip} from {source:?}");
        }
    }

    #[test]
    fn no_name_but_localhost_is_left_to_the_system() {
        let refusals = Refusals::collect();
        assert!(resolve("localhost").is_none());
        assert_eq!(resolve("quay.io").unwrap().unwrap(), [CLOSED_PORT]);
        for host in ["registry.example", "a.invalid", "registry.test", "example.com", "localhost.example.com"] {
            assert!(resolve(host).unwrap().is_err(), "{host}");
        }
        assert_eq!(refusals.take(), ["example.com", "localhost.example.com"]);
    }

    #[test]
    fn every_program_but_the_real_one_is_confined() {
        assert!(is_real_program(Path::new("/usr/local/bin/flotilla")));
        for path in ["debug/flotilla-under-test", "debug/deps/flotilla-0123456789abcdef", "flotilla/it"] {
            assert!(!is_real_program(Path::new(path)), "{path}");
        }
    }
}
