//! Evaluates a lifecycle policy on the images of one repository.
//!
//! Every rule is evaluated against all images, but only the first rule that selects an image may act on it. Later rules
//! cannot, even if the first one decides to keep the image.
//!
//! Two kinds of images depend on others:
//! - An attachment, such as a signature, is removed together with the image that is its `subject`, and never earlier.
//! - The children of a manifest list stay as long as the list does.
//!
//! Some images count as *parts* of a *parent* image:
//! - Each child of a manifest list is a part of that list.
//! - An attachment with a tag such as `sha256-<hex>.sig` is a part of the image with that digest.
//!
//! A cache imports a part later than its parent, so the part would look too new. It therefore takes its parent's age.
//! Parts are not counted when a rule limits the number of images.
//!
//! Any other attachment is *detached*: its image is gone, or the rule does not select that image. It expires like an
//! image, but is counted only against other detached attachments, so that it never takes an image's place.
//!
//! In a repository with manifest lists, an untagged image outside any list is *loose*. It may be a platform whose list
//! is yet to come or was deleted, so it takes only the place of another loose image, and stays for a day. In a run
//! that nobody has previewed, so does every new untagged image: it may belong to the first list, or to a nested one.
//!
//! All of the repository's images are in memory meanwhile, at about 200 bytes each.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use flotilla_base::Timestamp;
use flotilla_oci::{Digest, ShortDigest, Tag};

use super::{LifecycleAction, LifecyclePolicy, LifecycleRule, TagSelection, Threshold};

/// How long a loose image waits for its list. No rule by age acts sooner, and ECR may take as long to act on any rule.
const LOOSE_GRACE: Duration = Duration::from_secs(24 * 3600);

/// The properties of an image that a lifecycle policy uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LifecycleImage {
    pub digest: Digest,
    pub tags: Vec<Tag>,
    pub pushed_at: Timestamp,
    pub pulled_at: Option<Timestamp>,
    /// When the image was archived; `None` if it is not in the archive.
    pub archived_at: Option<Timestamp>,
    /// When the image was last taken out of the archive.
    pub activated_at: Option<Timestamp>,
    /// The image that this one is attached to, for example as its signature. That image need not be in the repository.
    pub subject: Option<Digest>,
    /// Whether this is one of cosign's signatures that has lost its tag, as happens when an image is signed again.
    pub is_replaced_signature: bool,
    /// The repository's manifest lists that refer to the image.
    pub lists: Vec<Digest>,
}

/// The action to take on an image, and the priority of the rule that chose it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LifecycleDecision {
    pub priority: u32,
    pub action: LifecycleAction,
}

impl LifecyclePolicy {
    /// Returns the decision for each of a repository's images, in the same order. `None` means no action.
    pub fn evaluate(&self, images: &[LifecycleImage], now: Timestamp) -> Vec<Option<LifecycleDecision>> {
        self.decide(images, now, false)
    }

    /// Like [`LifecyclePolicy::evaluate`], but spares whatever may belong to a running push or be displaced by it.
    pub fn evaluate_unattended(&self, images: &[LifecycleImage], now: Timestamp) -> Vec<Option<LifecycleDecision>> {
        self.decide(images, now, true)
    }

    fn decide(&self, images: &[LifecycleImage], now: Timestamp, is_unattended: bool) -> Vec<Option<LifecycleDecision>> {
        let relations = Relations::among(images);
        let mut kinds = relations.kinds(images);
        for (kind, image) in kinds.iter_mut().zip(images) {
            if is_unattended && *kind == Kind::Release && image.tags.is_empty() && image.is_new(now) {
                *kind = Kind::Loose;
            }
        }
        let (mut decisions, kept_by) = self.apply_rules(images, &relations, &kinds, now);
        relations.propagate_to_referrers(images, &mut decisions);
        relations.spare_needed_images(images, &kept_by, &mut decisions);
        decisions
    }

