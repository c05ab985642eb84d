//! Plans a lifecycle policy for a whole prefix. It is no record of its own: the prefix's template holds it for later
//! repositories, and each existing repository has a copy.
//!
//! The text ends with its prefix's [`stamp`], which tells a copy from an own policy with the same rules. The mark
//! is in the text, so that it follows wherever settings are copied: to a new repository, or to a team's template.
//!
//! Invariant: the plan changes no other setting of a new repository, and opens no new way to create one.

use flotilla_base::Timestamp;
use flotilla_oci::Name;

use super::{Scenario, Template, Templates};
use crate::{Prefix, RepositoryCreation, repository::RepositorySettings};

/// The description of a template that exists only to hold a prefix's lifecycle policy.
pub const LIFECYCLE_DESCRIPTION: &str = "Gives new repositories the lifecycle policy of this prefix";

const SCENARIOS: [Scenario; 4] =
    [Scenario::CreateOnPush, Scenario::CreateRepository, Scenario::PullThroughCache, Scenario::Replication];

/// A change of the lifecycle policy below a prefix.
#[derive(Clone, Debug)]
pub struct PrefixPolicy {
    pub prefix: Prefix,
    /// The new policy, with its stamp. `None` removes the prefix's policy.
    pub text: Option<String>,
    /// Whether the own policies of repositories and of longer prefixes are replaced too.
    pub replaces_own: bool,
    /// The longer prefixes that have their own policy.
    pub own_prefixes: Vec<Prefix>,
    /// The policies of the templates that cover the prefix. They lack a stamp if they were set on the template itself.
    inherited: Vec<String>,
    /// The prefixes whose copies the change replaces.
    replaced: Vec<Prefix>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TemplateChange {
    Create(Template),
    /// Only the lifecycle policy and the scenarios differ from the stored template.
    Update(Template),
    Delete(Prefix),
}

#[derive(Debug, Default)]
pub struct TemplatePlan {
    pub changes: Vec<TemplateChange>,
    /// The template whose other settings a new template copies.
    pub copied: Option<Prefix>,
    /// The scenarios whose new repositories will lack the policy, because they get other settings than the template's.
    pub gaps: Vec<Scenario>,
}

impl PrefixPolicy {
    pub fn new(templates: &Templates, prefix: Prefix, text: Option<String>, replaces_own: bool) -> Self {
        let outer = SCENARIOS.iter().filter(|_| text.is_some()).filter_map(|it| source(templates, &prefix, *it, true));
        let sources = templates.get(&prefix).into_iter().chain(outer);
        let inherited = sources.filter_map(|template| template.settings.lifecycle.clone()).collect();
        let shorter = match &prefix {
            Prefix::Below(name) if text.is_some() => Prefix::above(name),
            _ => Vec::new(),
        };
        let replaced = shorter.into_iter().chain([prefix.clone()]).collect();
        let text = text.map(|text| text.trim_end().to_owned() + &stamp(&prefix, &text));
        let mut policy = Self { prefix, text, replaces_own, own_prefixes: Vec::new(), inherited, replaced };
        let own = templates.iter().filter(|it| policy.inner_name(it).is_some() && policy.is_foreign(&it.settings));
        policy.own_prefixes = own.map(|template| template.prefix.clone()).collect();
        policy
    }

    /// Returns whether the settings have a policy that is not inherited.
    pub fn is_foreign(&self, settings: &RepositorySettings) -> bool {
        let is_known =
            |held: &String| self.inherited.contains(held) || self.replaced.iter().any(|it| has_stamp(held, it));
        settings.lifecycle.as_ref().is_some_and(|held| !is_known(held))
    }

    /// Returns whether the repository or template `name` has the new policy afterwards.
    pub fn applies_to(&self, name: &Name, settings: &RepositorySettings) -> bool {
        self.replaces_own || !(self.is_foreign(settings) || self.own_prefixes.iter().any(|it| it.rest(name).is_some()))
    }

    /// Returns whether the repository or template `name` must be written.
    pub fn changes(&self, name: &Name, settings: &RepositorySettings) -> bool {
        settings.lifecycle != self.text && self.applies_to(name, settings)
    }

    /// Returns the policy that `name` should have, once the prefix's template is written. It comes from the current
    /// `templates`, so that changes which overlap agree on it.
    pub fn wanted(&self, templates: &Templates, name: &Name, settings: &RepositorySettings) -> Option<String> {
        if !self.applies_to(name, settings) {
            return settings.lifecycle.clone();
        }
        let nearest = Self::holder(templates, name).filter(|it| it.prefix.precedence() >= self.prefix.precedence());
        nearest?.settings.lifecycle.clone()
    }

