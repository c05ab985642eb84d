use super::{EventKind, EventRule};
use crate::scan::Severity;

impl EventRule {
    /// Returns whether the rule delivers this event. Each non-empty filter must match it.
    pub fn wants(&self, what: &EventKind) -> bool {
        let is_type = |name: &String| name == what.detail_type();
        let is_below = |prefix: &String| what.ordering_key().starts_with(prefix.as_str());
        let has_severity = |name: &String| Severity::from_name(name).is_some_and(|severity| what.reports(severity));
        let passes = |list: &[String], is: &dyn Fn(&String) -> bool| list.is_empty() || list.iter().any(is);
        passes(&self.detail_types, &is_type)
            && passes(&self.repository_prefixes, &is_below)
            && passes(&self.severities, &has_severity)
    }
}

impl EventKind {
    /// Returns whether the event is about at least one finding with this severity.
    fn reports(&self, severity: Severity) -> bool {
        match self {
            Self::Scan(scan) => scan.counts.get(severity) > 0,
            Self::Finding(event) | Self::FindingGroup(event, _) => event.finding.severity == severity,
            _ => false,
        }
    }

    /// Returns the key that orders deliveries: events with the same key are delivered in order. The key is the event's
    /// repository. For an event about blocking, it is the name of what was blocked.
    pub fn ordering_key(&self) -> &str {
        match self {
            Self::Block { what, .. } => what,
            _ => self.repository().map_or("", |name| name.as_str()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_must_match_every_filter_that_is_set() {
        let block = |what: &str| EventKind::Block { what: what.into(), reason: String::new(), lifted: false };
        let rule = |types: &[&str], prefixes: &[&str], severities: &[&str]| {
            let texts = |list: &[&str]| list.iter().map(|&text| text.to_owned()).collect();
            EventRule {
                name: "ops".into(),
                detail_types: texts(types),
                repository_prefixes: texts(prefixes),
                severities: texts(severities),
                url: String::new(),
                secret: None,
                enabled: true,
            }
        };
        let pulled = EventKind::PullThrough {
            rule: "hub".parse().unwrap(),
            upstream: String::new(),
            repository: "hub/team/app".parse().unwrap(),
            tag: None,
            digest: None,
            failure: None,
        };
        let pull = "ECR Pull Through Cache Action";
        for (rule, what, wants) in [
            (rule(&[], &[], &[]), &pulled, true),
            (rule(&[pull, "ECR Image Action"], &["x", "hub/te"], &[]), &pulled, true),
            (rule(&["ECR Image Action"], &[], &[]), &pulled, false),
            (rule(&[pull], &["team"], &[]), &pulled, false),
            (rule(&[], &[], &["HIGH"]), &pulled, false),
            (rule(&[], &["hub/"], &[]), &block("hub/team:v1"), true),
            (rule(&[], &["hub/"], &[]), &block("hubble"), false),
        ] {
            assert_eq!(rule.wants(what), wants, "{rule:?} {what:?}");
        }
    }
}
