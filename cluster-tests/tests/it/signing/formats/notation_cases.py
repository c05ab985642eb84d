"""Prints Notation signatures that other libraries made, and the verdict that each must get.

`--all-keys` adds the long RSA keys, which take seconds to generate.
"""

import json
import sys

import cbor2
from common import BEGIN, DER, END, FUTURE, IMAGE, MANIFEST, OTHER_IMAGE, PAST, Holder, artifact, b64, case, compact
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID
from jwcrypto import jwa, jwk
from jwcrypto.common import base64url_encode

NOTARY = "application/vnd.cncf.notary.signature"
PAYLOAD = "application/vnd.cncf.notary.payload.v1+json"
SCHEME, TIME, EXPIRY = (f"io.cncf.notary.{name}" for name in ("signingScheme", "signingTime", "expiry"))
AUTHENTIC, PLUGIN = "io.cncf.notary.authenticSigningTime", "io.cncf.notary.verificationPlugin"
SIGNED_AT = "2024-06-01T00:00:00Z"


def payload(image=IMAGE):
    return compact({"targetArtifact": {"mediaType": MANIFEST, "digest": image, "size": 7}}).encode()


def raw_signature(holder, alg, message):
    return jwa.JWA.signing_alg(alg).sign(jwk.JWK.from_pyca(holder.key), message)


def jws(holder, alg="ES256", headers=None, image=IMAGE, chain=None, **replaced):
    headers = {"alg": alg, "cty": PAYLOAD, "crit": [SCHEME], SCHEME: "notary.x509", TIME: SIGNED_AT, **(headers or {})}
    protected = base64url_encode(json.dumps({name: value for name, value in headers.items() if value is not None}))
    content = base64url_encode(payload(image))
    signature = base64url_encode(raw_signature(holder, alg, f"{protected}.{content}".encode()))
    header = {"x5c": [b64(it.public_bytes(DER)) for it in (holder.chain if chain is None else chain)]}
    envelope = {"payload": content, "protected": protected, "header": header, "signature": signature, **replaced}
    return artifact(NOTARY, "application/jose+json", compact(envelope).encode())


def cose(holder, alg="ES256", number=-7, headers=None, replaced=None):
    headers = {
        1: number,
        2: [SCHEME],
        3: PAYLOAD,
        SCHEME: "notary.x509",
        TIME: cbor2.CBORTag(1, 1717200000),
        **(headers or {}),
    }
    protected = cbor2.dumps(headers)
    signature = raw_signature(holder, alg, cbor2.dumps(["Signature1", protected, b"", payload()]))
    message = [protected, {33: [it.public_bytes(DER) for it in holder.chain]}, replaced or payload(), signature]
    return artifact(NOTARY, "application/cose", cbor2.dumps(cbor2.CBORTag(18, message)))


root = Holder("CN=root", ca=True)
middle = Holder("CN=middle", root, ca=True)
leaf = Holder("CN=builds,O=Example,C=US", middle)
trusted = root.as_authority()

# Algorithms.
rsa_leaf = Holder("CN=builds", root, rsa.generate_private_key(65537, 2048))
holders = [("ES256", -7, leaf), ("PS256", -37, rsa_leaf)]
holders += [("ES384", -35, Holder("CN=builds", root, ec.generate_private_key(ec.SECP384R1())))]
holders += [("ES512", -36, Holder("CN=builds", root, ec.generate_private_key(ec.SECP521R1())))]
if "--all-keys" in sys.argv:
    holders += [("PS384", -38, Holder("CN=builds", root, rsa.generate_private_key(65537, 3072)))]
    holders += [("PS512", -39, Holder("CN=builds", root, rsa.generate_private_key(65537, 4096)))]
for alg, number, holder in holders:
    case(f"JWS with {alg}", jws(holder, alg), trusted, "trusted: authority")
    case(f"COSE with {alg}", cose(holder, alg, number), holder.as_key(), "trusted: key")
