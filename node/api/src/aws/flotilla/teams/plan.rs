//! A list of calls that is checked as a whole, and then made as the caller.

use flotilla_aws::{ErrorCode, Operation, Service, flotilla::CreateRobot, json};
use flotilla_service::{Caller, Demand};

use crate::aws::{self, AwsError, Call, Failure, Handle};

#[derive(Default)]
pub(super) struct Plan {
    steps: Vec<Step>,
    /// The permissions that the steps' handlers will check themselves.
    pub(super) further: Vec<Demand>,
    /// Hints for the caller.
    pub(super) notes: Vec<String>,
}

struct Step {
    service: Service,
    operation: &'static str,
    demand: Demand,
    input: Vec<u8>,
}

impl Plan {
    pub(super) fn add<O: Handle>(&mut self, input: &O::Input) -> Result<(), Failure> {
        O::check(input)?;
        let (demand, input) = (aws::demand_of::<O>(input)?, json::encode(input));
        self.steps.push(Step { service: O::SERVICE, operation: O::NAME, demand, input });
        Ok(())
    }

    /// Returns whether the last call creates a robot. No call may follow that one, or its secret could be lost.
    pub(super) fn creates_robot(&self) -> bool {
        self.steps.last().is_some_and(|step| step.operation == CreateRobot::NAME)
    }

    /// Makes the calls in order, and returns the output of the last. A caller who lacks a permission changes nothing.
    pub(super) async fn run(&self, call: Call<'_>) -> Result<Vec<u8>, Failure> {
        self.steps.iter().map(|step| &step.demand).chain(&self.further).try_for_each(|it| call.require(it))?;
        let mut output = Vec::new();
        for (done, step) in self.steps.iter().enumerate() {
            output = match send(call, step.service, step.operation, &step.input).await {
                Ok(output) => output,
                Err(error) if done == 0 || error.retry_after().is_some() => return Err(error.into()),
                Err(error) => {
                    let cause = error.message().trim_end_matches('.');
                    let text = format!(
                        "{} failed: {cause}. The team is partly changed; repeat this to complete it.",
                        step.operation
                    );
                    return Err(AwsError::new(error.code(), text).into());
                }
            };
        }
        Ok(output)
    }
}

/// Calls an operation that only reads.
pub(super) async fn read<O: Operation>(call: Call<'_>, input: &O::Input) -> Result<O::Output, AwsError> {
    let output = send(call, O::SERVICE, O::NAME, &json::encode(input)).await?;
    json::decode(&output).map_err(|error| AwsError::new(ErrorCode::SERVER, error.to_string()))
}

async fn send(call: Call<'_>, service: Service, operation: &str, input: &[u8]) -> Result<Vec<u8>, AwsError> {
    // A retry plans only what is still missing, so its first change is not the one that had the request's key.
    let caller = Caller { idempotency: None, ..call.permit.caller().clone() };
    aws::call(call.app, call.context, &caller, service, operation, input).await
}
