//! Recognises *attachments*: manifests that describe another one, their *subject*. An attachment names its subject in
//! its manifest, or in a tag such as `sha256-<hex>.sig`.

use serde_json::Value;

use self::AttachmentKind::{Attestation, Sbom, Signature, Vex};
use crate::{Algorithm, Digest, Manifest, MediaType, Tag};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AttachmentKind {
    Signature,
    Attestation,
    Sbom,
    Vex,
}

/// Each kind with its name, the ending of its tag, and the types of its layers and manifests. A final `*` stands for
/// any text. The state hash depends on the types of signatures, so a new one needs a new level.
const KINDS: &[(AttachmentKind, &str, Option<&str>, &[&str])] = &[
    (
        Signature,
        "Signature",
        Some(SIGNATURE_ENDING),
        &[
            "application/vnd.dev.sigstore.bundle*",
            MediaType::COSIGN_SIGNATURE,
            "application/vnd.dev.cosign.artifact.sig.v1+json",
            MediaType::NOTATION_SIGNATURE,
            MediaType::JWS,
            MediaType::COSE,
        ],
    ),
    (Attestation, "Attestation", Some(".att"), &["application/vnd.dsse.envelope.v1+json", "application/vnd.in-toto*"]),
    (
        Sbom,
        "SBOM",
        Some(".sbom"),
        &[
            "application/spdx*",
            "text/spdx*",
            "application/vnd.cyclonedx*",
            "application/vnd.syft+json",
            "application/vnd.dev.cosign.artifact.sbom.v1+json",
        ],
    ),
    (Vex, "VEX", None, &["application/openvex+json", "application/vnd.openvex+json", "application/csaf+json"]),
];

pub const SIGNATURE_ENDING: &str = ".sig";

/// The hash of `{}`, the config of an artifact that needs none.
const EMPTY_CONFIG: &str = "44136fa355b3678a1146ad16f7e8649e94fb4fc21fe77e8310c060f61caaff8a";

impl AttachmentKind {
    pub fn of_type(media_type: &str) -> Option<Self> {
        let matches = |it: &&str| it.strip_suffix('*').map_or(*it == media_type, |start| media_type.starts_with(start));
        KINDS.iter().find(|(.., types)| types.iter().any(matches)).map(|(kind, ..)| *kind)
    }

    pub fn of_tag(tag: &Tag) -> Option<Self> {
        let row = KINDS.iter().find(|(_, _, ending, _)| ending.is_some_and(|ending| tag.as_str().ends_with(ending)));
        tag.subject().and(row).map(|(kind, ..)| *kind)
    }

    /// Returns a kind if every layer has one. It is `Signature` only if all layers are signatures.
    pub fn of_layers(manifest: &Manifest) -> Option<Self> {
        let mut layers = manifest.blobs.iter().skip(1);
        layers.try_fold(None, |last: Option<Self>, layer| Some(last.max(Some(Self::of_type(&layer.media_type.0)?))))?
    }

    pub fn name(self) -> &'static str {
        KINDS.iter().find(|(kind, ..)| *kind == self).map_or("", |(_, name, ..)| name)
    }
}

/// The part of a digest that fits into a tag (distribution spec 1.1, "Referrers Tag Schema").
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ShortDigest(Algorithm, [u8; 32]);

impl Digest {
    pub fn short(&self) -> ShortDigest {
        ShortDigest(self.algorithm(), self.hash().first_chunk().copied().unwrap_or_default())
    }

    /// Returns the tag of this image's attachment. Without an ending, the tag names an index of its referrers.
    pub fn attachment_tag(&self, ending: &'static str) -> Tag {
        let start = self.to_string().replace(':', "-");
        format!("{start:.71}{ending}").parse().expect("an algorithm, 64 digits and an ending make a tag")
    }

    /// Returns the tags under which known clients store attachments of this image.
    pub fn attachment_tags(&self) -> impl Iterator<Item = Tag> {
        KINDS.iter().filter_map(|(_, _, ending, _)| *ending).chain([""]).map(|ending| self.attachment_tag(ending))
    }
}