case("another hash than the key's", jws(rsa_leaf, "PS512"), trusted, "algorithm does not fit")
case("PKCS #1 padding", jws(rsa_leaf, "RS256"), trusted, "algorithm does not fit")
case("no algorithm", jws(leaf, headers={"alg": "none"}, signature=""), trusted, "algorithm does not fit")

# Envelopes.
case("another image", jws(leaf, image=OTHER_IMAGE), trusted, "signs another image")
case("a replaced payload", jws(leaf, image=OTHER_IMAGE, payload=base64url_encode(payload())), trusted, "does not match")
case("a replaced COSE payload", cose(leaf, replaced=payload(OTHER_IMAGE)), trusted, "does not match", image=OTHER_IMAGE)
case("a borrowed chain", jws(Holder("CN=thief"), chain=leaf.chain), trusted, "does not match")
case("no chain", jws(leaf, chain=[]), trusted, "1 to 8 certificates")
case("a long chain", jws(leaf, chain=leaf.chain * 3), trusted, "1 to 8 certificates")
case("an unknown member", jws(leaf, signatures=[]), trusted, "envelope is malformed")
for name, headers, expected in [
    ("another payload type", {"cty": "text/plain"}, "unknown type"),
    ("no scheme", {SCHEME: None}, "scheme is unknown"),
    ("no critical header", {"crit": None}, "not marked as critical"),
    ("a plugin", {"crit": [SCHEME, PLUGIN], PLUGIN: "plugin"}, f'"{PLUGIN}" is missing or not supported'),
    ("an unknown header that is not critical", {"com.example": 1}, "trusted"),
    ("no signing time", {TIME: None}, "is not a time"),
    ("a later expiry", {"crit": [SCHEME, EXPIRY], EXPIRY: "2025-06-01T00:00:01Z"}, "trusted"),
    ("an expiry", {"crit": [SCHEME, EXPIRY], EXPIRY: "2025-06-01T01:00:00+01:00"}, "expired at 2025-06-01T00:00:00Z"),
    ("a malformed expiry", {"crit": [SCHEME, EXPIRY], EXPIRY: 5}, "is not a time"),
]:
    case(name, jws(leaf, headers=headers), trusted, expected)
expiry = {2: [SCHEME, EXPIRY], EXPIRY: cbor2.CBORTag(1, 1735689600)}
case("an expiry in COSE", cose(leaf, headers=expiry), leaf.as_key(), "expired at 2025-01-01")

# Holders.
case("another key", jws(leaf), middle.as_key(), "not trusted")
case("an intermediate authority", jws(leaf), middle.as_authority(), "trusted")
case("the subject", jws(leaf), root.as_authority("C=US, O=Example, CN=builds"), "trusted")
case("a pattern", jws(leaf), root.as_authority("*, O=Example, *"), "trusted")
case("another subject", jws(leaf), root.as_authority("*CN=release"), "not trusted")
case("a subject in a name", jws(Holder(r"CN=x\, O=Example,C=US", root)), root.as_authority("*O=Example"), "not trusted")
case("no extended usage", jws(Holder("CN=builds", root, purpose=None)), trusted, "trusted")
alone = Holder("CN=alone")
case("a self-signed certificate", jws(alone), alone.as_authority(), "trusted")

