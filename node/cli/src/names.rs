//! Reads the names of images, repositories and prefixes, in every spelling that users pull or that commands print.
//!
//! The node lists what a name can stand for, and the command's [`Purpose`] chooses. A repository of exactly the typed
//! name always wins. With a node that is too old to be asked, a name means only itself.

#[cfg(test)]
mod tests;

use std::{convert::Infallible, io::Write};

use flotilla_aws::{
    ErrorCode,
    flotilla::{ResolveImageName, ResolveImageNameInput, ResolvedImageName},
};
use flotilla_oci::{Digest, Name, looks_like_host};

use crate::{
    error::CliError,
    image::name::ImageName,
    output::{SHORT_DIGEST_DIGITS, plain, terminal},
    session::Session,
};

/// The form of a repository's name, for errors.
pub(crate) const NAME_FORM: &str = "lower-case letters and digits, which `.`, `_`, `-` or `/` may separate";

/// The use that a command makes of a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Takes only the repository of that very name, as a script expects that tests for it or deletes it twice.
    Exact,
    /// Takes the likeliest stored meaning.
    Read,
    /// Takes the repository that a pull would use, even if it does not exist yet.
    Fetch,
    /// Refuses a name with several meanings.
    Change,
    /// Like `Change`, among the deleted images.
    Restore,
    /// Like `Change`, but keeps an upstream's name, with which a block or a gate covers all its caches.
    Cover,
}

/// Resolves an image for a command that only reads it.
pub(crate) async fn image(text: &str, session: &Session) -> Result<ImageName, CliError> {
    image_for(Purpose::Read, text, session).await
}

pub(crate) async fn image_for(purpose: Purpose, text: &str, session: &Session) -> Result<ImageName, CliError> {
    let typed = TypedName::parse(text, session.client.endpoint().authority())?;
    let found = typed.ask(purpose, session).await?;
    if let Some(other) = found.matches.first().filter(|it| it.repository_name != typed.name)
        && typed.means_only_itself(purpose, &found)
    {
        note(&format!("no repository is called {}; did you mean {}?", typed.name, other.repository_name));
    }
    let image = typed.choose(purpose, &found)?;
    if image.repository != typed.name {
        let others = found.matches.iter().skip(1).filter(|_| purpose == Purpose::Read);
        let others: String = others.map(|other| format!("; {} matches too", other.repository_name)).collect();
        note(&format!("{} is {}{others}", typed.name, image.repository));
    }
    Ok(image)
}

/// Reads the name for a command about a repository itself, rather than about its images.
pub(crate) async fn repository(text: &str, session: &Session) -> Result<String, CliError> {
    repository_for(Purpose::Exact, text, session).await
}

pub(crate) async fn repository_for(purpose: Purpose, text: &str, session: &Session) -> Result<String, CliError> {
    match TypedName::parse(text, session.client.endpoint().authority())? {
        TypedName { tag: None, digest: None, short_digest: None, .. } => {
            Ok(image_for(purpose, text, session).await?.repository)
        }
        _ => Err(CliError::Usage(format!("'{text}' is one image: name its repository, without a tag or a digest"))),
    }
}

/// Returns whether the text is a valid name without a tag or a digest. This needs no node.
pub(crate) fn is_repository(text: &str) -> bool {
    matches!(TypedName::parse(text, ""), Ok(TypedName { tag: None, digest: None, short_digest: None, .. }))
}

/// Prepares an image for an operation that maps names itself, and that explains those which it cannot map.
pub(crate) async fn pulled(text: &str, session: &Session) -> Result<String, CliError> {
    let is_short = |typed: TypedName<'_>| typed.short_digest.is_some() || !text.contains('/');
    match TypedName::parse(text, session.client.endpoint().authority()).is_ok_and(is_short) {
        true => Ok(image_for(Purpose::Fetch, text, session).await?.to_string()),
        false => Ok(text.to_owned()),
    }
}

/// Resolves a gate's scope: a repository, a prefix with its slash, or `ROOT`.
pub(crate) async fn scope(text: &str, session: &Session) -> Result<String, CliError> {
    if text == "ROOT" || text.ends_with(['/', '*']) {
        let own = text.strip_prefix(session.client.endpoint().authority()).and_then(|rest| rest.strip_prefix('/'));
        let prefix =
            prefix(own.unwrap_or(text)).map_err(|why| CliError::Usage(format!("'{text}' is not a prefix: {why}")))?;
        return Ok(if prefix == "ROOT" { prefix } else { prefix + "/" });
    }
    let typed = TypedName::parse(text, session.client.endpoint().authority())?;
    let found = typed.ask(Purpose::Cover, session).await?;
    if !found.prefix || found.host_assumed || !found.matches.is_empty() || typed.name != text {
        return repository_for(Purpose::Cover, text, session).await;
    }
    note(&format!("{text} is the prefix {text}/"));
    Ok(format!("{text}/"))
}

