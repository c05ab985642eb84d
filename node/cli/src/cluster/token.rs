//! `flotilla token`: manages the join tokens that admit new nodes.

use std::path::PathBuf;

use clap::Subcommand;
use flotilla_aws::flotilla::{
    CreateJoinToken, CreateJoinTokenInput, CreateJoinTokenOutput, JoinToken, ListJoinTokens, ListJoinTokensInput,
    RevokeJoinToken, RevokeJoinTokenInput,
};
use flotilla_base::{Timestamp, count};

use crate::{
    error::CliError,
    files::private_file::PrivateFile,
    output::{age, duration, facts, plain, table},
    session::{Report, Session},
    time_arg,
};

#[derive(Subcommand, Clone, Debug)]
pub enum TokenCommand {
    /// Create a token that admits one new node, and print it
    #[command(after_long_help = "Examples:\n  \
        flotilla token create --name n4 --output n4.token\n  \
        flotilla token create --network 10.0.0.0/8 --approve\n\n\
        The token is shown once, and is good for half an hour.")]
    Create {
        /// Admit only a node with this name
        #[arg(long)]
        name: Option<String>,
        /// Admit only nodes that connect from this network, such as 10.0.0.0/8
        #[arg(long, value_name = "NETWORK")]
        network: Option<String>,
        /// How long it is valid, such as 30m or 1d; a week at most
        #[arg(long, value_name = "TIME")]
        expires: Option<String>,
        /// How many nodes can join with it
        #[arg(long, value_name = "N")]
        uses: Option<u32>,
        /// A node with this token has to wait until you admit it with `flotilla node approve`
        #[arg(long)]
        approve: bool,
        /// Write the token to a new file that only you can read, instead of printing it
        #[arg(long = "output", short = 'o', value_name = "FILE")]
        write: Option<PathBuf>,
    },
    /// List the tokens, without their secrets
    List,
    /// Revoke a token; nodes that have joined with it remain
    Delete {
        /// Id of the token, as `flotilla token list` shows it
        id: String,
    },
}

pub(crate) async fn run(command: TokenCommand, session: &Session) -> Result<Report, CliError> {
    match command {
        TokenCommand::Create { name, network, expires, uses, approve, write } => {
            let expires_in_seconds = expires.map(|time| time_arg::span(&time)).transpose()?;
            let file = write.as_deref().map(PrivateFile::create).transpose()?;
            let input = CreateJoinTokenInput { node_name: name, network, expires_in_seconds, uses, approve };
            let mut made = match session.call::<CreateJoinToken>(&input).await {
                Ok(made) => made,
                Err(error) => {
                    if let Some(file) = file {
                        file.discard();
                    }
                    return Err(error);
                }
            };
            let path = match file {
                Some(file) => Some(file.write(&(std::mem::take(&mut made.token) + "\n"))?),
                None => None,
            };
            let mut report = session.report(&made, || created(&made, path.as_ref(), session.now));
            if made.peer_addresses.is_empty() {
                report.notes.push("no node of the cluster has a peer port yet: give this one a [peer] section".into());
            }
            Ok(report)
        }
        TokenCommand::List => {
            let listed = session.call::<ListJoinTokens>(&ListJoinTokensInput {}).await?;
            Ok(session.report(&listed, || list(&listed.join_tokens, session.now)))
        }
        TokenCommand::Delete { id } => {
            let done = session.call::<RevokeJoinToken>(&RevokeJoinTokenInput { token_id: id.clone() }).await?;
            Ok(session.report(&done, || format!("revoked {}\n", plain(&id))))
        }
    }
}

fn created(made: &CreateJoinTokenOutput, path: Option<&PathBuf>, now: Timestamp) -> String {
    let token = &made.join_token;
    let file = path.map(|path| path.display().to_string());
    let join: String = made.peer_addresses.iter().map(|address| format!(" --join {address}")).collect();
    let from = file.clone().unwrap_or_else(|| "FILE".into());
    let ends = duration((token.expires_at - now.seconds()).max(0.0) as u64);
    let mut text = facts([
        ("token", file.is_none().then(|| made.token.clone())),
        ("file", file),
        ("id", Some(token.token_id.clone())),
        ("node", token.node_name.clone()),
        ("network", token.network.clone()),
        ("lets in", Some(count(token.uses_left.into(), "node"))),
        ("ends", Some(format!("in {ends}"))),
    ]);
    text += &plain(&format!("on the new node: flotilla serve --config CONFIG{join} --token-file {from}"));
    text.push('\n');
    if token.approve {
        text += "the node waits for your approval: `flotilla node list --waiting`, then `flotilla node approve`\n";
    }
    text
}

