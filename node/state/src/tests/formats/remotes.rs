//! Samples of the documents about remotes.

use flotilla_registry::{
    access::PrincipalArn,
    document::{Destination, Document, Login, Remote, ReplicationAuthor, Requester},
    secret,
};

use super::Fixtures;
use crate::Op;

pub(super) fn remote_documents(fixtures: &mut Fixtures) {
    let by = Requester {
        principal: PrincipalArn("p".into()),
        session_policy: None,
        source_ip: None,
        private: true,
        region: Some("r".into()),
    };
    let remote = Remote {
        name: "a".into(),
        host: "h".into(),
        destination: Destination { region: "r".into(), account_id: "2".into() },
        prefix: Some("b".into()),
        login: Login::Secret("s".into()),
        by: by.clone(),
    };
    for (name, document) in
        [("remote", Document::from(remote)), ("replication-author", ReplicationAuthor { by }.into())]
    {
        fixtures.record(name, &document);
        assert_eq!(Op::PutDocument { expect_revision: 0, document: Box::new(document) }.properties().level, 15);
    }
    fixtures.record("remote-logins", &(Login::Anonymous, Login::Role("r".into())));
    assert_eq!(secret::pin_for_writing("h"), "h for writing", "a secret stores this text");
}