impl ShortDigest {
    /// Returns the digest, unless a part of it was cut off.
    pub fn whole(&self) -> Option<Digest> {
        Digest::from_hash(self.0, &self.1).ok()
    }

    /// Returns the beginning of [`Digest::key`].
    pub fn key(&self) -> Vec<u8> {
        [&[self.0.key()], &self.1[..]].concat()
    }
}

impl Tag {
    /// Returns the image that an attachment's tag names. All other tags are *ordinary*.
    pub fn subject(&self) -> Option<ShortDigest> {
        let (algorithm, hex) = match self.as_str().split('.').next()?.split_once('-')? {
            ("sha256", hex) => (Algorithm::Sha256, hex),
            ("sha512", hex) => (Algorithm::Sha512, hex),
            _ => return None,
        };
        Some(ShortDigest(algorithm, format!("sha256:{hex}").parse::<Digest>().ok()?.short().1))
    }
}

impl Manifest {
    pub fn holds_signatures(&self) -> bool {
        AttachmentKind::of_layers(self) == Some(Signature)
    }

    /// Returns whether the manifest has no config from which an engine could make a container, whatever its layers
    /// hold.
    pub fn is_inert(&self) -> bool {
        !self.is_image_for_podman() && self.blobs.first().is_some_and(|config| config.digest.hex() == EMPTY_CONFIG)
    }

    /// Returns whether podman unpacks the layers, which it does without regard to their types.
    pub fn is_image_for_podman(&self) -> bool {
        self.media_type.0 == MediaType::DOCKER_MANIFEST
            || self.blobs.first().is_some_and(|config| config.media_type.is_image_config())
    }
}

/// Returns whether all clients find the content in a manifest that [`Manifest::parse`] finds. Clients in Go also read
/// `Layers` as `layers`, and they take a part from `urls` or a child from `data` without asking the registry.
pub fn is_unambiguous(manifest: &[u8]) -> bool {
    let manifest: Value = serde_json::from_slice(manifest).unwrap_or_default();
    let has_only = |object: &Value, own: &[&str]| {
        let is_known = |key: &str| ["mediaType", "artifactType", "annotations"].contains(&key) || own.contains(&key);
        object.as_object().into_iter().flatten().all(|(key, _)| is_known(key))
    };
    let items = |member: &str| manifest[member].as_array().into_iter().flatten();
    manifest.is_object()
        && has_only(&manifest, &["schemaVersion", "config", "layers", "manifests", "subject"])
        && items("layers").chain([&manifest["config"]]).all(|blob| has_only(blob, &["digest", "size", "data"]))
        && items("manifests").all(|child| has_only(child, &["digest", "size", "platform"]))
}

/// The number of bytes that [`is_archive`] needs.
pub const ARCHIVE_HEADER_BYTES: usize = 512;

