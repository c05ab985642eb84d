//! One function for each parser of bytes that strangers send. It takes any bytes, says whether they were what the parser
//! reads, and panics when that cannot be: mostly, when what was read and is written again is something else.
//!
//! This file is a part of two programs: libFuzzer's (`fuzz_targets`), and that of the ordinary tests, which run it over the
//! corpus and mutations of it (`tests/it/api/parser_mutations.rs`).

use flotilla_aws::sigv4;
use flotilla_base::{Secret, Timestamp};
use flotilla_oci::{
    Digest, Manifest, Name, Reference, Tag,
    range::{self, Wanted},
};
use flotilla_registry::{
    lifecycle::{LifecycleImage, LifecyclePolicy},
    policy::{Facts, Kind, NO_TAGS, Policies, Policy, Reach, Request, Subject, SubjectKind, Verdict, Voices},
};
use flotilla_upstream::Challenge;
use http::{HeaderMap, HeaderName, HeaderValue, header};

pub type Target = fn(&[u8]) -> bool;

/// By the names of their folders in the corpus.
pub const ALL: [(&str, Target); 9] = [
    ("challenge", challenge),
    ("content_range", content_range),
    ("frame", frame),
    ("lifecycle", lifecycle),
    ("manifest", manifest),
    ("policy", policy),
    ("range", range),
    ("reference", reference),
    ("sigv4", sigv4),
];

fn text(bytes: &[u8]) -> &str {
    // What is no text never reaches a parser of text.
    std::str::from_utf8(bytes).unwrap_or_default()
}

/// Names, tags and digests.
pub fn reference(bytes: &[u8]) -> bool {
    let text = text(bytes);
    let name = text.parse::<Name>();
    if let Ok(name) = &name {
        assert_eq!(name.as_str(), text);
        // A name is a part of paths.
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
            // It goes into replies and into one line of a log.
            let said = error.to_string();
            assert!(said.chars().count() < 700 && !said.contains(char::is_control), "{said:?}");
            false
        }
    }
}

/// What a lifecycle policy says, and what it does to a list, an image of it, and the signature of the list.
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
        lists: Vec::new(),
    };
    let images = [
        LifecycleImage { digest: image, tags: Vec::new(), lists: vec![list], ..index.clone() },
        LifecycleImage { digest: signature, tags: Vec::new(), subject: Some(list), ..index.clone() },
        index,
    ];
    let done = policy.judge(&images, Timestamp(u64::MAX)).into_iter().map(|verdict| verdict.map(|it| it.action));
    let done: Vec<_> = done.collect();
    assert!(done[0] <= done[2] && done[1] <= done[2], "a list has lost what is its: {done:?}");
    true
}

/// A policy of IAM's, of any kind. Whatever it allows, a Deny beside it wins; and as a session's it leaves of everything what
/// it allows by itself.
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
    let facts = Facts::at(Timestamp(1_800_000_000_000));
    let request = Request { subject, action: "ecr:BatchGetImage", resource, facts };
    let everything = r#"{"Statement":{"Effect":"Allow","Action":"*","Resource":"*"}}"#;
    let everything = Policies::one("everything", Policy::parse(everything, Kind::Identity).expect("a policy"));
    let nothing = Policies::one("nothing", Policy::closed());
    let mut is_read = false;
    for kind in [Kind::Identity, Kind::Trust, Kind::Repository, Kind::Registry] {
        let Ok(policy) = Policy::parse(text(bytes), kind) else { continue };
        is_read = true;
        let policy = Policies::one("read", policy);
        let alone = Voices { identity: Some(&policy), ..Voices::default() };
        let denied = Voices { resource: Some(&nothing), ..alone };
        let session = Voices { identity: Some(&everything), session: Some(&policy), ..Voices::default() };
        for reach in [Reach::One, Reach::Some] {
            let verdict = |voices: Voices<'_>| voices.judge(&request, reach).verdict;
            assert!(matches!(verdict(denied), Verdict::Denied(_)));
            let allows = |voices: Voices<'_>| matches!(verdict(voices), Verdict::Allowed(_));
            assert_eq!(allows(session), allows(alone));
        }
    }
    is_read
}

/// A Range header, for bodies of several lengths.
pub fn range(bytes: &[u8]) -> bool {
    let read = [0, 1, 1000, u64::MAX].map(|len| {
        let Wanted::Ranges(ranges) = range::parse(text(bytes), len) else { return false };
        assert!(ranges.iter().all(|range| range.start < range.end && range.end <= len), "{ranges:?} of {len}");
        let written: Vec<String> = ranges.iter().map(|range| format!("{}-{}", range.start, range.end - 1)).collect();
        assert_eq!(range::parse(&format!("bytes={}", written.join(",")), len), Wanted::Ranges(ranges));
        true
    });
    read.contains(&true)
}

/// The Content-Range of a chunk.
pub fn content_range(bytes: &[u8]) -> bool {
    let read = range::parse_chunk(text(bytes));
    if let Some((first, last)) = read {
        assert_eq!(range::parse_chunk(&format!("{first}-{last}")), read);
    }
    read.is_some()
}

/// The headers of a signed request, a line each. Nobody has signed it with the key that it is held against.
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
    let said = head.headers[header::AUTHORIZATION].to_str().expect("a claim is text");
    assert!(said.contains(&credential), "{credential}: {said}");
    let key = Secret::new(b"nobody's key".to_vec());
    assert!(claim.verify(&head, b"", &key, claim.signed_at).is_err());
    true
}

/// `WWW-Authenticate`, a line for each header.
pub fn challenge(bytes: &[u8]) -> bool {
    let choose = |bytes: &[u8]| {
        let mut headers = HeaderMap::new();
        for value in bytes.split(|c| *c == b'\n').take(64).filter_map(|line| HeaderValue::from_bytes(line).ok()) {
            headers.append(header::WWW_AUTHENTICATE, value);
        }
        Challenge::choose(&headers)
    };
    let chosen = choose(bytes);
    // Realms of other schemes are never asked.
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

/// What stands first on a stream between nodes.
pub fn frame(bytes: &[u8]) -> bool {
    let read = flotilla_peer::rewrite_frames(bytes);
    for (kind, written) in read.iter().enumerate() {
        let Some(written) = written else { continue };
        assert!(written.len() <= bytes.len(), "more was read than came");
        assert_eq!(flotilla_peer::rewrite_frames(written)[kind].as_ref(), Some(written));
    }
    read.iter().any(Option::is_some)
}
