"""Prints keyless signatures of an image from a made-up Sigstore instance, and the verdict that each must get."""

import hashlib
import subprocess
from base64 import b64decode
from datetime import datetime
from pathlib import Path

from common import BEGIN, END, IMAGE, OTHER_IMAGE, Holder, artifact, b64, case, compact, spki
from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID

BUNDLE, IN_TOTO = "application/vnd.dev.sigstore.bundle.v0.3+json", "application/vnd.in-toto+json"
ISSUER, SUBJECT = "https://issuer.example", "https://git.example/team/app/release.yml@refs/tags/v1"
TEN_MINUTES, SIGNED_AT = (datetime(2024, 6, 1), datetime(2024, 6, 1, 0, 10)), 1717200060
authority, log = Holder("CN=fulcio", ca=True), Holder("CN=rekor")


def sha256(data):
    return hashlib.sha256(data).digest()


def hashed(data):
    return {"algorithm": "sha256", "value": sha256(data).hex()}


def identity(issuer=authority, period=TEN_MINUTES, caller=b"https://git.example/team/other"):
    claim = x509.UnrecognizedExtension(x509.ObjectIdentifier("1.3.6.1.4.1.57264.1.1"), ISSUER.encode())
    source = x509.ObjectIdentifier("1.3.6.1.4.1.57264.1.12")
    source = x509.UnrecognizedExtension(source, bytes([12, len(caller)]) + caller)
    name = x509.SubjectAlternativeName([x509.UniformResourceIdentifier(SUBJECT)])
    return Holder("", issuer, period=period, extensions=[(claim, False), (source, False), (name, True)])


def trusted_root(logs=(log,), certificate_logs=(), timestamps=()):
    since = {"start": "2024-01-01T00:00:00Z"}

    def of_log(it):
        key = {"rawBytes": b64(spki(it.key)), "keyDetails": "PKIX_ECDSA_P256_SHA_256", "validFor": since}
        log_id = {"keyId": b64(sha256(spki(it.key)))}
        return {"baseUrl": "https://log.example", "hashAlgorithm": "SHA2_256", "publicKey": key, "logId": log_id}

    def of_chain(*chain):
        certificates = {"certificates": [{"rawBytes": b64(it.der)} for it in chain]}
        return {"subject": {}, "uri": "https://authority.example", "certChain": certificates, "validFor": since}

    return compact(
        {
            "mediaType": "application/vnd.dev.sigstore.trustedroot+json;version=0.1",
            "certificateAuthorities": [of_chain(authority)],
            "tlogs": [of_log(it) for it in logs],
            "ctlogs": [of_log(it) for it in certificate_logs],
            "timestampAuthorities": [of_chain(it, authority) for it in timestamps],
        }
    )


def promise(kind, spec, time, signer):
    """Returns an entry's body, the members that the log signs, and its signature."""
    body = compact({"apiVersion": "0.0.1", "kind": kind, "spec": spec}).encode()
    entry = {"body": b64(body), "integratedTime": time, "logIndex": 0, "logID": sha256(spki(log.key)).hex()}
    return body, entry, b64(signer.sign(compact(entry).encode()))


def bundle(holder, image=IMAGE, time=SIGNED_AT, signer=log, logged=None, entries=1, predicate="cosign/sign/v1", **more):
    statement = {"_type": "https://in-toto.io/Statement/v1", "subject": [{"digest": {"sha256": image[7:]}}]}
    payload = compact({**statement, "predicateType": f"https://sigstore.dev/{predicate}", "predicate": {}}).encode()
    signature = b64(holder.sign(f"DSSEv1 {len(IN_TOTO)} {IN_TOTO} {len(payload)} ".encode() + payload))
    envelope = {"payload": b64(payload), "payloadType": IN_TOTO, "signatures": [{"sig": signature}]}
    spec = {"envelopeHash": hashed(compact(envelope).encode()), "payloadHash": hashed(logged or payload)}
    spec["signatures"] = [{"signature": signature, "verifier": b64(holder.pem.encode())}]
    body, _, timestamp = promise("dsse", spec, time, signer)
    log_id, top = sha256(spki(log.key)), b64(sha256(b"\0" + body))
    note = f"log.example - 1\n1\n{top}\n"
    checkpoint = {"envelope": f"{note}\n\u2014 log.example {b64(log_id[:4] + signer.sign(note.encode()))}\n"}
    entry = {
        "logIndex": "0",
        "logId": {"keyId": b64(log_id)},
        "kindVersion": {"kind": "dsse", "version": "0.0.1"},
        "integratedTime": str(time),
        "inclusionPromise": {"signedEntryTimestamp": timestamp},
        "inclusionProof": {"logIndex": "0", "rootHash": top, "treeSize": "1", "hashes": [], "checkpoint": checkpoint},
        "canonicalizedBody": b64(body),
    }
    material = {"certificate": {"rawBytes": b64(holder.der)}, "tlogEntries": [entry] * entries}
    if "stamper" in more:
        stamped = {"signedTimestamp": stamp(more["stamper"], b64decode(signature))}
        material["timestampVerificationData"] = {"rfc3161Timestamps": [stamped]}
    layer = compact({"mediaType": BUNDLE, "verificationMaterial": material, "dsseEnvelope": envelope})
    return artifact("application/vnd.oci.empty.v1+json", BUNDLE, layer.encode())


