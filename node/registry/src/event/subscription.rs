//! Subscriptions: the common form of an event rule and of a target of an EventBridge rule.

use super::{
    ApiDestination, BusRule, Connection, Envelope, Event, EventPattern, EventRule, RegistryIdentity, bus::name_in_arn,
};
use crate::{Encrypted, document::Documents};

/// A webhook, and the events that it receives.
#[derive(Clone, Debug, PartialEq)]
pub struct Subscription {
    /// The name under which the state records how far the events have been delivered.
    pub name: String,
    pub url: String,
    pub credential: Credential,
    /// The ARN of an API destination, and the most deliveries that all rules together may send it in a second.
    pub rate_limit: Option<(String, u32)>,
    /// Whether events are delivered now. A disabled event rule receives its events once it is enabled again.
    pub enabled: bool,
    filter: Filter,
}

/// How a delivery proves to its receiver that it comes from this registry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Credential {
    /// The key of a signature, encrypted under [`super::WEBHOOK_PURPOSE`].
    SigningKey(Option<Encrypted>),
    /// A header, whose value is encrypted under [`super::CONNECTION_PURPOSE`].
    Header { name: String, value: Encrypted },
}

#[derive(Clone, Debug, PartialEq)]
enum Filter {
    Rule(EventRule),
    Pattern(EventPattern),
}

impl Subscription {
    /// Returns whether the webhook receives the event with this number.
    pub fn wants(&self, registry: &RegistryIdentity, number: u64, event: &Event) -> bool {
        match &self.filter {
            Filter::Rule(rule) => rule.wants(&event.what),
            Filter::Pattern(pattern) => {
                serde_json::to_value(Envelope::of(registry, number, event)).is_ok_and(|event| pattern.matches(&event))
            }
        }
    }
}

impl Documents {
    /// Returns a subscription for each event rule, and for each target of an enabled EventBridge rule. A target is left
    /// out if its destination or that destination's connection was deleted.
    pub fn subscriptions(&self) -> Vec<Subscription> {
        let of_rule = |rule: &EventRule| Subscription {
            name: rule.name.clone(),
            url: rule.url.clone(),
            credential: Credential::SigningKey(rule.secret.clone()),
            rate_limit: None,
            enabled: rule.enabled,
            filter: Filter::Rule(rule.clone()),
        };
        let mut subscriptions: Vec<Subscription> = self.all::<EventRule>().map(|(_, rule)| of_rule(rule)).collect();
        for (_, rule) in self.all::<BusRule>().filter(|(_, rule)| rule.enabled) {
            let Ok(pattern) = EventPattern::parse(&rule.pattern) else { continue };
            for (id, target) in &rule.targets {
                let Some(destination) = self.destination(&target.destination_arn) else { continue };
                let Some(connection) = self.connection(&destination.connection_arn) else { continue };
                let (name, value) = (connection.auth.header().to_owned(), connection.header_value.clone());
                subscriptions.push(Subscription {
                    name: rule.subscription_name(id),
                    url: destination.url.clone(),
                    credential: Credential::Header { name, value },
                    rate_limit: Some((destination.arn.clone(), destination.rate_limit)),
                    enabled: true,
                    filter: Filter::Pattern(pattern.clone()),
                });
            }
        }
        subscriptions
    }

    fn destination(&self, arn: &str) -> Option<&ApiDestination> {
        self.get::<ApiDestination>(name_in_arn(arn)).filter(|destination| destination.arn == arn)
    }

    fn connection(&self, arn: &str) -> Option<&Connection> {
        self.get::<Connection>(name_in_arn(arn)).filter(|connection| connection.arn == arn)
    }
}
