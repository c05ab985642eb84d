//! Fuzz targets for the parsers of untrusted input. Each function takes arbitrary bytes and returns whether the parser
//! accepted them. It panics if a property is violated, usually that a parsed value survives a round trip.
//!
//! Two programs include this file: the libFuzzer binaries in `fuzz_targets/`, and an ordinary test that runs the corpus
//! and mutations of it (`tests/it/api/parser_mutations.rs`).

#[path = "signatures.rs"]
mod signatures;

use flotilla_aws::{cloudwatch::GetMetricData, json, sigv4};
use flotilla_base::{Secret, Timestamp};
use flotilla_oci::{
    Digest, Manifest, Name, Reference, Tag,
    range::{self, RangeRequest},
};
use flotilla_registry::{
    lifecycle::{LifecycleImage, LifecyclePolicy},
    policy::{
        ConditionContext, Kind, NO_TAGS, Policies, Policy, PolicyDecision, PolicySet, Request, ResourceScope, Subject,
        SubjectKind,
    },
};
use flotilla_upstream::Challenge;
use http::{HeaderMap, HeaderName, HeaderValue, header};
pub use signatures::{certificate, pem, signature, trusted_root};

pub type Target = fn(&[u8]) -> bool;

/// All targets, each with the name of its folder in the corpus.
pub const ALL: [(&str, Target); 14] = [
    ("cbor", cbor),
    ("certificate", certificate),
    ("challenge", challenge),
    ("content_range", content_range),
    ("frame", frame),
    ("lifecycle", lifecycle),
    ("manifest", manifest),
    ("pem", pem),
    ("policy", policy),
    ("range", range),
    ("reference", reference),
    ("signature", signature),
    ("sigv4", sigv4),
    ("trusted_root", trusted_root),
];

fn text(bytes: &[u8]) -> &str {
    // In production, invalid UTF-8 never reaches a text parser.
    std::str::from_utf8(bytes).unwrap_or_default()
}

/// Fuzzes the decoder of CloudWatch's CBOR bodies.
pub fn cbor(bytes: &[u8]) -> bool {
    let Ok(value) = flotilla_aws::cbor::decode(bytes) else { return false };
    // Encoding adds a tag to some numbers, which may take the value past the limits.
    if let Ok(again) = flotilla_aws::cbor::decode(&flotilla_aws::cbor::encode(&value)) {
        assert_eq!(again, value);
    }
    json::decode_input::<GetMetricData>(&json::encode(&value)).is_ok()
}

/// Fuzzes the parsers of repository names, tags and digests.
pub fn reference(bytes: &[u8]) -> bool {
    let text = text(bytes);
    let name = text.parse::<Name>();
    if let Ok(name) = &name {
        assert_eq!(name.as_str(), text);
        // Names are used in paths, so no component may be empty or start with a dot.
        assert!(text.split('/').all(|part| !part.is_empty() && !part.starts_with('.')));
    }
    let reference = text.parse::<Reference>();
    if let Ok(reference) = &reference {
        assert_eq!(reference.to_string(), text);
    }
    if let Ok(Reference::Digest(digest)) = &reference {
        assert_eq!(Digest::from_key(&digest.key()), Ok(*digest));
    }
    name.is_ok() || reference.is_ok()
}

pub fn manifest(bytes: &[u8]) -> bool {
    match Manifest::parse(None, bytes) {
        Ok(manifest) => {
            assert_eq!(Manifest::parse(Some(&manifest.media_type.0), bytes).as_ref(), Ok(&manifest));
            assert!(manifest.blobs.is_empty() || manifest.children.is_empty());
            assert_eq!(manifest.media_type.is_index(), manifest.blobs.is_empty());
            true
        }
        Err(error) => {
            // The message appears in responses and log lines, so it must be short and free of control characters.
            let message = error.to_string();
            assert!(message.chars().count() < 700 && !message.contains(char::is_control), "{message:?}");
            false
        }
    }
}

/// Fuzzes the lifecycle policy parser, then applies the policy to an index, a child image and the index's signature.
/// The child and the signature must not be expired or archived without the index.
pub fn lifecycle(bytes: &[u8]) -> bool {
    const RULES_MAX: usize = 50;
    let Ok(policy) = LifecyclePolicy::parse(text(bytes), RULES_MAX) else { return false };
    assert!((1..=RULES_MAX).contains(&policy.rule_count()));
    let value: serde_json::Value = serde_json::from_slice(bytes).expect("a policy is JSON");
    assert_eq!(LifecyclePolicy::parse(&value.to_string(), RULES_MAX).as_ref(), Ok(&policy));

    let [list, image, signature] = [1, 2, 3].map(|n| Digest::Sha256([n; 32]));
    let index = LifecycleImage {
        digest: list,
        tags: vec!["latest".parse::<Tag>().expect("a tag")],
        pushed_at: Timestamp(1),
        pulled_at: None,
        archived_at: None,
        activated_at: None,
        subject: None,
        is_replaced_signature: false,
        lists: Vec::new(),
    };
    let images = [
        LifecycleImage { digest: image, tags: Vec::new(), lists: vec![list], ..index.clone() },
        LifecycleImage { digest: signature, tags: Vec::new(), subject: Some(list), ..index.clone() },
        index,
    ];
    let actions =
        policy.evaluate(&images, Timestamp(u64::MAX)).into_iter().map(|decision| decision.map(|it| it.action));
    let actions: Vec<_> = actions.collect();
    assert!(
        actions[0] <= actions[2] && actions[1] <= actions[2],
        "a child or signature expires before its index: {actions:?}"
    );
    true
}

