//! The greeting: the first message that each side sends on a new connection. It contains the sender's identity, cluster
//! epoch and log position, which the other side checks.

use flotilla_runtime::BoxFuture;
use quinn::{Connection, ConnectionError, ReadError, RecvStream, SendStream};

use super::{
    admission::is_by_key,
    body::SendHalf,
    frame::{self, FrameError, Hello},
    shared::{ClusterContext, QuicShared},
};
use crate::{Class, Peer, PeerRefusal, identity::VerifiedCertificate};

/// The reason why the exchange of opening messages (greetings) on a new connection failed.
pub(super) enum GreetingError {
    /// This side refused the peer, and must close the connection with this reason.
    Refused(PeerRefusal),
    /// The connection was closed.
    Closed(ConnectionError),
}

impl From<FrameError> for GreetingError {
    fn from(error: FrameError) -> Self {
        match &error {
            FrameError::Interrupted(ReadError::ConnectionLost(reason)) => Self::Closed(reason.clone()),
            _ => Self::Refused(error.refusal().unwrap_or(PeerRefusal::Malformed)),
        }
    }
}

impl From<ConnectionError> for GreetingError {
    fn from(error: ConnectionError) -> Self {
        Self::Closed(error)
    }
}

impl QuicShared {
    fn hello(&self, context: &ClusterContext, class: Class) -> Hello {
        let credentials = self.credentials();
        Hello {
            cluster: credentials.identity.cluster,
            epoch: context.view.load().meta.cluster_epoch,
            node: credentials.identity.node,
            boot: self.boot,
            level: self.level,
            class: class.into(),
            payload: context.greeting.own(),
        }
    }

    /// Checks the peer's greeting. The node and cluster ids in it are not trusted by themselves, so they must match
    /// those in the peer's certificate.
    fn check_hello(
        &self,
        connection: &Connection,
        context: &ClusterContext,
        proof: &VerifiedCertificate,
        hello: &Hello,
    ) -> Result<(), GreetingError> {
        if hello.node != proof.node || hello.cluster != proof.cluster {
            return Err(GreetingError::Refused(PeerRefusal::Malformed));
        }
        // A peer that connects by key takes no part in Raft here, and its log may belong to another history.
        if is_by_key(connection) {
            return Ok(());
        }
        context.greeting.check(Peer { node: proof.node }, &hello.payload).map_err(GreetingError::Refused)
    }

    /// Exchanges the opening messages of a connection as the dialling side, which sends first. Returns the peer's
    /// message.
    pub(super) async fn greet(
        &self,
        connection: &Connection,
        context: &ClusterContext,
        proof: &VerifiedCertificate,
        class: Class,
    ) -> Result<Hello, GreetingError> {
        let (send, mut recv) = connection.open_bi().await?;
        self.send_hello(send, context, class).await?;
        let theirs = match frame::read_hello(&mut recv).await {
            Ok(theirs) => theirs,
            // The peer ended the stream without a reply, so it is refusing this node. It gives its reason when it
            // closes the connection, which may happen a little later. Wait for that.
            Err(FrameError::Ended | FrameError::Interrupted(ReadError::Reset(_))) => {
                return Err(connection.closed().await.into());
            }
            Err(error) => return Err(error.into()),
        };
        self.check_hello(connection, context, proof, &theirs)?;
        Ok(theirs)
    }

    /// Exchanges the opening messages of a connection as the accepting side. It checks the peer's message before
    /// replying, so that a refused peer is sent nothing.
    pub(super) async fn accept_greeting(
        &self,
        connection: &Connection,
        context: &ClusterContext,
        proof: &VerifiedCertificate,
    ) -> Result<Hello, GreetingError> {
        let (send, mut recv): (SendStream, RecvStream) = connection.accept_bi().await?;
        let theirs = frame::read_hello(&mut recv).await?;
        self.check_hello(connection, context, proof, &theirs)?;
        self.send_hello(send, context, theirs.class.into()).await?;
        Ok(theirs)
    }

    fn send_hello<'a>(
        &'a self,
        stream: SendStream,
        context: &'a ClusterContext,
        class: Class,
    ) -> BoxFuture<'a, Result<(), GreetingError>> {
        Box::pin(async move {
            let own = frame::hello(&self.hello(context, class))?;
            let mut sending = SendHalf::new(stream);
            // Ignore a write error. If the connection has closed, the next attempt to use it will report that.
            if sending.write(own).await.is_ok() {
                sending.finish();
            }
            Ok(())
        })
    }
}