fn list(tokens: &[JoinToken], now: Timestamp) -> String {
    let rows = tokens.iter().map(|token| {
        let state = match (token.expired, token.uses_left) {
            (true, _) => "expired",
            (false, 0) => "used",
            (false, _) if token.approve => "asks for approval",
            (false, _) => "good",
        };
        let any = |text: &Option<String>| text.clone().unwrap_or_else(|| "any".into());
        let ends = match token.expires_at - now.seconds() {
            left if left > 0.0 => format!("in {}", duration(left as u64)),
            _ => "-".into(),
        };
        [
            token.token_id.clone(),
            state.to_owned(),
            any(&token.node_name),
            any(&token.network),
            token.uses_left.to_string(),
            ends,
            age(token.created_at, now),
        ]
    });
    table(["TOKEN", "STATE", "NODE", "NETWORK", "USES LEFT", "ENDS", "AGE"], rows)
}

#[cfg(test)]
mod tests {
    use crate::{
        fake_node::FakeNode,
        run::tests::{calls, execute_line},
    };

    const MADE: &str = r#"{"token": "flt1-AAAA", "joinToken": {"tokenId": "t1", "nodeName": "n4", "usesLeft": 1,
        "expiresAt": 0.0, "approve": true}, "peerAddresses": ["10.0.0.1:7000", "10.0.0.2:7000"]}"#;

    #[tokio::test]
    async fn a_new_token_is_printed_with_join_instructions() {
        let node = FakeNode::start(&[(200, MADE)]).await;
        let line = ["token", "create", "--name", "n4", "--expires", "1h", "--approve"];
        let report = execute_line(&node, &line).await.unwrap();
        assert_eq!(
            report.text,
            "token    flt1-AAAA\n\
             id       t1\n\
             node     n4\n\
             lets in  1 node\n\
             ends     in 0s\n\
             on the new node: flotilla serve --config CONFIG --join 10.0.0.1:7000 --join 10.0.0.2:7000 --token-file FILE\n\
             the node waits for your approval: `flotilla node list --waiting`, then `flotilla node approve`\n"
        );
        assert_eq!(calls(&node)[0].1, r#"{"nodeName":"n4","expiresInSeconds":3600,"approve":true}"#);
    }

    #[tokio::test]
    async fn a_token_in_a_file_is_not_printed_and_a_failure_leaves_no_file() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("token");
        let file = path.to_str().unwrap();
        let refused = r#"{"__type": "ConflictException", "message": "no"}"#;
        let node = FakeNode::start(&[(400, refused), (200, MADE), (200, MADE)]).await;
        assert!(execute_line(&node, &["token", "create", "--write", file]).await.is_err());
        assert!(!path.exists());
        let report = execute_line(&node, &["token", "create", "--write", file, "--json"]).await.unwrap();
        assert!(!report.text.contains("flt1-"), "{}", report.text);
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "flt1-AAAA\n");
        assert!(execute_line(&node, &["token", "create", "--write", file]).await.is_err(), "a file is not overwritten");
    }

    #[tokio::test]
    async fn tokens_are_listed_and_revoked() {
        let listed = r#"{"joinTokens": [{"tokenId": "t1", "usesLeft": 1, "expiresAt": 99999999999.0, "createdAt": 0.0},
            {"tokenId": "t2", "usesLeft": 0, "nodeName": "n4", "network": "10.0.0.0/8"}, {"tokenId": "t3", "expired": true}]}"#;
        let node = FakeNode::start(&[(200, listed), (200, "{}")]).await;
        let text = execute_line(&node, &["token", "list"]).await.unwrap().text;
        let states: Vec<&str> = text.lines().skip(1).map(|line| line.split_whitespace().nth(1).unwrap()).collect();
        assert_eq!(states, ["good", "used", "expired"]);
        assert_eq!(execute_line(&node, &["token", "revoke", "t1"]).await.unwrap().text, "revoked t1\n");
        assert_eq!(calls(&node)[1].1, r#"{"tokenId":"t1"}"#);
    }
}
