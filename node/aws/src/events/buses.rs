use super::{ListInput, check_list, check_text};
use crate::{operation::operation, shape::shapes};

operation!(
    Events::DescribeEventBus(DescribeEventBusInput) -> EventBus,
    check = |input| check_text("Name", input.name.as_ref(), 1_600)
);
operation!(Events::ListEventBuses(ListInput) -> ListEventBusesOutput, check = check_list);

shapes! {
    case = "PascalCase";

    DescribeEventBusInput {
        + /// The name or ARN of the bus; the default bus if absent.
        name: String,
    }

    EventBus {
        name: String,
        arn: String,
    }

    ListEventBusesOutput {
        event_buses: Vec<EventBus>,
    }
}
