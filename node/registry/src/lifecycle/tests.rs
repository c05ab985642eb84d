//! Tests lifecycle policies against AWS's documented examples, AWS's schema, and a slow reference implementation.

use std::time::Duration;

use flotilla_base::Timestamp;
use flotilla_oci::{Algorithm, Digest};
use proptest::{collection::vec, option, prelude::*};

use super::{LifecycleAction, LifecycleDecision, LifecycleImage, LifecyclePolicy, Threshold};

const DAY: Duration = Duration::from_secs(24 * 3600);
const NOW: Timestamp = Timestamp(1_800_000_000_000);

fn digest(number: usize) -> Digest {
    Digest::from_hash(Algorithm::Sha256, &[u8::try_from(number).unwrap(); 32]).unwrap()
}

fn days_ago(days: u32) -> Timestamp {
    Timestamp(NOW.0 - u64::try_from((DAY * days).as_millis()).unwrap())
}

fn image(number: usize, age_days: u32, tags: &[&str]) -> LifecycleImage {
    LifecycleImage {
        digest: digest(number),
        tags: tags.iter().map(|tag| tag.parse().unwrap()).collect(),
        pushed_at: days_ago(age_days),
        pulled_at: None,
        archived_at: None,
        activated_at: None,
        subject: None,
        is_replaced_signature: false,
        lists: Vec::new(),
    }
}