    /// Returns the template of the longest prefix above `name` that was given a policy.
    fn holder<'a>(templates: &'a Templates, name: &Name) -> Option<&'a Template> {
        let mut above = Prefix::above(name).into_iter().rev().filter_map(|prefix| templates.get(&prefix));
        above.find(|it| it.settings.lifecycle.as_ref().is_some_and(|text| has_stamp(text, &it.prefix)))
    }

    /// Returns whether `text` is a copy of the policy of a prefix above `name`.
    pub fn is_copy(name: &Name, text: &str) -> bool {
        Prefix::above(name).iter().any(|prefix| has_stamp(text, prefix))
    }

    /// Plans the templates. `expected` are the scenarios that can occur below the prefix, the most likely one first.
    pub fn plan(&self, templates: &Templates, creation: RepositoryCreation, expected: &[Scenario]) -> TemplatePlan {
        let inner = templates.iter().filter(|it| self.inner_name(it).is_some_and(|at| self.changes(at, &it.settings)));
        let changes = inner.map(|template| TemplateChange::Update(self.written_to(template.clone()))).collect();
        let mut plan = TemplatePlan { changes, ..TemplatePlan::default() };
        let outer = |scenario| source(templates, &self.prefix, scenario, false);
        // These are the settings that the prefix's template would hide, or `None` if no repository is created then.
        let hidden = |scenario| {
            let needs_template = scenario == Scenario::CreateOnPush
                || (scenario == Scenario::PullThroughCache && creation == RepositoryCreation::TemplateRequired);
            let defaults = (!needs_template).then(RepositorySettings::default);
            let settings = outer(scenario).map(|it| it.settings.clone()).or(defaults)?;
            Some(RepositorySettings { lifecycle: self.text.clone(), ..settings })
        };
        let stored = templates.get(&self.prefix);
        let mut template = self.written_to(match stored {
            Some(stored) => stored.clone(),
            None if self.text.is_none() => return plan,
            None => {
                let copied = expected.iter().copied().find(|it| hidden(*it).is_some()).and_then(outer);
                plan.copied = copied.map(|template| template.prefix.clone());
                self.new_template(copied)
            }
        });
        if self.text.is_some() {
            for scenario in SCENARIOS.into_iter().filter(|it| stored.is_none() || expected.contains(it)) {
                match hidden(scenario).filter(|_| !template.applied_for.contains(&scenario)) {
                    Some(settings) if settings == template.settings => template.applied_for.push(scenario),
                    Some(_) if expected.contains(&scenario) => plan.gaps.push(scenario),
                    _ => {}
                }
            }
        }
        let is_spent = self.text.is_none()
            && template.description.as_deref() == Some(LIFECYCLE_DESCRIPTION)
            && template.applied_for.iter().all(|it| hidden(*it).as_ref() == Some(&template.settings));
        plan.changes.extend(match stored {
            None => Some(TemplateChange::Create(template)),
            Some(_) if is_spent => Some(TemplateChange::Delete(template.prefix)),
            Some(stored) => (*stored != template).then_some(TemplateChange::Update(template)),
        });
        plan
    }

    /// Returns the template's prefix as a name, if it is below this prefix.
    pub fn inner_name<'a>(&self, template: &'a Template) -> Option<&'a Name> {
        let Prefix::Below(name) = &template.prefix else { return None };
        self.prefix.rest(name).map(|_| name)
    }

    fn written_to(&self, mut template: Template) -> Template {
        template.settings.lifecycle.clone_from(&self.text);
        template
    }

    fn new_template(&self, copied: Option<&Template>) -> Template {
        Template {
            prefix: self.prefix.clone(),
            description: Some(LIFECYCLE_DESCRIPTION.to_owned()),
            settings: copied.map(|template| template.settings.clone()).unwrap_or_default(),
            applied_for: Vec::new(),
            custom_role_arn: copied.and_then(|template| template.custom_role_arn.clone()),
            // The timestamps are set when the change is applied.
            created_at: Timestamp(0),
            updated_at: Timestamp(0),
        }
    }
}