/// Returns whether a name has repositories below it, and can mean none itself.
pub(crate) async fn is_only_prefix(text: &str, session: &Session) -> bool {
    let Ok(typed) = TypedName::parse(text, session.client.endpoint().authority()) else { return false };
    let is_prefix = |found: ResolvedImageName| found.prefix && !found.host_assumed && found.matches.is_empty();
    let is_prefix = typed.name == text && typed.ask(Purpose::Read, session).await.is_ok_and(is_prefix);
    if is_prefix {
        note(&format!("{text} is the prefix {text}/"));
    }
    is_prefix
}

/// Reads `shop`, `shop/` or `shop/*` as `shop`.
pub(crate) fn prefix(text: &str) -> Result<String, String> {
    let name = text.strip_suffix("/*").or_else(|| text.strip_suffix('/')).unwrap_or(text);
    match text == "ROOT" || name.parse::<Name>().is_ok() {
        true => Ok(name.to_owned()),
        false => Err(format!("write it like shop, shop/ or shop/*, with {NAME_FORM}")),
    }
}

/// Reads a pattern of names. No name ends in a slash, so `shop/` means `shop/*`.
pub(crate) fn pattern(text: &str) -> Result<String, Infallible> {
    Ok(if text.ends_with('/') { format!("{text}*") } else { text.to_owned() })
}

/// Splits off the first part of a name if docker would take it for a host.
fn split_host(name: &str) -> Option<(&str, &str)> {
    name.split_once('/').filter(|(host, _)| looks_like_host(host))
}

/// Says at once how a name was read, because an error that follows would otherwise make no sense.
fn note(text: &str) {
    let _ = writeln!(terminal::stderr(), "note: {}", plain(text));
}

struct TypedName<'a> {
    text: &'a str,
    /// The repository with its host, unless that is the endpoint.
    name: String,
    has_host: bool,
    is_at_endpoint: bool,
    tag: Option<String>,
    digest: Option<Digest>,
    short_digest: Option<String>,
}

impl<'a> TypedName<'a> {
    fn parse(text: &'a str, endpoint: &str) -> Result<Self, CliError> {
        let invalid = |why: &str| CliError::Usage(format!("'{text}' is not an image or a repository: {why}"));
        if text.contains(':') && read_digest(text).is_some() {
            return Err(invalid("a digest needs its repository, as in REPOSITORY@DIGEST"));
        }
        let (name, digest) = text.split_once('@').map_or((text, None), |(name, digest)| (name, Some(digest)));
        let bad_digest = || invalid(&format!("write its digest, or at least the first {SHORT_DIGEST_DIGITS} digits"));
        let digest = digest.map(|digest| read_digest(digest).ok_or_else(bad_digest)).transpose()?;
        let (host, rest) = split_host(name).map_or((None, name), |(host, rest)| (Some(host), rest));
        let canonical = |host: &str| host.to_ascii_lowercase().replace("localhost", "127.0.0.1");
        let is_at_endpoint = host.is_some_and(|host| canonical(host) == canonical(endpoint));
        // A host without a port is valid as the first part of a repository's name.
        let as_typed = ImageName::read(name).filter(|_| !is_at_endpoint);
        let front = host.filter(|_| !is_at_endpoint && as_typed.is_none()).map(|host| format!("{host}/"));
        let ImageName { repository, tag, .. } = as_typed
            .or_else(|| ImageName::read(rest))
            .ok_or_else(|| invalid(&format!("write NAME, NAME:TAG or NAME@DIGEST; a name has {NAME_FORM}")))?;
        let whole = digest.as_ref().and_then(|digest| digest.parse().ok());
        Ok(Self {
            text,
            name: front.unwrap_or_default() + &repository,
            has_host: host.is_some(),
            is_at_endpoint,
            tag,
            digest: whole,
            short_digest: digest.filter(|_| whole.is_none()),
        })
    }