fn rule(priority: u32, selection: &str, action: &str) -> String {
    format!(r#"{{"rulePriority":{priority},"selection":{{{selection}}},"action":{{{action}}}}}"#)
}

const EXPIRE: &str = r#""type":"expire""#;
const ARCHIVE: &str = r#""type":"transition","targetStorageClass":"archive""#;

fn keep(tags: &str, count: u32) -> String {
    format!(r#"{tags},"countType":"imageCountMoreThan","countNumber":{count}"#)
}

fn prefixes(list: &str) -> String {
    format!(r#""tagStatus":"tagged","tagPrefixList":[{list}]"#)
}

fn older(tags: &str, kind: &str, days: u32) -> String {
    format!(r#"{tags},"countType":"{kind}","countUnit":"days","countNumber":{days}"#)
}

fn policy(rules: &[String]) -> LifecyclePolicy {
    LifecyclePolicy::parse(&format!(r#"{{"rules":[{}]}}"#, rules.join(",")), 50).unwrap()
}

/// Returns the index of each image that the policy acts on, with the priority of the deciding rule.
fn acted(policy: &LifecyclePolicy, images: &[LifecycleImage]) -> Vec<(usize, u32)> {
    let decisions = policy.evaluate(images, NOW);
    decisions.iter().enumerate().filter_map(|(at, decision)| Some((at, (*decision)?.priority))).collect()
}

#[test]
fn the_examples_from_the_aws_documentation_hold() {
    let images = [image(0, 10, &["beta-1", "prod-1"]), image(1, 9, &["beta-2", "prod-2"]), image(2, 8, &["beta-3"])];
    let (prod, beta) = (keep(&prefixes(r#""prod""#), 1), keep(&prefixes(r#""beta""#), 1));
    assert_eq!(acted(&policy(&[rule(1, &prod, EXPIRE), rule(2, &beta, EXPIRE)]), &images), [(0, 1)]);
    assert_eq!(acted(&policy(&[rule(1, &beta, EXPIRE), rule(2, &prod, EXPIRE)]), &images), [(0, 1), (1, 1)]);

    let images = [image(0, 10, &["alpha-1"]), image(1, 9, &["beta-1"]), image(2, 8, &["alpha-2", "beta-2"])];
    let both = older(&prefixes(r#""alpha","beta""#), "sinceImagePushed", 1);
    assert_eq!(
        acted(&policy(&[rule(1, &both, EXPIRE)]), &images),
        [(2, 1)],
        "an image must match every prefix of the list"
    );
    let patterns = r#""tagStatus":"tagged","tagPatternList":["*1","al*"]"#;
    let patterns = older(patterns, "sinceImagePushed", 1);
    assert_eq!(acted(&policy(&[rule(1, &patterns, EXPIRE)]), &images), [(0, 1)]);
}

#[test]
fn age_limits_are_exclusive_and_restart_on_a_pull_or_restore() {
    let any = r#""tagStatus":"any""#;
    let pushed = policy(&[rule(1, &older(any, "sinceImagePushed", 5), EXPIRE)]);
    let restored = LifecycleImage { activated_at: Some(days_ago(2)), ..image(3, 30, &[]) };
    assert_eq!(acted(&pushed, &[image(0, 5, &[]), image(1, 6, &[]), restored.clone()]), [(1, 1)]);

    let pulled = policy(&[rule(1, &older(any, "sinceImagePulled", 5), ARCHIVE)]);
    let used = LifecycleImage { pulled_at: Some(days_ago(1)), ..image(0, 30, &[]) };
    let archived = LifecycleImage { archived_at: Some(days_ago(1)), ..image(1, 30, &[]) };
    assert_eq!(acted(&pulled, &[used, archived, image(2, 30, &[]), restored]), [(2, 1)]);

    let selection = older(r#""storageClass":"archive","tagStatus":"any""#, "sinceImageTransitioned", 90);
    let from_archive = policy(&[rule(1, &selection, EXPIRE)]);
    let since = |number, days| LifecycleImage { archived_at: Some(days_ago(days)), ..image(number, 300, &[]) };
    assert_eq!(acted(&from_archive, &[since(0, 90), since(1, 91), image(2, 300, &[])]), [(1, 1)]);
}

#[test]
fn children_stay_with_their_index_and_signatures_expire_with_their_image() {
    let untagged = older(r#""tagStatus":"untagged""#, "sinceImagePushed", 1);
    let expire = policy(&[rule(1, &untagged, EXPIRE)]);
    let of_lists = |number, lists: &[usize]| LifecycleImage {
        lists: lists.iter().map(|list| digest(*list)).collect(),
        ..image(number, 10, &[])
    };
    let about = |number, subject| LifecycleImage { subject: Some(digest(subject)), ..image(number, 10, &[]) };
    let images = [
        image(0, 10, &["latest"]),
        of_lists(1, &[0]),
        about(2, 0),
        // An index that expires, together with its child and the child's signature. Child 6 stays, because index 0
        // lists it too.
        image(3, 10, &[]),
        of_lists(4, &[3]),
        about(5, 4),
        of_lists(6, &[3, 0]),
        about(7, 6),
        // A referrer whose subject is not in the repository.
        about(8, 99),
    ];
    assert_eq!(acted(&expire, &images), [(3, 1), (4, 1), (5, 1), (8, 1)]);
}

fn child(number: usize, age_days: u32, tags: &[&str], lists: &[usize]) -> LifecycleImage {
    LifecycleImage { lists: lists.iter().map(|list| digest(*list)).collect(), ..image(number, age_days, tags) }
}

fn expired(selection: &str, images: &[LifecycleImage]) -> Vec<usize> {
    acted(&policy(&[rule(1, selection, EXPIRE)]), images).into_iter().map(|(at, _)| at).collect()
}

const ANY: &str = r#""tagStatus":"any""#;

#[test]
fn children_have_the_rank_and_the_age_of_their_index() {
    let images = [
        image(0, 20, &["v1"]),
        // A platform image that was first pulled long after its index.
        child(1, 1, &[], &[0]),
        child(2, 19, &[], &[0, 3]),
        image(3, 10, &["v2"]),
        // A nested index with its child, and a child that has its own tag.
        child(4, 9, &[], &[3]),
        child(5, 8, &[], &[4]),
        child(6, 7, &["v2-arm64"], &[3]),
    ];
    assert_eq!(expired(&keep(ANY, 1), &images), [0, 1]);
    assert_eq!(expired(&keep(ANY, 2), &images), [0; 0]);
    assert_eq!(expired(&older(ANY, "sinceImagePushed", 15), &images), [0, 1]);
    assert_eq!(expired(&keep(&prefixes(r#""v""#), 1), &images), [0], "the rule does not select untagged children");
}

#[test]
fn children_of_a_tagged_index_do_not_displace_untagged_images() {
    let images = [image(0, 9, &[]), image(1, 8, &[]), image(2, 2, &["v1"]), child(3, 1, &[], &[2])];
    assert_eq!(expired(&keep(r#""tagStatus":"untagged""#, 1), &images), [0]);
}

#[test]
fn platforms_without_their_index_displace_no_release() {
    let releases = [image(0, 9, &["v1"]), image(1, 8, &["v2"]), child(2, 8, &[], &[1]), image(3, 7, &["v3"])];
    let images = [&releases[..], &[image(4, 3, &[]), image(5, 2, &[]), image(6, 1, &[])]].concat();
    assert_eq!(expired(&keep(ANY, 3), &images), [0; 0]);
    assert_eq!(expired(&keep(ANY, 2), &images), [0, 4]);
    let later = [&images[..], &[image(7, 0, &["v4"])]].concat();
    assert_eq!(expired(&keep(ANY, 2), &later), [0, 1, 2, 4, 5]);
}

#[test]
fn a_count_spares_the_platforms_of_a_running_push() {
    let release = [image(0, 9, &["v1"]), child(1, 9, &[], &[0])];
    let platforms = |age_days| Vec::from_iter((2..6).map(|number| image(number, age_days, &[])));
    let untagged = keep(r#""tagStatus":"untagged""#, 1);
    assert_eq!(expired(&untagged, &[&release[..], &platforms(0)].concat()), [0; 0]);
    assert_eq!(expired(&keep(ANY, 1), &[&release[..], &platforms(0)].concat()), [0; 0]);
    assert_eq!(expired(&untagged, &[&release[..], &platforms(1)].concat()), [2, 3, 4]);
}

fn tagged_for(number: usize, age_days: u32, subject: usize, suffix: &str) -> LifecycleImage {
    image(number, age_days, &[&format!("{}{suffix}", digest(subject).to_string().replace(':', "-"))])
}

fn referrer(number: usize, age_days: u32, subject: usize) -> LifecycleImage {
    LifecycleImage { subject: Some(digest(subject)), ..image(number, age_days, &[]) }
}

#[test]
fn no_artifact_takes_the_place_of_an_image() {
    const DELETED: usize = 99;
    let listed = |artifact| LifecycleImage { lists: vec![digest(1)], ..artifact };
    let two_tags = [tagged_for(1, 1, DELETED, ".sbom").tags, tagged_for(1, 1, 98, ".sbom").tags].concat();
    let archived = LifecycleImage { archived_at: Some(days_ago(1)), ..image(2, 1, &["old"]) };
    for artifacts in [
        vec![referrer(1, 1, DELETED)],
        vec![referrer(1, 2, DELETED), referrer(2, 1, 1), tagged_for(3, 1, 2, ".sig")],
        vec![tagged_for(1, 1, DELETED, ".sig")],
        vec![tagged_for(1, 1, DELETED, ".att")],
        vec![LifecycleImage { tags: two_tags, ..image(1, 1, &[]) }],
        vec![tagged_for(1, 1, DELETED, ""), listed(referrer(2, 1, DELETED))],
        vec![image(1, 1, &[]), listed(referrer(2, 1, 0))],
        vec![LifecycleImage { is_replaced_signature: true, ..image(1, 1, &[]) }],
        vec![tagged_for(1, 1, 2, ".sig"), archived],
    ] {
        let images = [vec![image(0, 9, &["v1"])], artifacts].concat();
        for tags in [ANY, r#""tagStatus":"tagged","tagPatternList":["*"]"#] {
            assert_eq!(expired(&keep(tags, 1), &images), [0; 0], "{tags}: {images:?}");
        }
    }
}

#[test]
fn artifacts_of_deleted_images_expire_behind_newer_images_and_artifacts() {
    let images = [referrer(0, 9, 99), referrer(1, 1, 0), tagged_for(2, 8, 98, ".sig"), image(3, 7, &["v1"])];
    assert_eq!(expired(&keep(ANY, 1), &images), [0, 1, 2]);
    assert_eq!(expired(&keep(ANY, 2), &images), [0, 1]);
    assert_eq!(expired(&keep(ANY, 1), &images[..3]), [0, 1], "a repository of signatures must not grow for ever");
}

#[test]
fn signatures_under_a_tag_are_ranked_with_their_image() {
    let images = [
        image(0, 20, &["release"]),
        tagged_for(1, 1, 0, ".sig"),
        image(2, 10, &["v2"]),
        tagged_for(3, 9, 2, ".att"),
        tagged_for(4, 8, 2, ""),
    ];
    assert_eq!(expired(&keep(ANY, 1), &images), [0, 1]);
    let keep_release = [rule(1, &keep(&prefixes(r#""release""#), 1), EXPIRE), rule(2, &keep(ANY, 1), EXPIRE)];
    assert_eq!(acted(&policy(&keep_release), &images), [], "a signature stays with its image");
    let only_signatures = older(&prefixes(r#""sha256-""#), "sinceImagePushed", 5);
    assert_eq!(expired(&only_signatures, &images), [3, 4]);

    let cycle = [tagged_for(0, 9, 1, ".sig"), tagged_for(1, 9, 0, ".sig"), tagged_for(2, 9, 2, ".sig")];
    assert_eq!(expired(&older(ANY, "sinceImagePushed", 5), &cycle), [0, 1, 2]);
}

#[test]
fn signatures_under_a_tag_stay_with_an_image_that_the_rule_has_archived() {
    let index = LifecycleImage { archived_at: Some(days_ago(1)), ..image(0, 9, &["v1"]) };
    let signatures = [tagged_for(3, 9, 0, ".sig"), tagged_for(4, 9, 1, ".att")];
    let images = [[index, child(1, 9, &[], &[0]), image(2, 1, &["v2"])].as_slice(), &signatures].concat();
    let tagged = keep(r#""tagStatus":"tagged","tagPatternList":["*"]"#, 1);
    assert_eq!(acted(&policy(&[rule(1, &tagged, ARCHIVE)]), &images), [(3, 1)]);
    assert_eq!(acted(&policy(&[rule(1, &tagged, EXPIRE)]), &images), []);
}

#[test]
fn invalid_policies_are_refused_with_the_messages_of_aws() {
    let one = |selection: &str, action: &str| format!(r#"{{"rules":[{}]}}"#, rule(1, selection, action));
    let any = r#""tagStatus":"any""#;
    let two =
        |first: &str, second: &str| format!(r#"{{"rules":[{},{}]}}"#, rule(1, first, EXPIRE), rule(2, second, EXPIRE));
    let conflict = "instance failed to match exactly one schema (matched 0 out of 2): rule 1: ";
    for (text, expected) in [
        ("{".to_owned(), "the text is not valid JSON at line 1, column 1"),
        ("[]".into(), r#"instance type (array) does not match any allowed primitive type (allowed: ["object"])"#),
        ("{}".into(), r#"object has missing required properties (["rules"])"#),
        (r#"{"rules":[]}"#.into(), "array is too short"),
        (
            r#"{"rules":[{"rulePriority":1}]}"#.into(),
            r#"object has missing required properties (["action","selection"])"#,
        ),
        (r#"{"rules":[null]}"#.into(), "instance type (null) does not match any allowed primitive type"),
        (one(&keep(any, 1), r#""type":"delete""#), r#"instance value ("delete") not found in enum"#),
        (one(&keep(any, 0), EXPIRE), "numeric instance is lower than the required minimum (minimum: 1, found: 0)"),
        (
            one(&keep(any, 1).replace(":1", r#":"1""#), EXPIRE),
            r#"instance type (string) does not match any allowed primitive type (allowed: ["integer"])"#,
        ),
        (
            one(&format!(r#"{},"x":1"#, keep(any, 1)), EXPIRE),
            r#"object instance has properties which are not allowed by the schema: ["x"]"#,
        ),
        (
            one(&format!(r#"{},"tagPrefixList":null"#, keep(any, 1)), EXPIRE),
            r#"instance type (null) does not match any allowed primitive type (allowed: ["array"])"#,
        ),
        (one(&keep(r#""tagStatus":"tagged""#, 1), EXPIRE), conflict),
        (one(&keep(&format!(r#"{any},"tagPrefixList":["a"]"#), 1), EXPIRE), conflict),
        (one(&keep(r#""tagStatus":"tagged","tagPatternList":["*a*b*c*d*"]"#, 1), EXPIRE), conflict),
        (one(&format!(r#"{},"countUnit":"days""#, keep(any, 1)), EXPIRE), conflict),
        (one(&older(any, "sinceImagePushed", 1).replace(r#""countUnit":"days","#, ""), EXPIRE), conflict),
        (one(&older(any, "sinceImagePulled", 1), EXPIRE), conflict),
        (one(&older(any, "sinceImageTransitioned", 100), EXPIRE), conflict),
        (one(&older(r#""storageClass":"archive","tagStatus":"any""#, "sinceImageTransitioned", 89), EXPIRE), conflict),
        (one(&older(r#""storageClass":"archive","tagStatus":"any""#, "sinceImagePushed", 100), EXPIRE), conflict),
        (one(&keep(any, 1), r#""type":"transition""#), conflict),
        (one(&keep(any, 1), r#""type":"expire","targetStorageClass":"archive""#), conflict),
        (two(&keep(any, 1), &keep(&prefixes(r#""a""#), 1)), "rule 2: a rule with tagStatus 'any' must have"),
        (two(&keep(&prefixes(r#""a","b""#), 1), &keep(&prefixes(r#""b","a""#), 2)), "rule 2: another rule is for"),
        (
            two(&keep(r#""tagStatus":"untagged""#, 1), &keep(r#""tagStatus":"untagged""#, 2)),
            "rule 2: there may be only one",
        ),
        (
            two(&keep(&prefixes(r#""a""#), 1), &keep(any, 1)).replace(r#"Priority":2"#, r#"Priority":1"#),
            "another rule has the same rulePriority",
        ),
    ] {
        let error = LifecyclePolicy::parse(&text, 50).unwrap_err().to_string();
        assert!(error.contains(expected), "{text}\n{error}");
    }
    let many: Vec<String> = (1..=51).map(|n| rule(n, &keep(&prefixes(&format!(r#""{n}""#)), 1), EXPIRE)).collect();
    let many = format!(r#"{{"rules":[{}]}}"#, many.join(","));
    assert_eq!(
        LifecyclePolicy::parse(&many, 50).unwrap_err().to_string(),
        "array is too long: must have at most 50 elements but instance has 51 elements"
    );
    assert_eq!(LifecyclePolicy::parse(&many, 51).unwrap().rule_count(), 51);
}

/// A reference implementation of the evaluation: slow, but a direct statement of the rules.
fn oracle(policy: &LifecyclePolicy, images: &[LifecycleImage]) -> Vec<Option<LifecycleDecision>> {
    let subject = |image: &LifecycleImage| images.iter().position(|other| Some(other.digest) == image.subject);
    let is_free = |image: &&LifecycleImage| subject(image).is_none();
    let newness = |image: &LifecycleImage| (image.pushed_at.max(image.activated_at.unwrap_or_default()), image.digest);
    let parents = |image: &LifecycleImage| -> Vec<&LifecycleImage> {
        images
            .iter()
            .filter(|other| image.lists.contains(&other.digest) || Some(other.digest) == image.subject)
            .collect()
    };
    let ancestors = |image: &LifecycleImage| {
        let mut found = parents(image);
        for _ in images {
            let is_above = |other: &&LifecycleImage| found.iter().any(|below| parents(below).contains(other));
            found = images.iter().filter(|other| found.contains(other) || is_above(other)).collect();
        }
        found
    };
    let is_untagged_child =
        |image: &LifecycleImage| image.tags.is_empty() && images.iter().any(|list| image.lists.contains(&list.digest));
    let is_top_level =
        |image: &&LifecycleImage| is_free(image) && (!is_untagged_child(image) || image.activated_at.is_some());
    let is_artifact = |image: &LifecycleImage| {
        let children: Vec<_> = images.iter().filter(|other| other.lists.contains(&image.digest)).collect();
        let lists_referrers = !children.is_empty() && children.iter().all(|child| child.subject.is_some());
        image.subject.is_some() || image.tags.is_empty() && lists_referrers
    };
    let is_list = |image: &LifecycleImage| images.iter().any(|other| other.lists.contains(&image.digest));
    let has_lists = images.iter().any(|image| is_list(image) && !is_artifact(image));
    let is_loose = |image: &LifecycleImage| has_lists && image.tags.is_empty() && !is_list(image);
    let kind = |image: &LifecycleImage| if is_artifact(image) { 2 } else { u8::from(is_loose(image)) };
    let own = |image: &LifecycleImage| {
        let rule = policy.rules.iter().find(|rule| rule.selects(image))?;
        let is_selected = |image: &&LifecycleImage| is_free(image) && rule.selects(image);
        let is_part = |image: &LifecycleImage| is_untagged_child(image) || ancestors(image).iter().any(is_selected);
        let top_level = ancestors(image).into_iter().chain([image]).filter(is_top_level).map(newness);
        let ranked_at = top_level.max().filter(|_| is_part(image)).unwrap_or(newness(image));
        let whole = || images.iter().filter(is_selected).filter(|other| !is_part(other));
        let own_kind = whole().find(|other| newness(other) == ranked_at).map_or(0, kind);
        let newer = whole().filter(|other| newness(other) > ranked_at && kind(other) <= own_kind);
        let age = |at: Timestamp| Duration::from_millis(NOW.0 - at.0);
        let exceeds = match rule.threshold {
            Threshold::CountMoreThan(count) => newer.count() >= count as usize,
            Threshold::SincePushed(limit) => age(ranked_at.0) > limit,
            Threshold::SincePulled(limit) => {
                age(image.pulled_at.max(image.activated_at).unwrap_or(image.pushed_at)) > limit
            }
            Threshold::SinceArchived(limit) => age(image.archived_at.unwrap()) > limit,
        };
        let awaits_list = kind(image) == 1 && !is_part(image) && age(image.pushed_at) < DAY;
        (exceeds && !awaits_list).then_some(LifecycleDecision { priority: rule.priority, action: rule.action })
    };
    let mut decisions: Vec<_> = images
        .iter()
        .map(|image| {
            let mut image = image;
            while let Some(at) = subject(image) {
                image = &images[at];
            }
            own(image)
        })
        .collect();
    let fate = |at: usize, decision: Option<LifecycleDecision>| {
        let archived = images[at].archived_at.map(|_| LifecycleAction::Archive);
        archived.max(decision.map(|decision| decision.action))
    };
    loop {
        let before = decisions.clone();
        for (at, image) in images.iter().enumerate() {
            let lists = images.iter().enumerate().filter(|(_, other)| image.lists.contains(&other.digest));
            let mut needs = lists.map(|(list, _)| list).chain(subject(image));
            let stays = needs.any(|other| fate(other, before[other]) < before[at].map(|decision| decision.action));
            let is_done = fate(at, None) >= before[at].map(|decision| decision.action);
            if stays || is_done {
                decisions[at] = None;
            }
        }
        if decisions == before {
            return decisions;
        }
    }
}

fn some_images() -> impl Strategy<Value = Vec<LifecycleImage>> {
    let tags = vec(prop::sample::select(vec!["a-1", "a-2", "b-1", "b-2", "ab"]), 0..3);
    let one = (0u32..9, tags, option::of(0u32..9), option::of(80u32..100), option::of(0u32..9), option::of(0usize..8));
    vec((one, vec(0usize..8, 0..2)), 0..9).prop_map(|seeds| {
        let seeds = seeds.into_iter().enumerate();
        let images = seeds.map(|(at, ((age, tags, pulled, archived, activated, subject), lists))| LifecycleImage {
            pulled_at: pulled.map(days_ago),
            archived_at: archived.map(days_ago),
            activated_at: activated.map(days_ago),
            // Digests cannot form cycles: a subject precedes its referrers, and an index follows its children. The
            // subject 99 was deleted.
            subject: subject.filter(|subject| *subject <= at).map(|of| digest(if of == at { 99 } else { of })),
            lists: lists.into_iter().filter(|list| *list > at).map(digest).collect(),
            ..image(at, age, &tags)
        });
        images.collect()
    })
}

fn some_policy() -> impl Strategy<Value = LifecyclePolicy> {
    let tags = prop::sample::select(vec![
        prefixes(r#""a""#),
        prefixes(r#""b""#),
        prefixes(r#""a","b""#),
        r#""tagStatus":"tagged","tagPatternList":["*1"]"#.to_owned(),
        r#""tagStatus":"untagged""#.to_owned(),
        r#""tagStatus":"any""#.to_owned(),
    ]);
    let rule = (tags, 0..5usize, 1u32..7).prop_map(|(tags, kind, count)| match kind {
        0 => (keep(&tags, count), EXPIRE),
        1 => (older(&tags, "sinceImagePushed", count), EXPIRE),
        2 => (older(&tags, "sinceImagePulled", count), ARCHIVE),
        3 => (keep(&tags, count), ARCHIVE),
        _ => (older(&format!(r#"{tags},"storageClass":"archive""#), "sinceImageTransitioned", count + 89), EXPIRE),
    });
    vec(rule, 1..5).prop_filter_map("rules that contradict each other", |rules| {
        let rules =
            rules.iter().zip(1..).map(|((selection, action), priority)| self::rule(priority, selection, action));
        let rules: Vec<String> = rules.collect();
        LifecyclePolicy::parse(&format!(r#"{{"rules":[{}]}}"#, rules.join(",")), 50).ok()
    })
}

proptest! {
    #[test]
    fn decisions_match_the_reference_implementation(policy in some_policy(), images in some_images()) {
        prop_assert_eq!(policy.evaluate(&images, NOW), oracle(&policy, &images));
    }

    #[test]
    fn an_unattended_run_does_nothing_that_a_preview_omits(policy in some_policy(), images in some_images()) {
        for (done, shown) in policy.evaluate_unattended(&images, NOW).into_iter().zip(policy.evaluate(&images, NOW)) {
            prop_assert!(done.is_none() || done == shown, "{done:?}, {shown:?}");
        }
    }

    #[test]
    fn parsing_arbitrary_text_never_panics(text in ".{0,60}") {
        let _ = LifecyclePolicy::parse(&text, 50);
    }
}