/// Returns whether an engine might unpack a layer that begins with `start`: gzip, bzip2, xz, zstd or tar.
pub fn is_archive(start: &[u8]) -> bool {
    match start {
        [0x1f, 0x8b, ..] | [b'B', b'Z', b'h', ..] | [0xfd, b'7', b'z', ..] => true,
        [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => true,
        _ => start.first_chunk().is_some_and(is_tar_header),
    }
}

/// Goes by the checksum, because the magic number is optional. Readers accept a sum of signed or of unsigned bytes.
fn is_tar_header(header: &[u8; ARCHIVE_HEADER_BYTES]) -> bool {
    let digits = header[148..156].iter().skip_while(|byte| b" \0".contains(byte)).take_while(|it| it.is_ascii_digit());
    let stated = digits.fold(0, |sum, digit| sum * 8 + i32::from(digit - b'0'));
    let bytes = || header[..148].iter().chain(&[b' '; 8]).chain(&header[156..]);
    [bytes().map(|it| i32::from(*it)).sum(), bytes().map(|it| i32::from(it.cast_signed())).sum()].contains(&stated)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn manifest(config: &str, layers: &[&str]) -> String {
        let blob = |it: &&str| json!({"mediaType": it, "digest": format!("sha256:{EMPTY_CONFIG}"), "size": 2});
        json!({"config": blob(&config), "layers": Vec::from_iter(layers.iter().map(blob))}).to_string()
    }

    #[test]
    fn a_tag_names_its_subject_in_one_spelling_for_both_algorithms() {
        for (algorithm, bytes) in [("sha256", 32), ("sha512", 64)] {
            let image: Digest = format!("{algorithm}:{}", "ab".repeat(bytes)).parse().unwrap();
            assert_eq!(image.attachment_tag(".sig").as_str(), format!("{algorithm}-{}.sig", "ab".repeat(32)));
            assert!(image.attachment_tags().all(|tag| tag.subject() == Some(image.short())));
            let kinds = Vec::from_iter(image.attachment_tags().map(|tag| AttachmentKind::of_tag(&tag)));
            assert_eq!(kinds, [Some(Signature), Some(Attestation), Some(Sbom), None]);
            assert!(image.key().starts_with(&image.short().key()));
            assert_eq!(image.short().whole(), (bytes == 32).then_some(image));
        }
        for ordinary in
            ["v1.sig", "sha256-ab.sig", &format!("sha256-{EMPTY_CONFIG}-1"), &format!("sha1-{EMPTY_CONFIG}")]
        {
            assert_eq!(ordinary.parse::<Tag>().unwrap().subject(), None, "{ordinary}");
        }
    }

    #[test]
    fn a_manifest_has_a_kind_only_if_all_its_layers_have_one() {
        for (layers, expected) in [
            (&[][..], None),
            (&[MediaType::JWS, "application/vnd.dev.sigstore.bundle+json;version=0.2"], Some(Signature)),
            (&["text/spdx+json", MediaType::JWS], Some(Sbom)),
            (&[MediaType::JWS, "application/vnd.oci.image.layer.v1.tar"], None),
            (&["application/cose-key"], None),
        ] {
            let parsed = Manifest::parse(None, manifest("", layers).as_bytes()).unwrap();
            assert_eq!(AttachmentKind::of_layers(&parsed), expected, "{layers:?}");
        }
    }

    #[test]
    fn only_an_empty_config_of_no_image_type_is_inert() {
        let is_inert = |media_type, text: &str| Manifest::parse(media_type, text.as_bytes()).unwrap().is_inert();
        let artifact = manifest("application/vnd.oci.empty.v1+json", &[""]);
        assert!(is_inert(None, &artifact));
        assert!(!is_inert(Some(MediaType::DOCKER_MANIFEST), &artifact));
        assert!(!is_inert(None, &artifact.replace("44136", "55136")));
        assert!(!is_inert(None, &manifest(MediaType::OCI_CONFIG, &[""])));
    }

    #[test]
    fn members_that_clients_read_differently_make_a_manifest_ambiguous() {
        let good = manifest("", &[""]);
        assert!(is_unambiguous(good.as_bytes()));
        for (before, added) in [("layers", "Layers"), ("size", "urls"), ("size", "Digest"), ("config", "Config")] {
            let bad = good.replace(&format!("\"{before}\""), &format!("\"{added}\":[],\"{before}\""));
            assert!(!is_unambiguous(bad.as_bytes()), "{bad}");
        }
        assert!(!is_unambiguous(br#"{"manifests": [{"data": ""}]}"#));
    }

    #[test]
    fn a_tar_header_is_recognised_even_if_it_is_valid_json() {
        let mut header = format!("\"{}{:8}{}\"", "a".repeat(147), "", "a".repeat(355)).into_bytes();
        assert!(!is_archive(&header) && !is_archive(b"{}") && is_archive(&[0x1f, 0x8b, 8]));
        let sum: u32 = header.iter().copied().map(u32::from).sum();
        header[148..156].copy_from_slice(format!(" {sum:06o} ").as_bytes());
        assert!(is_archive(&header));
    }
}
