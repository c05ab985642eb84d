//! Lists, approves and rejects the join requests that wait for an operator.

use flotilla_aws::flotilla::{
    ApproveJoinRequest, ApproveJoinRequestInput, ListJoinRequests, ListJoinRequestsInput, RefuseJoinRequest,
    RefuseJoinRequestInput,
};

use crate::{
    error::CliError,
    output::{age, plain, table},
    session::{Report, Session},
};

pub(super) async fn list(session: &Session) -> Result<Report, CliError> {
    let listed = session.call::<ListJoinRequests>(&ListJoinRequestsInput {}).await?;
    Ok(session.report(&listed, || {
        let rows = listed.join_requests.iter().map(|request| {
            [
                request.fingerprint.chars().take(16).collect(),
                request.node_name.clone(),
                format!("{}/{}", request.region, request.zone),
                request.source.clone(),
                request.peer_addresses.join(" "),
                age(request.requested_at, session.now),
            ]
        });
        table(["FINGERPRINT", "NODE", "PLACE", "FROM", "ADDRESSES", "AGE"], rows)
    }))
}

pub(super) async fn approve(fingerprint: String, session: &Session) -> Result<Report, CliError> {
    let done = session.call::<ApproveJoinRequest>(&ApproveJoinRequestInput { fingerprint }).await?;
    Ok(session.report(&done, || format!("{} is in the cluster as {}\n", plain(&done.node_name), plain(&done.node_id))))
}

pub(super) async fn refuse(fingerprint: String, session: &Session) -> Result<Report, CliError> {
    let done = session.call::<RefuseJoinRequest>(&RefuseJoinRequestInput { fingerprint }).await?;
    Ok(session.report(&done, || format!("rejected the join request of {}\n", plain(&done.node_name))))
}

#[cfg(test)]
mod tests {
    use crate::{
        fake_node::FakeNode,
        run::tests::{calls, execute_line},
    };

    #[tokio::test]
    async fn join_requests_are_listed_approved_and_refused() {
        let listed = r#"{"joinRequests": [{"fingerprint": "0123456789abcdef0123", "nodeName": "n4", "region": "eu", "zone": "a",
            "source": "10.0.0.4:999", "peerAddresses": ["10.0.0.4:7000"], "requestedAt": 99999999999.0}]}"#;
        let node = FakeNode::start(&[
            (200, listed),
            (200, r#"{"nodeId": "04", "nodeName": "n4"}"#),
            (200, r#"{"nodeName": "n5"}"#),
        ])
        .await;
        let report = execute_line(&node, &["node", "requests"]).await.unwrap();
        assert_eq!(
            report.text,
            "FINGERPRINT       NODE  PLACE  FROM          ADDRESSES      AGE\n\
             0123456789abcdef  n4    eu/a   10.0.0.4:999  10.0.0.4:7000  0s\n"
        );
        let report = execute_line(&node, &["node", "approve", "01234567"]).await.unwrap();
        assert_eq!(report.text, "n4 is in the cluster as 04\n");
        let report = execute_line(&node, &["node", "refuse", "01234567"]).await.unwrap();
        assert_eq!(report.text, "rejected the join request of n5\n");
        assert_eq!(calls(&node)[1].1, r#"{"fingerprint":"01234567"}"#);
        assert_eq!(execute_line(&node, &["node", "approve", "0123"]).await.unwrap_err().code(), 2);
    }
}
