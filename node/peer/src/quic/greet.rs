//! The greeting on the first stream of a connection. Each side sends its identity, epoch and log position, and checks
//! the other side's greeting.

use flotilla_runtime::BoxFuture;
use quinn::{Connection, ConnectionError, ReadError, RecvStream, SendStream};

use super::{
    body::Sending,
    frame::{self, FrameError, Hello},
    shared::{Context, Shared},
};
use crate::{Class, Peer, Refusal, identity::Proof};

/// The reason why a greeting failed.
pub(super) enum Ungreeted {
    /// This side refused the peer, and must close the connection with this reason.
    Refused(Refusal),
    /// The connection was closed.
    Gone(ConnectionError),
}

impl From<FrameError> for Ungreeted {
    fn from(error: FrameError) -> Self {
        match &error {
            FrameError::Cut(ReadError::ConnectionLost(reason)) => Self::Gone(reason.clone()),
            _ => Self::Refused(error.refusal().unwrap_or(Refusal::Malformed)),
        }
    }
}

impl From<ConnectionError> for Ungreeted {
    fn from(error: ConnectionError) -> Self {
        Self::Gone(error)
    }
}

impl Shared {
    fn hello(&self, context: &Context, class: Class) -> Hello {
        let credentials = self.credentials();
        Hello {
            cluster: credentials.identity.cluster,
            epoch: context.view.load().meta.cluster_epoch,
            node: credentials.identity.node,
            boot: self.boot,
            level: self.level,
            class: class.into(),
            marks: context.greeting.own(),
        }
    }

    /// Checks the peer's greeting. The ids in it are only informational, and must match the certificate.
    fn judge(&self, context: &Context, proof: &Proof, hello: &Hello) -> Result<(), Ungreeted> {
        if hello.node != proof.node || hello.cluster != proof.cluster {
            return Err(Ungreeted::Refused(Refusal::Malformed));
        }
        context.greeting.check(Peer { node: proof.node }, &hello.marks).map_err(Ungreeted::Refused)
    }

    /// Greets as the dialling side, which sends first.
    pub(super) async fn greet(
        &self,
        connection: &Connection,
        context: &Context,
        proof: &Proof,
        class: Class,
    ) -> Result<Hello, Ungreeted> {
        let (send, mut recv) = connection.open_bi().await?;
        self.say(send, context, class).await?;
        let theirs = match frame::read_hello(&mut recv).await {
            Ok(theirs) => theirs,
            // A refusing peer sends no greeting. The stream may end before the connection does, so wait for the close,
            // which carries the reason.
            Err(FrameError::Ended | FrameError::Cut(ReadError::Reset(_))) => {
                return Err(connection.closed().await.into());
            }
            Err(error) => return Err(error.into()),
        };
        self.judge(context, proof, &theirs)?;
        Ok(theirs)
    }

    /// Greets as the accepting side. It checks the peer's greeting first, so that a refused peer is sent nothing.
    pub(super) async fn be_greeted(
        &self,
        connection: &Connection,
        context: &Context,
        proof: &Proof,
    ) -> Result<Hello, Ungreeted> {
        let (send, mut recv): (SendStream, RecvStream) = connection.accept_bi().await?;
        let theirs = frame::read_hello(&mut recv).await?;
        self.judge(context, proof, &theirs)?;
        self.say(send, context, theirs.class.into()).await?;
        Ok(theirs)
    }

    fn say<'a>(
        &'a self,
        stream: SendStream,
        context: &'a Context,
        class: Class,
    ) -> BoxFuture<'a, Result<(), Ungreeted>> {
        Box::pin(async move {
            let own = frame::hello(&self.hello(context, class))?;
            let mut sending = Sending::new(stream);
            // A write error is ignored here. A closed connection shows up in the next read or the next stream.
            if sending.write(own).await.is_ok() {
                sending.finish();
            }
            Ok(())
        })
    }
}
