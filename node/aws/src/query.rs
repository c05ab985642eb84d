//! The AWS Query protocol, which STS, IAM and CloudWatch use. A request is a form with `Action`, `Version` and members
//! with dotted names. The response is XML.

mod form;
mod values;
mod xml;

pub use form::{MalformedForm, Request, parse};
pub use values::{PolicyText, Time};
pub use xml::{CONTENT_TYPE, error, reply};

use crate::Service;

/// Returns the XML namespace of a service. Clients ignore it, but validating tools check it.
pub(crate) fn namespace(service: Service) -> &'static str {
    match service {
        Service::Iam => "https://iam.amazonaws.com/doc/2010-05-08/",
        Service::Sts => "https://sts.amazonaws.com/doc/2011-06-15/",
        Service::CloudWatch => "http://monitoring.amazonaws.com/doc/2010-08-01/",
        Service::Ecr
        | Service::Events
        | Service::Flotilla
        | Service::Kms
        | Service::SecretsManager
        | Service::Signer => "https://ecr.amazonaws.com/doc/2015-09-21/",
    }
}

/// Returns whether `service` uses AWS's Query protocol, which has form-encoded requests and XML replies.
pub const fn is_spoken_by(service: Service) -> bool {
    matches!(service, Service::Iam | Service::Sts | Service::CloudWatch)
}

/// Returns the service that an API version belongs to. The Query protocol has no `X-Amz-Target`, so the version
/// identifies the service.
pub fn service_of_version(version: &str) -> Option<Service> {
    match version {
        "2010-05-08" => Some(Service::Iam),
        "2010-08-01" => Some(Service::CloudWatch),
        "2011-06-15" => Some(Service::Sts),
        _ => None,
    }
}
