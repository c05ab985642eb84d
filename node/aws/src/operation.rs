use serde::{Serialize, de::DeserializeOwned};

use crate::{
    Data,
    validate::{Checked, InvalidParameter},
};

/// An AWS service, such as ECR or IAM. Each operation belongs to one service, and a request's signature names that
/// service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Service {
    Ecr,
    /// EventBridge.
    Events,
    Flotilla,
    Iam,
    SecretsManager,
    Sts,
    Kms,
    CloudWatch,
    Signer,
}

impl Service {
    pub const ALL: [Self; 9] = [
        Self::Ecr,
        Self::Events,
        Self::Flotilla,
        Self::Iam,
        Self::SecretsManager,
        Self::Sts,
        Self::Kms,
        Self::CloudWatch,
        Self::Signer,
    ];

    /// Returns the part of `X-Amz-Target` before the dot.
    pub const fn target_prefix(self) -> &'static str {
        match self {
            Self::Ecr => "AmazonEC2ContainerRegistry_V20150921",
            Self::Events => "AWSEvents",
            Self::Flotilla => "Flotilla_20261101",
            Self::Iam => "AWSIdentityManagementV20100508",
            Self::SecretsManager => "secretsmanager",
            Self::Sts => "AWSSecurityTokenServiceV20110615",
            Self::Kms => "TrentService",
            Self::CloudWatch => "GraniteServiceVersion20100801",
            // AWS's clients send no target to Signer, so only Flotilla's clients use this one.
            Self::Signer => "Signer_20170825",
        }
    }

    /// Returns the service name used in a signature's scope. Action names such as `ecr:ListImages` use it too, except
    /// those of CloudWatch.
    pub const fn signing_name(self) -> &'static str {
        match self {
            Self::Ecr => "ecr",
            Self::Events => "events",
            Self::Flotilla => "flotilla",
            Self::Iam => "iam",
            Self::SecretsManager => "secretsmanager",
            Self::Sts => "sts",
            Self::Kms => "kms",
            Self::CloudWatch => "monitoring",
            Self::Signer => "signer",
        }
    }

    /// Splits a value of `X-Amz-Target` into service and operation name. Returns `None` for an unsupported service.
    pub fn of_target(target: &str) -> Option<(Self, &str)> {
        let (prefix, operation) = target.split_once('.')?;
        Self::ALL.into_iter().find(|service| service.target_prefix() == prefix).map(|service| (service, operation))
    }
}

/// An API operation, with its name, input and output.
pub trait Operation: Send + Sync + 'static {
    const SERVICE: Service;
    const NAME: &'static str;
    type Input: Data + Default + Serialize + DeserializeOwned + Send + Sync;
    type Output: Data + Serialize + DeserializeOwned + Send + Sync;

    /// Checks the input against the API's constraints, as far as that is possible without any state.
    ///
    /// # Errors
    /// Reports the first member, in the order of AWS's model, that violates a constraint.
    fn check(_input: &Self::Input) -> Result<(), InvalidParameter> {
        Ok(())
    }

    /// Returns the value of `X-Amz-Target` for this operation.
    fn target() -> String {
        format!("{}.{}", Self::SERVICE.target_prefix(), Self::NAME)
    }
}

/// The input of any operation. Code that takes this is compiled once instead of once for each operation.
pub trait AnyInput: Send {
    /// Returns the operation's service and name.
    fn operation(&self) -> (Service, &'static str);
    fn shape(&mut self) -> &mut dyn Data;

    /// # Errors
    /// Fails like [`Operation::check`].
    fn check(&self) -> Checked;
}

/// Ties an input to its operation, since several operations may share a shape.
pub struct InputOf<O: Operation>(pub O::Input);

impl<O: Operation> AnyInput for InputOf<O> {
    fn operation(&self) -> (Service, &'static str) {
        (O::SERVICE, O::NAME)
    }

    fn shape(&mut self) -> &mut dyn Data {
        &mut self.0
    }

    fn check(&self) -> Checked {
        O::check(&self.0)
    }
}

/// Declares an operation as a unit struct that implements [`Operation`].
macro_rules! operation {
    ($(#[$doc:meta])* $service:ident :: $name:ident($input:ty) -> $output:ty $(, check = $check:expr)?) => {
        $(#[$doc])*
        pub struct $name;

        impl $crate::Operation for $name {
            const SERVICE: $crate::Service = $crate::Service::$service;
            const NAME: &'static str = stringify!($name);
            type Input = $input;
            type Output = $output;
            $(
                fn check(input: &$input) -> Result<(), $crate::validate::InvalidParameter> {
                    let check: fn(&$input) -> Result<(), $crate::validate::InvalidParameter> = $check;
                    check(input)
                }
            )?
        }
    };
}
pub(crate) use operation;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn targets_name_service_and_operation() {
        assert_eq!(
            Service::of_target("AmazonEC2ContainerRegistry_V20150921.ListImages"),
            Some((Service::Ecr, "ListImages"))
        );
        assert_eq!(Service::of_target("Flotilla_20261101.GetStatus"), Some((Service::Flotilla, "GetStatus")));
        for unknown in
            ["", "ListImages", "DynamoDB_20120810.GetItem", "amazonec2containerregistry_v20150921.ListImages"]
        {
            assert_eq!(Service::of_target(unknown), None, "{unknown}");
        }
    }
}