/// Returns the template for the repositories directly below `prefix`. The prefix's own one counts only `with_own`.
fn source<'a>(templates: &'a Templates, prefix: &Prefix, scenario: Scenario, with_own: bool) -> Option<&'a Template> {
    let own = templates.get(prefix).filter(|own| with_own && own.applied_for.contains(&scenario));
    let Prefix::Below(name) = prefix else { return own };
    own.or_else(|| templates.covering(name, scenario))
}

/// Returns whether `text` has the prefix's stamp. The earliest stored stamps cover no rules.
fn has_stamp(text: &str, prefix: &Prefix) -> bool {
    text.ends_with(&stamp(prefix, text)) || text.ends_with(&stamp(prefix, ""))
}

/// Returns a hash (FNV-1a) of the prefix and the rules, so that any edit makes a copy an own policy. It is written as a
/// line of spaces and tabs, because ECR's grammar has no member for it.
fn stamp(prefix: &Prefix, rules: &str) -> String {
    let bytes = prefix.as_str().bytes().chain(rules.trim_end().bytes());
    let hash = bytes.fold(0x811c_9dc5, |hash: u32, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
    ['\n'].into_iter().chain((0..u32::BITS).map(|bit| if (hash >> bit) & 1 == 0 { ' ' } else { '\t' })).collect()
}

#[cfg(test)]
mod tests {
    use super::{Scenario::*, *};

    fn template(prefix: &str, applied_for: &[Scenario], scan_on_push: bool, lifecycle: Option<&str>) -> Template {
        let blank = PrefixPolicy::new(&Templates::default(), prefix.parse().unwrap(), None, false).new_template(None);
        let settings = RepositorySettings { scan_on_push, lifecycle: lifecycle.map(Into::into), ..Default::default() };
        Template { settings, applied_for: applied_for.to_vec(), ..blank }
    }

    fn stamped(text: &str) -> String {
        text.to_owned() + &stamp(&"shop".parse().unwrap(), text)
    }

    fn plan(templates: &[Template], text: Option<&str>) -> TemplatePlan {
        let templates = templates.iter().cloned().collect();
        let policy = PrefixPolicy::new(&templates, "shop".parse().unwrap(), text.map(Into::into), false);
        policy.plan(&templates, RepositoryCreation::TemplateRequired, &[CreateOnPush, CreateRepository])
    }

    #[test]
    fn a_new_template_opens_no_way_to_create_repositories_and_hides_no_setting() {
        let created =
            |scenarios, scans| [TemplateChange::Create(template("shop", scenarios, scans, Some(&stamped("1"))))];
        let alone = plan(&[], Some("1"));
        assert_eq!(alone.changes, created(&[CreateRepository, Replication], false));
        assert_eq!(alone.gaps, []);
        let below = plan(&[template("ROOT", &[CreateOnPush], true, None)], Some("1"));
        assert_eq!(below.changes, created(&[CreateOnPush], true));
        assert_eq!((below.copied, below.gaps), (Some(Prefix::Root), vec![CreateRepository]));
    }

    #[test]
    fn a_longer_prefix_follows_unless_it_has_its_own_policy() {
        let with = |prefix, text: Option<&str>| template(prefix, &[CreateRepository], false, text);
        let stored = [
            with("shop", Some("[1]")),
            with("shop/follows", Some("[1]")),
            with("shop/own", Some("7")),
            with("shop/own/inner", None),
            with("shopping", None),
        ];
        let updated = ["shop/follows", "shop"].map(|prefix| TemplateChange::Update(with(prefix, Some(&stamped("2")))));
        assert_eq!(plan(&stored, Some("2")).changes, updated);
    }

    #[test]
    fn a_template_goes_with_the_policy_only_if_it_does_nothing_else() {
        let removed = |scenario| plan(&[template("shop", &[scenario], false, Some("1"))], None).changes;
        assert_eq!(removed(CreateRepository), [TemplateChange::Delete("shop".parse().unwrap())]);
        assert_eq!(removed(CreateOnPush), [TemplateChange::Update(template("shop", &[CreateOnPush], false, None))]);
    }

    #[test]
    fn an_edit_voids_a_stamp_and_the_earliest_stamps_still_count() {
        let earliest = "1\n\t  \t \t \t     \t\t\t\t\t\t   \t    \t \t \t".to_owned();
        let texts = [stamped("1"), stamped("1").replace('1', "999"), earliest];
        assert_eq!(texts.map(|it| PrefixPolicy::is_copy(&"shop/app".parse().unwrap(), &it)), [true, false, true]);
    }
}