    /// Applies the rules. Returns two lists, each with one element per image:
    /// 1. The decision for the image.
    /// 2. The position of another image that must be removed first, if any.
    ///
    /// The second list keeps a signature from being removed before the image that it signs. It covers all attachments
    /// whose tag names an image, such as `sha256-<hex>.sig`. An attachment gets this protection only if the rule
    /// selects its image too, or would if that were not archived.
    fn apply_rules(
        &self,
        images: &[LifecycleImage],
        relations: &Relations,
        kinds: &[Kind],
        now: Timestamp,
    ) -> (Vec<Option<LifecycleDecision>>, Vec<Option<usize>>) {
        let (mut decisions, mut kept_by) = (vec![None; images.len()], vec![None; images.len()]);
        let mut claimed = vec![false; images.len()];
        let inherited_recency = relations.parent_recency(images);
        for rule in &self.rules {
            let is_selected = |at: usize| relations.subject_of[at].is_none() && rule.selects(&images[at]);
            let selected: Vec<usize> = (0..images.len()).filter(|at| is_selected(*at)).collect();
            let below_selected = relations.below(selected.clone());
            let is_archived_match =
                |at: &usize| images[*at].archived_at.is_some() && rule.tags.matches(&images[*at].tags);
            let below_archived = relations.below((0..images.len()).filter(is_archived_match).collect());
            // A rule such as "keep the newest 10 images" does not count images that are just parts of other images.
            // These count as parts:
            // - A child or attachment of an image that this rule selects.
            // - An untagged child of an index, even if the rule does not select that index.
            let is_part = |at: usize| below_selected[at] || relations.is_untagged_child(images, at);
            let ranked = [Kind::Release, Kind::Loose, Kind::Attachment].map(|kind| {
                let whole = selected.iter().filter(|at| !is_part(**at) && kinds[**at] == kind);
                let mut ranked: Vec<Recency> = whole.map(|at| images[*at].recency()).collect();
                ranked.sort_unstable();
                ranked
            });
            for at in selected {
                if std::mem::replace(&mut claimed[at], true) {
                    continue;
                }
                let recency = if is_part(at) { inherited_recency[at] } else { images[at].recency() };
                let newer = |among: &Vec<Recency>| among.len() - among.partition_point(|other| *other <= recency);
                let own = ranked.iter().position(|among| among.binary_search(&recency).is_ok()).unwrap_or(0);
                let rank = ranked[..=own].iter().map(newer).sum();
                let awaits_list = kinds[at] == Kind::Loose && !is_part(at) && images[at].is_new(now);
                if !awaits_list && rule.threshold.is_exceeded(&images[at], recency.0, rank, now) {
                    decisions[at] = Some(LifecycleDecision { priority: rule.priority, action: rule.action });
                    kept_by[at] = relations.tagged_for[at].filter(|_| below_selected[at] || below_archived[at]);
                }
            }
        }
        (decisions, kept_by)
    }
}

/// Orders images from old to new. The digest breaks ties.
type Recency = (Timestamp, Digest);

/// An image is counted against the newer ones of its own kind, and of the kinds before it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Release,
    Loose,
    Attachment,
}

/// The dependencies between images, as indexes into the list of images.
struct Relations {
    /// For each image, the image that its `subject` field names, such as the image that a signature signs. `None` if
    /// there is no such image in the repository.
    subject_of: Vec<Option<usize>>,
    /// For each image, the indexes that list it, sorted.
    lists_of: Vec<Vec<usize>>,
    /// For each image, the other image that its tag names. For example, the tag `sha256-<hex>.sig` names the image with
    /// that digest. `None` if the repository has no such image.
    tagged_for: Vec<Option<usize>>,
    /// For each image, the images that belong to it. These are its attachments, such as signatures. For an index, they
    /// also include the images that it lists.
    dependents: Vec<Vec<usize>>,
}

impl Relations {
    fn among(images: &[LifecycleImage]) -> Self {
        let indexes: BTreeMap<_, _> = images.iter().enumerate().map(|(at, image)| (image.digest.short(), at)).collect();
        let index_of =
            |digest: &Digest| indexes.get(&digest.short()).copied().filter(|at| images[*at].digest == *digest);
        let subject_of: Vec<_> = images.iter().map(|image| image.subject.as_ref().and_then(index_of)).collect();
        let mut lists_of: Vec<Vec<_>> =
            images.iter().map(|image| image.lists.iter().filter_map(index_of).collect()).collect();
        lists_of.iter_mut().for_each(|lists| lists.sort_unstable());
        let tagged_for: Vec<_> = (images.iter())
            .map(|image| indexes.get(&image.named_in_tags().filter(|named| *named != image.digest.short())?).copied())
            .collect();
        let mut dependents = vec![Vec::new(); images.len()];
        for at in 0..images.len() {
            for on in subject_of[at].iter().chain(&lists_of[at]).chain(&tagged_for[at]) {
                dependents[*on].push(at);
            }
        }
        Self { subject_of, lists_of, tagged_for, dependents }
    }