    async fn ask(&self, purpose: Purpose, session: &Session) -> Result<ResolvedImageName, CliError> {
        let input = ResolveImageNameInput {
            name: self.name.clone(),
            image_tag: self.tag.clone(),
            image_digest: self.digest.map(|digest| digest.to_string()).or_else(|| self.short_digest.clone()),
            deleted: purpose == Purpose::Restore,
            consistent: !matches!(purpose, Purpose::Exact | Purpose::Read | Purpose::Fetch),
        };
        match session.call::<ResolveImageName>(&input).await {
            Err(error) if error.service_code() == Some(ErrorCode::UNKNOWN_OPERATION.0) => match self.short_digest {
                Some(_) => Err(CliError::Usage(format!(
                    "the node is too old for short digests: `flotilla image list {} --json` shows the whole ones",
                    self.name
                ))),
                None => Ok(ResolvedImageName::default()),
            },
            // The key of another account may push, but not ask this.
            Err(error) if error.is_access_denied() => Ok(ResolvedImageName::default()),
            answer => answer,
        }
    }

    fn means_only_itself(&self, purpose: Purpose, found: &ResolvedImageName) -> bool {
        // On Docker Hub, `team/app` may belong to a stranger. Only its official images have names without a slash.
        let is_local = self.is_at_endpoint || (!self.has_host && self.name.contains('/'));
        // An unknown host may be another registry.
        purpose == Purpose::Exact || found.host_assumed || (is_local && found.upstream_name.is_some())
    }

    fn choose(&self, purpose: Purpose, found: &ResolvedImageName) -> Result<ImageName, CliError> {
        let nothing = ResolvedImageName::default();
        let found = if self.means_only_itself(purpose, found) { &nothing } else { found };
        self.check_certain(purpose, found)?;
        let (Self { text, name, .. }, first) = (self, found.matches.first());
        let digest = self.digest.or_else(|| first?.image_digest.as_ref()?.parse().ok());
        if let (Some(short), None) = (&self.short_digest, digest) {
            return Err(CliError::Outcome(format!("no image of {name} that you may list begins with {short}")));
        }
        let stored = first.map(|it| &it.repository_name);
        let may_be_new = self.has_host || purpose == Purpose::Fetch;
        let pulled = found.pulled_name.as_ref().filter(|pulled| may_be_new || *pulled == name);
        let repository = match (purpose, &found.upstream_name) {
            (Purpose::Cover, Some(_)) if self.has_host => None,
            (Purpose::Cover, Some(upstream)) => stored.map(|_| upstream),
            (Purpose::Cover, None) => pulled.or(stored),
            (Purpose::Fetch, _) if self.short_digest.is_none() => pulled.or(stored),
            _ => stored.or(pulled),
        };
        let repository = repository.unwrap_or(name).clone();
        if repository.parse::<Name>().is_err() {
            return Err(CliError::Usage(format!("the host of '{text}' is not this command's endpoint")));
        }
        Ok(ImageName { repository, tag: self.tag.clone(), digest })
    }

    /// Fails if the name leaves more doubt than `purpose` allows.
    fn check_certain(&self, purpose: Purpose, found: &ResolvedImageName) -> Result<(), CliError> {
        let (text, changes) = (self.text, !matches!(purpose, Purpose::Read | Purpose::Fetch));
        if let Some(other) = found.matches.first().filter(|_| changes && found.prefix && self.name == text) {
            return Err(CliError::Usage(format!("'{text}' is ambiguous: name {text}/ or {}", other.repository_name)));
        }
        let covers_all = purpose == Purpose::Cover && found.upstream_name.is_some();
        let has_two_images = found.matches.windows(2).any(|pair| pair[0].image_digest != pair[1].image_digest);
        if has_two_images || (changes && !covers_all && found.matches.len() > 1) {
            let names = found.matches.iter().map(|it| match &it.image_digest {
                Some(digest) => format!("{}@{digest}", it.repository_name),
                None => it.repository_name.clone(),
            });
            return Err(CliError::Usage(format!("'{text}' is ambiguous: name {}", Vec::from_iter(names).join(" or "))));
        }
        Ok(())
    }
}

/// Reads a digest or its beginning. With fewer digits, the digest of a deleted image could match another image.
pub(crate) fn read_digest(text: &str) -> Option<String> {
    let (algorithm, hex) = text.split_once(':').unwrap_or(("sha256", text));
    let width = if algorithm == "sha512" { 128 } else { 64 };
    let is_valid = hex.len() >= SHORT_DIGEST_DIGITS && format!("{algorithm}:{hex:0<width$}").parse::<Digest>().is_ok();
    is_valid.then(|| format!("{algorithm}:{hex}"))
}
