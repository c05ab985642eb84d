use std::net::{IpAddr, Ipv4Addr};

use flotilla_base::RequestId;
use flotilla_registry::access::PrincipalArn;

use super::*;

fn limits(anonymous: CallerLimits) -> Limits {
    Limits::new(LimitsConfig { anonymous, ..LimitsConfig::default() }, &mut Registry::default())
}

fn one_miss() -> CallerLimits {
    CallerLimits { misses_per_minute: Rate::PerMinute(1), ..CallerLimits::default() }
}

fn caller(principal: PrincipalArn, source_ip: Option<IpAddr>) -> Caller {
    Caller { source_ip, ..Caller::internal(principal, RequestId(1)) }
}

fn from(address: &str) -> Caller {
    caller(PrincipalArn::anonymous(), Some(address.parse().unwrap()))
}

#[tokio::test]
async fn only_changed_rates_refill_the_buckets() {
    let config = |bytes| LimitsConfig {
        anonymous: CallerLimits { upstream_bytes_per_minute: Rate::PerMinute(bytes), ..CallerLimits::default() },
        ..LimitsConfig::default()
    };
    let limits = limits(config(1).anonymous);
    let payer = limits.payer(&from("192.0.2.1"));
    limits.charge_bytes(&payer, ByteLen(100));
    for (bytes, is_allowed) in [(1, false), (1000, true), (0, false)] {
        limits.set_config(&config(bytes));
        assert_eq!(limits.charge_miss(&payer, false).is_ok(), is_allowed, "{bytes}");
    }
}

#[tokio::test]
async fn addresses_of_one_network_share_a_bucket() {
    let limits = limits(one_miss());
    let key = |address| limits.payer(&from(address)).to_string();
    assert_eq!(key("192.0.2.77"), "192.0.2.0/24");
    assert_eq!(key("::ffff:192.0.2.1"), "192.0.2.0/24");
    assert_eq!(key("2001:db8:1:2fff:a::1"), "2001:db8:1:2f00::/56");
    assert_eq!(limits.payer(&caller(PrincipalArn("p".into()), None)).to_string(), "p");
    limits.charge_miss(&limits.payer(&from("192.0.2.1")), false).unwrap();
    for (address, is_spent) in [("192.0.2.99", true), ("::ffff:192.0.2.3", true), ("192.0.3.1", false)] {
        assert_eq!(limits.charge_miss(&limits.payer(&from(address)), false).is_err(), is_spent, "{address}");
    }
    // Callers without an address share one bucket of their own.
    let nowhere = limits.payer(&caller(PrincipalArn::anonymous(), None));
    assert!(limits.charge_miss(&nowhere, false).is_ok() && limits.charge_miss(&nowhere, false).is_err());
}

#[tokio::test]
async fn prefix_lengths_range_from_all_addresses_to_a_single_one() {
    let payer = |ipv4_prefix, ipv6_prefix, address| {
        let config = LimitsConfig { ipv4_prefix, ipv6_prefix, ..LimitsConfig::default() };
        Payer::of(&from(address), &config).to_string()
    };
    assert_eq!(payer(0, 0, "192.0.2.1"), "0.0.0.0/0");
    assert_eq!(payer(32, 0, "192.0.2.1"), "192.0.2.1/32");
    assert_eq!(payer(0, 0, "2001:db8::1"), "::/0");
    assert_eq!(payer(0, 128, "2001:db8::1"), "2001:db8::1/128");
}

#[tokio::test(start_paused = true)]
async fn a_miss_over_two_limits_reports_the_longer_wait() {
    let limits = limits(CallerLimits { upstream_bytes_per_minute: Rate::PerMinute(60), ..one_miss() });
    let payer = limits.payer(&from("192.0.2.1"));
    limits.charge_miss(&payer, false).unwrap();
    limits.charge_bytes(&payer, ByteLen(65));
    let limited = limits.charge_miss(&payer, false).unwrap_err();
    tokio::time::advance(limited.retry_after).await;
    assert_eq!(limits.charge_miss(&payer, false), Ok(()));
}

#[tokio::test(start_paused = true)]
async fn a_bucket_fills_with_time_and_is_forgotten_when_it_is_full() {
    let limits = limits(one_miss());
    let payer = limits.payer(&from("192.0.2.1"));
    limits.charge_miss(&payer, true).unwrap();
    let limited = limits.charge_miss(&payer, true).unwrap_err();
    assert_eq!((limited.what, limited.retry_after), (Limit::Misses, Duration::from_secs(60)));
    assert_eq!(limits.networks.len(), 1);
    tokio::time::advance(Duration::from_secs(61)).await;
    limits.charge_miss(&payer, false).unwrap();
    tokio::time::advance(Duration::from_secs(200)).await;
    for n in 0..=255 {
        // Touch every shard, which makes each one drop its full buckets.
        let _ = limits.charge_revalidation(&limits.payer(&from(&format!("10.0.{n}.1"))));
    }
    assert_eq!(limits.networks.len(), 256);
}

/// An attacker uses as many source networks as possible, either to get its own empty bucket dropped or to exhaust
/// memory.
#[tokio::test(start_paused = true)]
async fn a_flood_of_sources_resets_no_bucket_uses_bounded_memory_and_spares_principals() {
    let limits = limits(one_miss());
    let attacker = limits.payer(&from("192.0.2.1"));
    limits.charge_miss(&attacker, false).unwrap();
    let mut allowed = 0;
    for n in 0..200_000u32 {
        let address = IpAddr::from(Ipv4Addr::from_bits(0x2000_0000 + (n << 8)));
        allowed += usize::from(
            limits.charge_miss(&limits.payer(&caller(PrincipalArn::anonymous(), Some(address))), false).is_ok(),
        );
    }
    assert!(limits.charge_miss(&attacker, false).is_err(), "the flood must not reset an exhausted bucket");
    assert_eq!(limits.networks.len(), MAX_NETWORKS);
    assert!(allowed <= MAX_NETWORKS + 16 * 16, "sources that do not fit in the table must share buckets: {allowed}");
    assert!(limits.networks.bytes() < 8 << 20, "{} B", limits.networks.bytes());
    let principal = limits.payer(&caller(PrincipalArn::user("1", "ci"), None));
    limits.charge_miss(&principal, true).unwrap();
    assert_eq!(limits.principals.len(), 1);
    // Buckets are dropped once they have refilled, so new sources get their own bucket again.
    tokio::time::advance(Duration::from_secs(61)).await;
    limits.charge_miss(&limits.payer(&from("203.0.113.1")), false).unwrap();
    assert!(limits.networks.len() < MAX_NETWORKS);
}

/// The buckets of 10,000 anonymous sources and 1,000 principals must fit into 2 MiB.
#[tokio::test]
async fn ten_thousand_sources_and_a_thousand_principals_fit_into_2_mib() {
    let limits = limits(CallerLimits::default());
    for n in 0..10_000u32 {
        let address = IpAddr::from(Ipv4Addr::from_bits(0x0a00_0000 + (n << 8)));
        limits.charge_miss(&limits.payer(&caller(PrincipalArn::anonymous(), Some(address))), true).unwrap();
    }
    for n in 0..1_000 {
        limits
            .charge_miss(&limits.payer(&caller(PrincipalArn::user("123456789012", &n.to_string()), None)), true)
            .unwrap();
    }
    assert_eq!((limits.networks.len(), limits.principals.len()), (10_000, 1_000));
    let bytes = limits.networks.bytes() + limits.principals.bytes() + size_of::<Limits>();
    assert!(bytes < 2 << 20, "{bytes} B");
}
