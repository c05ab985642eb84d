"""Has cosign sign an image in both formats, and prints the signatures with the verdict that each must get.

The arguments are cosign's path, a registry's address, and the digest of an image in its repository `app`.
`--all-keys` after them adds two more kinds of keys.
"""

import json
import os
import subprocess
import sys
from pathlib import Path
from urllib.request import ProxyHandler, Request, build_opener

from common import MANIFEST, PEM, Holder, b64, case, compact
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

program, host, image = sys.argv[1:4]
AS_BUNDLE = ["--signing-config=services.json", "--trusted-root=root.json"]
AS_TAG = ["--use-signing-config=false", "--new-bundle-format=false", "--tlog-upload=false"]
root = Holder("CN=root", ca=True)
middle = Holder("CN=middle", root, ca=True)
# Without these two files, which name no service, cosign downloads those of the public Sigstore instance.
chain = {"certificates": [{"rawBytes": b64(it.der)} for it in (middle, root)]}
authorities = [{"certChain": chain, "validFor": {"start": "2024-01-01T00:00:00Z"}}]
root_type = "application/vnd.dev.sigstore.trustedroot+json;version=0.1"
Path("root.json").write_text(compact({"mediaType": root_type, "certificateAuthorities": authorities}))
services = {"mediaType": "application/vnd.dev.sigstore.signingconfig.v0.2+json", "rekorTlogConfig": {}, "tsaConfig": {}}
Path("services.json").write_text(compact(services))


def cosign(*arguments):
    subprocess.run(
        [program, *arguments], check=True, env={"HOME": os.getcwd(), "COSIGN_PASSWORD": ""}, stdout=sys.stderr
    )


def get(path):
    accept = {"Accept": f"{MANIFEST}, application/vnd.oci.image.index.v1+json"}
    return build_opener(ProxyHandler({})).open(Request(f"http://{host}/v2/app/{path}", headers=accept)).read()


def read(reference):
    manifest = get(f"manifests/{reference}").decode()
    layers = [layer["digest"] for layer in json.loads(manifest)["layers"]]
    return {"manifest": manifest, "blobs": {layer: b64(get(f"blobs/{layer}")) for layer in layers}}


def newest_referrer():
    [new] = {it["digest"] for it in json.loads(get(f"manifests/{image.replace(':', '-')}"))["manifests"]} - known
    known.add(new)
    return read(new)


known = set()
keys = {"P-256": None, "Ed25519": ed25519.Ed25519PrivateKey.generate()}
if "--all-keys" in sys.argv:
    keys |= {"P-384": ec.generate_private_key(ec.SECP384R1()), "RSA": rsa.generate_private_key(65537, 2048)}
address = [(x509.SubjectAlternativeName([x509.RFC822Name("builds@example.com")]), False)]
holders = {name: Holder("CN=builds", middle, key, extensions=address) for name, key in keys.items()}
for name, holder in holders.items():
    Path("key.pem").write_bytes(holder.private_pem())
    cosign("import-key-pair", "--yes", "--key=key.pem", f"--output-key-prefix={name}")
    sign = ["sign", "--yes", f"--key={name}.key", f"{host}/app@{image}"]
    # cosign 3.0 cannot write a bundle with Ed25519: it fails to verify its own signature.
    if name != "Ed25519":
        cosign(*sign, *AS_BUNDLE)
        signature = newest_referrer()
        case(f"a bundle with {name}", signature, holder.as_key(), "trusted: key", image=image)
        case(f"a bundle with {name} and another key", signature, root.as_key(), "not trusted", image=image)
    if name == "P-256":
        case("a bundle of another image", signature, holder.as_key(), "signs another image")
        cosign("attest", *sign[1:], *AS_BUNDLE, "--type=https://example.com/test", "--predicate=root.json")
        case("an attestation", newest_referrer(), holder.as_key(), "an attestation, not a signature", image=image)
        Path("leaf.pem").write_text(holder.pem)
        Path("chain.pem").write_bytes(b"".join(it.public_bytes(PEM) for it in middle.chain))
        sign += ["--certificate=leaf.pem", "--certificate-chain=chain.pem"]
        cosign(*sign, *AS_BUNDLE)
        certified = newest_referrer()
        case(
            "a bundle with a certificate",
            certified,
            middle.as_authority("CN=builds"),
            "trusted: authority",
            image=image,
        )
    cosign(*sign, *AS_TAG)

# Each signature has added a layer to the one tag.
tag = read(image.replace(":", "-") + ".sig")
for name, holder in holders.items():
    expected = ["trusted: key" if other == name else "not trusted" for other in holders]
    case(f"a tag with {name}", tag, holder.as_key(), *expected, image=image)
case(
    "a tag with a chain",
    tag,
    root.as_authority("CN=builds"),
    "trusted: authority",
    *["not trusted"] * (len(keys) - 1),
    image=image,
)
case("a tag of another image", tag, root.as_authority(), *["signs another image"] * len(keys))