def stamp(stamper, signature):
    """Returns the response of a timestamp authority, which states the current time."""
    settings = (
        "[tsa]\ndefault_tsa=it\n[it]\nserial=serial\ndigests=sha256\nsigner_digest=sha256\ndefault_policy=1.2.3.4.1\n"
    )
    Path("tsa.cnf").write_text(settings + "ess_cert_id_alg=sha256\n")
    Path("tsa.pem").write_bytes(stamper.pem.encode() + stamper.private_pem())
    for arguments in [
        f"-query -sha256 -cert -digest {sha256(signature).hex()} -out query",
        "-reply -config tsa.cnf -queryfile query -signer tsa.pem -inkey tsa.pem -out reply",
    ]:
        subprocess.run(["openssl", "ts", *arguments.split()], check=True, capture_output=True)
    return b64(Path("reply").read_bytes())


def tag(holder, image=IMAGE, time=SIGNED_AT, signer=log, logged=None, entries=1, stamper=None):
    critical = {"image": {"docker-manifest-digest": image}, "type": "cosign container image signature"}
    payload = compact({"critical": critical, "optional": None}).encode()
    signature = holder.sign(payload)
    annotations = {"dev.cosignproject.cosign/signature": b64(signature), "dev.sigstore.cosign/certificate": holder.pem}
    annotations["dev.sigstore.cosign/chain"] = authority.pem
    spec = {"data": {"hash": hashed(logged or payload)}}
    spec["signature"] = {"content": b64(signature), "publicKey": {"content": b64(holder.pem.encode())}}
    _, entry, timestamp = promise("hashedrekord", spec, time, signer)
    if entries:
        annotations["dev.sigstore.cosign/bundle"] = compact({"SignedEntryTimestamp": timestamp, "Payload": entry})
    if stamper:
        annotations["dev.sigstore.cosign/rfc3161timestamp"] = compact(
            {"SignedRFC3161Timestamp": stamp(stamper, signature)}
        )
    layer_type = "application/vnd.dev.cosign.simplesigning.v1+json"
    return artifact("application/vnd.oci.image.config.v1+json", layer_type, payload, annotations)


holder, root, refused = identity(), trusted_root(), "the trusted root does not confirm it"
trusted = {"issuer": ISSUER, "subject": "https://git.example/team/app/*"}
for make in (bundle, tag):
    for name, signature, signer, expected in [
        ("the identity", make(holder), trusted, f"trusted: https://git.example/team/app/* of {ISSUER}"),
        ("another subject", make(holder), {**trusted, "subject": "https://git.example/team/app"}, "not trusted"),
        ("a foreign caller", make(identity(caller=b"https://git.example/team-2/app")), trusted, "its run belongs to"),
        ("another issuer", make(holder), {**trusted, "issuer": ISSUER + "/"}, "not trusted"),
        ("a pattern as the issuer", make(holder), {**trusted, "issuer": "*"}, "not trusted"),
        ("another image", make(holder, OTHER_IMAGE), trusted, "signs another image"),
        ("another authority", make(identity(Holder("CN=fulcio", ca=True))), trusted, refused),
        ("a forged log entry", make(holder, signer=holder), trusted, refused),
        ("the entry of another signature", make(holder, logged=b"other"), trusted, refused),
        ("an entry after the certificate's end", make(holder, time=SIGNED_AT + 600), trusted, refused),
        ("no entry", make(holder, entries=0), trusted, refused),
        ("the log's time for an authority", make(holder), authority.as_authority(), "expired at 2024-06-01T00:10:00Z"),
    ]:
        case(f"{make.__name__}: {name}", signature, signer, expected, root=root)
    case(f"{make.__name__}: no root", make(holder), trusted, "no trusted root")
    case(f"{make.__name__}: no SCT", make(holder), trusted, refused, root=trusted_root(certificate_logs=[log]))
case("many entries", bundle(holder, entries=5), trusted, "too many log entries", root=root)
case("an attestation", bundle(holder, predicate="provenance"), trusted, "an attestation", root=root)

stamper = Holder("CN=tsa", authority, purpose=ExtendedKeyUsageOID.TIME_STAMPING)
current, without_log = identity(period=(BEGIN, END)), trusted_root(logs=(), timestamps=[stamper])
stamped = tag(current, entries=0, stamper=stamper)
case("a timestamp", stamped, trusted, "trusted: ", root=without_log)
case("a timestamp instead of the root's log", stamped, trusted, refused, root=trusted_root(timestamps=[stamper]))
case("a late timestamp", tag(holder, entries=0, stamper=stamper), trusted, refused, root=without_log)
case("no timestamp", tag(current, entries=0), trusted, refused, root=without_log)
stranger = Holder("CN=tsa", Holder("CN=other", ca=True), purpose=ExtendedKeyUsageOID.TIME_STAMPING)
with_both = trusted_root(timestamps=[stamper])
case("a stranger's timestamp beside an entry", bundle(holder, stamper=stranger), trusted, "trusted: ", root=with_both)
case("a stranger's timestamp and no log", bundle(holder, stamper=stranger), trusted, refused, root=without_log)