# Paths.
FOR_TLS = "digital_signature key_encipherment"
expired = Holder("CN=builds", root, period=(BEGIN, PAST))
by_authority = {SCHEME: "notary.x509.signingAuthority", "crit": [SCHEME, AUTHENTIC], TIME: None, AUTHENTIC: SIGNED_AT}
case("a signing authority", jws(leaf, headers=by_authority), trusted, "trusted")
case("a signing authority's time", jws(expired, headers=by_authority), trusted, "expired at 2025-01-01")
for name, holder, expected in [
    ("an expired certificate", expired, "expired at 2025-01-01"),
    ("an early certificate", Holder("CN=builds", root, period=(FUTURE, END)), "not valid yet"),
    ("an expired issuer", Holder("CN=builds", Holder("CN=old", root, ca=True, period=(BEGIN, PAST))), "expired"),
    ("a stranger", Holder("CN=builds", Holder("CN=other", ca=True), period=(BEGIN, PAST)), "not trusted"),
    ("a root with the same name", Holder("CN=builds", Holder("CN=root", ca=True)), "not trusted"),
    ("a server", Holder("CN=www", root, purpose=ExtendedKeyUsageOID.SERVER_AUTH), "not for code signing"),
    ("a server without purposes", Holder("CN=www", root, usage=FOR_TLS, purpose=None), "not for code signing"),
    ("a vendor's purpose", Holder("CN=builds", root, purpose=x509.ObjectIdentifier("1.2.3.4")), "trusted: "),
    ("a key for key agreement", Holder("CN=builds", root, usage="key_agreement"), "more than it permits"),
    ("an issuer that is no authority", Holder("CN=builds", leaf), "more than it permits"),
    (
        "an issuer for lists",
        Holder("CN=builds", Holder("CN=crl", root, ca=True, usage="crl_sign")),
        "more than it permits",
    ),
]:
    case(name, jws(holder), trusted, expected)
old, short = Holder("CN=old", ca=True, period=(BEGIN, PAST)), Holder("CN=short", ca=True, depth=0)
case("an expired root", jws(Holder("CN=builds", old)), old.as_authority(), "expired at 2025-01-01")
deep = Holder("CN=builds", Holder("CN=middle", short, ca=True))
case("a path that is too long", jws(deep), short.as_authority(), "more than it permits")
case("a root that is no authority", jws(Holder("CN=builds", alone)), alone.as_authority(), "more than it permits")


def policy(oid):
    return x509.CertificatePolicies([x509.PolicyInformation(x509.ObjectIdentifier(oid), None)])


# The critical extensions of an issuing authority, and those of its holder.
company, foreign = [x509.DirectoryName(x509.Name.from_rfc4514_string("O=Example,C=US"))], "may not certify"
mail = x509.NameConstraints([x509.RFC822Name("example.com"), x509.DNSName("example.com")], None)
explicit, names = [x509.PolicyConstraints(0, None), policy("1.2.3")], x509.SubjectAlternativeName
for name, of_issuer, subject, own, expected in [
    ("no mappings", [x509.PolicyConstraints(None, 0), x509.InhibitAnyPolicy(0)], "CN=a", [], "trusted:"),
    ("a permitted name", [x509.NameConstraints(company, None)], "CN=a,O=EXAMPLE,C=US", [], "trusted:"),
    ("another company", [x509.NameConstraints(company, None)], "CN=a,O=Example 2,C=US", [], foreign),
    ("an excluded name", [x509.NameConstraints(None, company)], "CN=a,O=example,C=US", [], foreign),
    ("a permitted address", [mail], "CN=a", [names([x509.RFC822Name("a@example.com")])], "trusted:"),
    ("another domain", [mail], "CN=a", [names([x509.DNSName("badexample.com")])], foreign),
    ("the required policy", explicit, "CN=a", [policy("1.2.3")], "trusted:"),
    ("another policy", explicit, "CN=a", [policy("1.2.4")], "common policy"),
    ("an inhibited policy", [*explicit, x509.InhibitAnyPolicy(0)], "CN=a", [policy("2.5.29.32.0")], "common policy"),
    ("a strange rule", [x509.UnrecognizedExtension(x509.ObjectIdentifier("1.2.5"), b"")], "CN=a", [], "not understood"),
]:
    issuing = Holder("CN=issuing", root, ca=True, extensions=[(it, True) for it in of_issuer])
    case(name, jws(Holder(subject, issuing, extensions=[(it, True) for it in own])), trusted, expected)
