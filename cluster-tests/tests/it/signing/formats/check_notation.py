"""Checks a signature against each requirement of the Notary Project's specification, and prints the subject.

The argument is a JSON object with the `manifest`, its `blobs`, the signed `subject`, and the trusted `authority`.
"""

import base64
import hashlib
import json
import re
import sys
from datetime import UTC, datetime

from common import DER, MANIFEST, USAGES, digest
from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID
from jwcrypto import jwk, jws
from jwcrypto.common import JWSEHeaderParameter, base64url_decode

SCHEME, TIME = "io.cncf.notary.signingScheme", "io.cncf.notary.signingTime"
given = json.loads(sys.argv[1])
manifest, blobs = json.loads(given["manifest"]), {key: text.encode() for key, text in given["blobs"].items()}

# The manifest.
assert (manifest["schemaVersion"], manifest["mediaType"]) == (2, MANIFEST)
assert manifest["config"]["mediaType"] == "application/vnd.cncf.notary.signature"
assert manifest["subject"] == given["subject"]
[layer] = manifest["layers"]
assert layer["mediaType"] == "application/jose+json"
for descriptor in (manifest["config"], layer):
    blob = blobs[descriptor["digest"]]
    assert (digest(blob), len(blob)) == (descriptor["digest"], descriptor["size"])

# The envelope.
envelope = json.loads(blobs[layer["digest"]])
assert set(envelope) == {"payload", "protected", "header", "signature"}
assert all(re.fullmatch(r"[\w-]+", envelope[part]) for part in ("payload", "protected", "signature"))
protected = json.loads(base64url_decode(envelope["protected"]))
signed_at = datetime.strptime(protected.pop(TIME), "%Y-%m-%dT%H:%M:%S%z")
payload_type = "application/vnd.cncf.notary.payload.v1+json"
assert protected == {"alg": "ES384", "cty": payload_type, "crit": [SCHEME], SCHEME: "notary.x509"}
assert set(envelope["header"]) == {"x5c", "io.cncf.notary.signingAgent"}
chain = [x509.load_der_x509_certificate(base64.b64decode(text, validate=True)) for text in envelope["header"]["x5c"]]
leaf, root = chain
assert leaf.public_key().curve.name == "secp384r1"
token = jws.JWS(header_registry={SCHEME: JWSEHeaderParameter("The signing scheme", True, True, None)})
token.deserialize(json.dumps(envelope), jwk.JWK.from_pyca(leaf.public_key()), alg="ES384")
assert json.loads(token.payload) == {"targetArtifact": given["subject"]}

# The chain.
fingerprints = json.loads(manifest["annotations"]["io.cncf.notary.x509chain.thumbprint#S256"])
assert fingerprints == [hashlib.sha256(certificate.public_bytes(DER)).hexdigest() for certificate in chain]
assert root == x509.load_pem_x509_certificate(given["authority"].encode())
leaf.verify_directly_issued_by(root)
root.verify_directly_issued_by(root)
assert leaf.subject != root.subject and leaf.serial_number != root.serial_number
for certificate, is_authority, usage in ((leaf, False, "digital_signature"), (root, True, "key_cert_sign")):
    assert certificate.signature_hash_algorithm.name == "sha384"
    for time in (signed_at, datetime.now(UTC)):
        assert certificate.not_valid_before_utc <= time <= certificate.not_valid_after_utc
    constraints = certificate.extensions.get_extension_for_class(x509.BasicConstraints)
    assert constraints.critical and constraints.value.ca == is_authority
    usages = certificate.extensions.get_extension_for_class(x509.KeyUsage)
    assert usages.critical and usages.value == x509.KeyUsage(*(it == usage for it in USAGES))
assert list(leaf.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value) == [ExtendedKeyUsageOID.CODE_SIGNING]
for part in (NameOID.COUNTRY_NAME, NameOID.STATE_OR_PROVINCE_NAME, NameOID.ORGANIZATION_NAME):
    assert len(leaf.subject.get_attributes_for_oid(part)) == 1
print(leaf.subject.rfc4514_string())
