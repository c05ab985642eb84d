use super::{ListInput, NameInput, NoOutput, check_list, check_name, check_named, check_text};
use crate::{
    operation::operation,
    secretsmanager::Sensitive,
    shape::shapes,
    validate::{self, Checked, InvalidParameter},
};

/// The headers that a delivery sets itself, or that control its connection.
const RESERVED_HEADERS: [&str; 6] = ["host", "content-length", "content-type", "connection", "transfer-encoding", "te"];

operation!(Events::CreateConnection(ConnectionInput) -> Connection, check = check_connection);
operation!(Events::UpdateConnection(ConnectionInput) -> Connection, check = check_connection);
operation!(Events::DescribeConnection(NameInput) -> Connection, check = check_named);
operation!(Events::DeleteConnection(NameInput) -> Connection, check = check_named);
operation!(Events::ListConnections(ListInput) -> ListConnectionsOutput, check = check_list);
operation!(Events::CreateApiDestination(ApiDestinationInput) -> ApiDestination, check = check_destination);
operation!(Events::UpdateApiDestination(ApiDestinationInput) -> ApiDestination, check = check_destination);
operation!(Events::DescribeApiDestination(NameInput) -> ApiDestination, check = check_named);
operation!(Events::DeleteApiDestination(NameInput) -> NoOutput, check = check_named);
operation!(Events::ListApiDestinations(ListInput) -> ListApiDestinationsOutput, check = check_list);

shapes! {
    case = "PascalCase";

    /// Creates or updates a connection. An update leaves absent members unchanged.
    ConnectionInput {
        name: String,
        + description: String,
        + authorization_type: String,
        + auth_parameters: AuthParameters,
    }

    AuthParameters {
        + basic_auth_parameters: BasicAuth,
        + api_key_auth_parameters: ApiKeyAuth,
    }

    BasicAuth {
        username: String,
        + /// Never returned.
        password: Sensitive,
    }

    ApiKeyAuth {
        api_key_name: String,
        + /// Never returned.
        api_key_value: Sensitive,
    }

    Connection {
        name: String,
        connection_arn: String,
        connection_state: String,
        authorization_type: String,
        auth_parameters: AuthParameters,
        creation_time: f64,
        last_modified_time: f64,
        + description: String,
        + /// Only `DescribeConnection` returns this.
        secret_arn: String,
    }

    ListConnectionsOutput {
        connections: Vec<Connection>,
        + next_token: String,
    }

    /// Creates or updates an API destination. An update leaves absent members unchanged.
    ApiDestinationInput {
        name: String,
        + description: String,
        + connection_arn: String,
        + invocation_endpoint: String,
        + http_method: String,
        + invocation_rate_limit_per_second: u32,
    }

    ApiDestination {
        name: String,
        api_destination_arn: String,
        api_destination_state: String,
        connection_arn: String,
        invocation_endpoint: String,
        http_method: String,
        invocation_rate_limit_per_second: u32,
        creation_time: f64,
        last_modified_time: f64,
        + description: String,
    }

    ListApiDestinationsOutput {
        api_destinations: Vec<ApiDestination>,
        + next_token: String,
    }
}

fn check_connection(input: &ConnectionInput) -> Checked {
    check_name("Name", &input.name)?;
    check_text("Description", input.description.as_ref(), 512)?;
    if let Some(kind) = &input.authorization_type {
        validate::one_of("AuthorizationType", kind, &["API_KEY", "BASIC"])?;
    }
    let Some(auth) = &input.auth_parameters else { return Ok(()) };
    let check_secret = |member: &str, secret: &Option<Sensitive>| {
        let secret = &validate::given(member, secret.as_ref())?.0;
        validate::length(member, secret, 1, 512)?;
        let has_control = secret.contains(char::is_control);
        if has_control { Err(InvalidParameter::new(member, "must not contain control characters")) } else { Ok(()) }
    };
    match (input.authorization_type.as_deref(), &auth.basic_auth_parameters, &auth.api_key_auth_parameters) {
        (None | Some("BASIC"), Some(basic), None) => {
            validate::length("Username", &basic.username, 1, 512)?;
            check_secret("Password", &basic.password)
        }
        (None | Some("API_KEY"), None, Some(key)) => {
            check_name("ApiKeyName", &key.api_key_name)?;
            if RESERVED_HEADERS.iter().any(|header| key.api_key_name.eq_ignore_ascii_case(header)) {
                return Err(InvalidParameter::new("ApiKeyName", "names a header that every delivery sets itself"));
            }
            check_secret("ApiKeyValue", &key.api_key_value)
        }
        _ => Err(InvalidParameter::new("AuthParameters", "must have exactly the parameters of the AuthorizationType")),
    }
}

fn check_destination(input: &ApiDestinationInput) -> Checked {
    check_name("Name", &input.name)?;
    check_text("Description", input.description.as_ref(), 512)?;
    check_text("InvocationEndpoint", input.invocation_endpoint.as_ref(), 2_048)?;
    validate::one_of("HttpMethod", input.http_method.as_deref().unwrap_or("POST"), &["POST"])?;
    if input.invocation_rate_limit_per_second == Some(0) {
        return Err(InvalidParameter::new("InvocationRateLimitPerSecond", "must be at least 1"));
    }
    Ok(())
}