    fn kinds(&self, images: &[LifecycleImage]) -> Vec<Kind> {
        let mut is_list = vec![false; images.len()];
        self.lists_of.iter().flatten().for_each(|list| is_list[*list] = true);
        let is_attachment = Vec::from_iter((0..images.len()).map(|at| self.is_attachment(images, at)));
        let has_lists = (0..images.len()).any(|at| is_list[at] && !is_attachment[at]);
        let kind = |at: usize| match is_attachment[at] {
            true => Kind::Attachment,
            false if has_lists && !is_list[at] && images[at].tags.is_empty() => Kind::Loose,
            false => Kind::Release,
        };
        (0..images.len()).map(kind).collect()
    }

    fn is_untagged_child(&self, images: &[LifecycleImage], at: usize) -> bool {
        images[at].tags.is_empty() && !self.lists_of[at].is_empty()
    }

    /// Returns whether the image only describes another image, which need not be in the repository.
    ///
    /// That includes an untagged index of referrers. A client that keeps such an index under the tag `sha256-<hex>`
    /// leaves the old one behind whenever it adds a referrer.
    fn is_attachment(&self, images: &[LifecycleImage], at: usize) -> bool {
        let image = &images[at];
        if image.subject.is_some() || image.is_replaced_signature {
            return true;
        }
        if !image.tags.is_empty() {
            return image.tags.iter().all(|tag| tag.subject().is_some_and(|named| named != image.digest.short()));
        }
        let mut children =
            self.dependents[at].iter().filter(|other| self.lists_of[**other].binary_search(&at).is_ok()).peekable();
        children.peek().is_some() && children.all(|child| images[*child].subject.is_some())
    }

    /// Returns for each image whether it depends on one in `from`.
    fn below(&self, from: Vec<usize>) -> Vec<bool> {
        let mut is_below = vec![false; self.dependents.len()];
        self.visit_dependents(from, |at| !std::mem::replace(&mut is_below[at], true));
        is_below
    }

    /// Calls `enter` for every image that depends on an image in `from`, directly or indirectly. An image's dependents
    /// are its attachments and, for an index, its children.
    ///
    /// `enter` must return `false` for an image that it has already seen. The walk then skips that image's dependents.
    fn visit_dependents(&self, mut from: Vec<usize>, mut enter: impl FnMut(usize) -> bool) {
        while let Some(at) = from.pop() {
            from.extend(self.dependents[at].iter().filter(|dependent| enter(**dependent)));
        }
    }

    /// Returns the age by which lifecycle rules sort each image.
    ///
    /// An image that belongs to another one takes that parent's age. For example, a child of an index is as old as the
    /// index. With several parents, the newest counts.
    ///
    /// A child keeps its own age if it is newer than its parents, and either has a tag or was restored from the
    /// archive.
    fn parent_recency(&self, images: &[LifecycleImage]) -> Vec<Recency> {
        let is_parent = |at: &usize| {
            let is_part = self.is_untagged_child(images, *at) || self.tagged_for[*at].is_some();
            self.subject_of[*at].is_none() && (!is_part || images[*at].activated_at.is_some())
        };
        let mut parents: Vec<usize> = (0..images.len()).filter(is_parent).collect();
        parents.sort_unstable_by_key(|at| Reverse(images[*at].recency()));
        let mut newest = vec![None; images.len()];
        for parent in parents {
            let mut enter = |at: usize| {
                let is_new = newest[at].is_none();
                newest[at].get_or_insert(images[parent].recency());
                is_new
            };
            if enter(parent) {
                self.visit_dependents(vec![parent], enter);
            }
        }
        newest.into_iter().zip(images).map(|(newest, image)| newest.unwrap_or(image.recency())).collect()
    }