/// Fuzzes the parser for every kind of IAM policy, and checks two properties. An explicit Deny in another policy always
/// wins. Used as the session policy of an identity that may do everything, the policy allows exactly what it allows
/// alone.
pub fn policy(bytes: &[u8]) -> bool {
    let subject = Subject {
        kind: SubjectKind::User,
        arn: "arn:aws:iam::123456789012:user/ci",
        role_arn: None,
        account: "123456789012",
        id: Some("AIDAEXAMPLE"),
        name: Some("ci"),
        tags: &NO_TAGS,
    };
    let resource = "arn:aws:ecr::123456789012:repository/team/app";
    let context = ConditionContext::at(Timestamp(1_800_000_000_000));
    let request = Request { subject, action: "ecr:BatchGetImage", resource, context };
    let everything = r#"{"Statement":{"Effect":"Allow","Action":"*","Resource":"*"}}"#;
    let everything = Policies::one("everything", Policy::parse(everything, Kind::Identity).expect("a policy"));
    let nothing = Policies::one("nothing", Policy::deny_all());
    let mut was_parsed = false;
    for kind in [Kind::Identity, Kind::Trust, Kind::Repository, Kind::Registry] {
        let Ok(policy) = Policy::parse(text(bytes), kind) else { continue };
        was_parsed = true;
        let policy = Policies::one("read", policy);
        let alone = PolicySet { identity: Some(&policy), ..PolicySet::default() };
        let denied = PolicySet { resource: Some(&nothing), ..alone };
        let session = PolicySet { identity: Some(&everything), session: Some(&policy), ..PolicySet::default() };
        for scope in [ResourceScope::One, ResourceScope::Some] {
            let decision = |policies: PolicySet<'_>| policies.evaluate(&request, scope).decision;
            assert!(matches!(decision(denied), PolicyDecision::Denied(_)));
            let allows = |policies: PolicySet<'_>| matches!(decision(policies), PolicyDecision::Allowed(_));
            assert_eq!(allows(session), allows(alone));
        }
    }
    was_parsed
}

/// Fuzzes the `Range` header parser with several body lengths.
pub fn range(bytes: &[u8]) -> bool {
    let read = [0, 1, 1000, u64::MAX].map(|len| {
        let RangeRequest::Ranges(ranges) = range::parse(text(bytes), len) else { return false };
        assert!(ranges.iter().all(|range| range.start < range.end && range.end <= len), "{ranges:?} of {len}");
        let written: Vec<String> = ranges.iter().map(|range| format!("{}-{}", range.start, range.end - 1)).collect();
        assert_eq!(range::parse(&format!("bytes={}", written.join(",")), len), RangeRequest::Ranges(ranges));
        true
    });
    read.contains(&true)
}

/// Fuzzes the parser for the `Content-Range` header of an upload chunk.
pub fn content_range(bytes: &[u8]) -> bool {
    let read = range::parse_chunk(text(bytes));
    if let Some((first, last)) = read {
        assert_eq!(range::parse_chunk(&format!("{first}-{last}")), read);
    }
    read.is_some()
}

/// Fuzzes SigV4 parsing; each input line is one request header. Verification must always fail, because the input was
/// not signed with the key used here.
pub fn sigv4(bytes: &[u8]) -> bool {
    let (mut head, ()) = http::Request::new(()).into_parts();
    for line in bytes.split(|c| *c == b'\n').take(64) {
        let mut parts = line.splitn(2, |c| *c == b':');
        let (name, value) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
        if let (Ok(name), Ok(value)) = (HeaderName::from_bytes(name), HeaderValue::from_bytes(value.trim_ascii())) {
            head.headers.append(name, value);
        }
    }
    let Ok(claim) = sigv4::claim(&head) else { return false };
    let sigv4::Scope { date, region, service } = &claim.scope;
    let credential = format!("Credential={}/{date}/{region}/{service}/aws4_request", claim.access_key_id);
    let message = head.headers[header::AUTHORIZATION].to_str().expect("a claim is text");
    assert!(message.contains(&credential), "{credential}: {message}");
    let key = Secret::new(b"nobody's key".to_vec());
    assert!(claim.verify(&head, b"", &key, claim.signed_at).is_err());
    true
}

/// Fuzzes the `WWW-Authenticate` parser; each input line is one header value.
pub fn challenge(bytes: &[u8]) -> bool {
    let choose = |bytes: &[u8]| {
        let mut headers = HeaderMap::new();
        for value in bytes.split(|c| *c == b'\n').take(64).filter_map(|line| HeaderValue::from_bytes(line).ok()) {
            headers.append(header::WWW_AUTHENTICATE, value);
        }
        Challenge::choose(&headers)
    };
    let chosen = choose(bytes);
    // Only HTTP and HTTPS realms are ever contacted, so only those must round-trip.
    if let Some(Challenge::Bearer { realm, service }) = &chosen
        && ["http", "https"].contains(&realm.scheme())
    {
        let quoted = |text: &str| text.replace('\\', "\\\\").replace('"', "\\\"");
        let service = service.as_ref().map(|service| format!(",service=\"{}\"", quoted(service)));
        let written = format!("Bearer realm=\"{}\"{}", quoted(realm.as_str()), service.unwrap_or_default());
        assert_eq!(choose(written.as_bytes()), chosen, "{written}");
    }
    chosen.is_some()
}

/// Fuzzes the decoders for the first frame of a stream between nodes.
pub fn frame(bytes: &[u8]) -> bool {
    let read = flotilla_peer::rewrite_frames(bytes);
    for (kind, written) in read.iter().enumerate() {
        let Some(written) = written else { continue };
        assert!(written.len() <= bytes.len(), "more was read than came");
        assert_eq!(flotilla_peer::rewrite_frames(written)[kind].as_ref(), Some(written));
    }
    read.iter().any(Option::is_some)
}
