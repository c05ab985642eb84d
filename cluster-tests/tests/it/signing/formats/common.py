"""Certificates and manifests for the scripts in this folder, which signing/formats.rs runs."""

import base64
import hashlib
import json
from datetime import datetime

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID

IMAGE = "sha256:" + "11" * 32
OTHER_IMAGE = "sha256:" + "22" * 32
MANIFEST = "application/vnd.oci.image.manifest.v1+json"
# The test verifies on 2025-06-01.
BEGIN, PAST, FUTURE, END = datetime(2024, 1, 1), datetime(2025, 1, 1), datetime(2026, 1, 1), datetime(2124, 1, 1)
USAGES = ["digital_signature", "content_commitment", "key_encipherment", "data_encipherment", "key_agreement"]
USAGES += ["key_cert_sign", "crl_sign", "encipher_only", "decipher_only"]
DER, PEM = serialization.Encoding.DER, serialization.Encoding.PEM


def b64(data):
    return base64.b64encode(data).decode()


def compact(value):
    return json.dumps(value, separators=(",", ":"), sort_keys=True)


def spki(key, encoding=DER):
    return key.public_key().public_bytes(encoding, serialization.PublicFormat.SubjectPublicKeyInfo)


class Holder:
    """A key with its certificate. `chain` runs from that certificate to the root."""

    def __init__(self, name, issuer=None, key=None, ca=False, depth=None, usage=None, period=(BEGIN, END), **more):
        self.key = key or ec.generate_private_key(ec.SECP256R1())
        self.name = x509.Name.from_rfc4514_string(name)
        usage = usage or ("key_cert_sign" if ca else "digital_signature")
        extensions = [(x509.BasicConstraints(ca, depth), True), (x509.KeyUsage(*(it in usage for it in USAGES)), True)]
        if purpose := more.get("purpose", None if ca else ExtendedKeyUsageOID.CODE_SIGNING):
            extensions.append((x509.ExtendedKeyUsage([purpose]), purpose == ExtendedKeyUsageOID.TIME_STAMPING))
        signer = issuer or self
        builder = x509.CertificateBuilder(signer.name, self.name, self.key.public_key(), x509.random_serial_number())
        builder = builder.not_valid_before(period[0]).not_valid_after(period[1])
        for extension, is_critical in extensions + more.get("extensions", []):
            builder = builder.add_extension(extension, is_critical)
        self.chain = [builder.sign(signer.key, hashes.SHA256())] + (issuer.chain if issuer else [])
        self.der, self.pem = self.chain[0].public_bytes(DER), self.chain[0].public_bytes(PEM).decode()

    def sign(self, message):
        return self.key.sign(message, ec.ECDSA(hashes.SHA256()))

    def private_pem(self):
        return self.key.private_bytes(PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())

    def as_key(self):
        return {"key": spki(self.key, PEM).decode()}

    def as_authority(self, subject=None):
        return {"authority": self.pem, "subject": subject}


def digest(data):
    return "sha256:" + hashlib.sha256(data).hexdigest()


def artifact(config_type, layer_type, layer, annotations=None):
    """Returns the manifest and the blobs of a signature."""
    config = {"mediaType": config_type, "digest": digest(b"{}"), "size": 2}
    layers = [{"mediaType": layer_type, "digest": digest(layer), "size": len(layer), "annotations": annotations}]
    return {"manifest": compact({"config": config, "layers": layers}), "blobs": {digest(layer): b64(layer)}}


def case(name, signature, signer, *expected, image=IMAGE, root=None):
    """Prints a case. The verdict on each signature in the manifest must contain its `expected` text."""
    print(compact({"name": name, "signer": signer, "expected": expected, "image": image, "root": root, **signature}))