    fn propagate_to_referrers(&self, images: &[LifecycleImage], decisions: &mut [Option<LifecycleDecision>]) {
        let mut decided: Vec<usize> = (0..images.len()).filter(|at| decisions[*at].is_some()).collect();
        while let Some(subject) = decided.pop() {
            for &at in &self.dependents[subject] {
                if self.subject_of[at] == Some(subject) && decisions[at].is_none() {
                    decisions[at] = decisions[subject];
                    decided.push(at);
                }
            }
        }
    }

    /// Removes the entries from `decisions` that must not be carried out. An image is not archived or expired if:
    /// - another image that is kept still needs it, or
    /// - the action would change nothing, as for an image that is already archived.
    ///
    /// Keeping one image can mean that its own parts must be kept too, so those are checked again.
    fn spare_needed_images(
        &self,
        images: &[LifecycleImage],
        kept_by: &[Option<usize>],
        decisions: &mut [Option<LifecycleDecision>],
    ) {
        let mut to_check: Vec<usize> = (0..images.len()).collect();
        while let Some(at) = to_check.pop() {
            let Some(decision) = decisions[at] else { continue };
            let outlives = |other: &usize| images[*other].state_after(decisions[*other]) < Some(decision.action);
            let is_done = images[at].state_after(None) >= Some(decision.action);
            if is_done || self.subject_of[at].iter().chain(&self.lists_of[at]).chain(&kept_by[at]).any(outlives) {
                decisions[at] = None;
                to_check.extend(&self.dependents[at]);
            }
        }
    }
}

impl LifecycleImage {
    fn is_new(&self, now: Timestamp) -> bool {
        now.since(self.pushed_at) < LOOSE_GRACE
    }

    /// Returns the key that orders images from old to new. An image taken out of the archive counts as newly pushed.
    fn recency(&self) -> Recency {
        (self.pushed_at.max(self.activated_at.unwrap_or_default()), self.digest)
    }

    /// Returns the digest of the image that this attachment belongs to, judging by the attachment's tags. Returns
    /// `None` unless all tags name the same image.
    fn named_in_tags(&self) -> Option<ShortDigest> {
        let mut named = self.tags.iter().map(Tag::subject);
        let first = named.next()??;
        named.all(|other| other == Some(first)).then_some(first)
    }

    /// Returns the image's state once `decision` is carried out: archived, expired, or `None` for active.
    fn state_after(&self, decision: Option<LifecycleDecision>) -> Option<LifecycleAction> {
        let before = self.archived_at.map(|_| LifecycleAction::Archive);
        before.max(decision.map(|decision| decision.action))
    }
}

impl LifecycleRule {
    pub(super) fn selects(&self, image: &LifecycleImage) -> bool {
        self.threshold.is_for_archived() == image.archived_at.is_some() && self.tags.matches(&image.tags)
    }
}

impl TagSelection {
    fn matches(&self, tags: &[Tag]) -> bool {
        let some = |matches: &dyn Fn(&str) -> bool| tags.iter().any(|tag| matches(tag.as_str()));
        match self {
            Self::Any => true,
            Self::Untagged => tags.is_empty(),
            Self::Prefixes(prefixes) => prefixes.iter().all(|prefix| some(&|tag| tag.starts_with(prefix.as_str()))),
            Self::Patterns(patterns) => patterns.iter().all(|pattern| some(&|tag| pattern.matches(tag))),
        }
    }
}

impl Threshold {
    pub(super) fn is_for_archived(self) -> bool {
        matches!(self, Self::SinceArchived(_))
    }

    /// Returns whether the image exceeds this age or count limit, in which case the rule acts on it.
    ///
    /// - `pushed_at` is the image's push time. For a part of another image, such as a child of an index, it is the
    ///   parent's push time.
    /// - `rank` is the number of newer images that count towards the limit.
    fn is_exceeded(self, image: &LifecycleImage, pushed_at: Timestamp, rank: usize, now: Timestamp) -> bool {
        match self {
            Self::CountMoreThan(count) => rank >= count as usize,
            Self::SincePushed(age) => now.since(pushed_at) > age,
            Self::SincePulled(age) => {
                // Leaving the archive counts as a use, so that an old pull does not send the image straight back.
                let used_at = image.pulled_at.max(image.activated_at).unwrap_or(image.pushed_at);
                now.since(used_at) > age
            }
            Self::SinceArchived(age) => image.archived_at.is_some_and(|at| now.since(at) > age),
        }
    }
}
