"""Scripted identity providers. Prints their configuration, reads a node's environment, and then signs in with each.

Arguments: the flotilla program, and an empty folder. The profiles are in providers.json. Each names its source; members
that the source does not show are typical values, and no profile was compared with the running service.
"""

import base64
import json
import os
import secrets
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.error import HTTPError
from urllib.parse import parse_qsl, urlencode
from urllib.request import Request, urlopen

from cryptography.hazmat.primitives.asymmetric import padding, rsa
from cryptography.hazmat.primitives.hashes import SHA256

FLOTILLA, FOLDER, KEY = sys.argv[1], Path(sys.argv[2]), rsa.generate_private_key(65537, 2048)
ENDPOINTS = ["authorization", "token", "userinfo", "revocation", "device_authorization"]


def encode(data):
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


def present(members):
    return {name: value for name, value in members.items() if value is not None}


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        form = dict(parse_qsl(self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()))
        status, members = self.server.answer(self.path.rsplit("/", 1)[1], form, self.headers)
        self.send_response(status)
        self.end_headers()
        self.wfile.write(json.dumps(present(members)).encode())

    do_POST = do_GET

    def log_message(self, *_):
        pass


class Provider(ThreadingHTTPServer):
    def __init__(self, profile):
        super().__init__(("127.0.0.1", 0), Handler)
        self.profile, self.base = profile, f"http://127.0.0.1:{self.server_port}"
        self.issuer, self.scopes, self.polls, self.refresh_token = self.base + profile["path"], [], 0, None
        self.discovery = {f"{it}_endpoint": f"{self.base}/{it}" for it in ENDPOINTS} | profile["discovery"]
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def entry(self):
        keys = {"audience": "flotilla"}
        if "claim" in self.profile:
            secret = str(FOLDER / "secret") if self.profile["secret"] else None
            keys = present({"client_id": "flotilla", "claims": [self.profile["claim"]], "client_secret_file": secret})
        lines = [f"{key} = {json.dumps(value)}\n" for key, value in {"issuer": self.issuer, **keys}.items()]
        return "[[access.oidc]]\n" + "".join(lines)

    def token(self, **changes):
        claims = {"iss": self.issuer, "exp": time.time() + 600, **self.profile["token"], **changes}
        signed = ".".join(encode(json.dumps(part).encode()) for part in [{"alg": "RS256", "kid": "1"}, claims])
        return f"{signed}.{encode(KEY.sign(signed.encode(), padding.PKCS1v15(), SHA256()))}"

    def answer(self, endpoint, form, headers):
        if endpoint == "openid-configuration":
            methods = {"token_endpoint_auth_methods_supported": ["client_secret_post", "client_secret_basic"]}
            return 200, {"issuer": self.issuer, "jwks_uri": f"{self.base}/keys", **methods, **self.discovery}
        if endpoint == "keys":
            modulus = encode(KEY.public_key().public_numbers().n.to_bytes(256, "big"))
            return 200, {"keys": [{"kty": "RSA", "kid": "1", "n": modulus, "e": "AQAB"}]}
        if endpoint == "userinfo" and headers["Authorization"] == "Bearer access":
            return 200, {"sub": self.profile["token"]["sub"], **self.profile["userinfo"]}
        if endpoint in ("device_authorization", "authorize_device"):
            self.scopes = form["scope"].split()
            if "offline_access" in set(self.scopes) - set(self.discovery["scopes_supported"]):
                return 400, {"error": "invalid_scope"}
            code = {"device_code": "code", "user_code": "CODE", "verification_uri": self.base, "expires_in": 600}
            return 200, {**code, "interval": 1, **self.profile["device"]}
        if form.get("client_secret") != ("secret" if self.profile["secret"] is True else None):
            return 401, {"error": "invalid_client"}
        if endpoint == "revocation" and form["token"] == self.refresh_token:
            self.refresh_token = None
            return 200, {}
        self.polls += 1
        if self.polls == 1:
            return self.profile["pending"], {"error": "authorization_pending"}
        if form.get("refresh_token") != self.refresh_token:
            return 400, {"error": "invalid_grant"}
        self.refresh_token = secrets.token_hex() if self.profile["refresh"] in ["always", *self.scopes] else None
        tokens = {"id_token": self.token(), "access_token": "access", "refresh_token": self.refresh_token}
        return 200, {**tokens, "refresh_expires_in": self.profile.get("refresh_expires_in")}


def flotilla(environment, *arguments, fails=False):
    environment = {"PATH": os.environ["PATH"], **environment}
    done = subprocess.run(
        [FLOTILLA, *arguments], env=environment, cwd=FOLDER, check=False, capture_output=True, text=True
    )
    assert bool(done.returncode) == fails, f"{arguments}: {done.stderr}"
    return (done.stdout + done.stderr).strip()


def status_of(request):
    try:
        return urlopen(request).status
    except HTTPError as error:
        return error.code


def check_workload(provider, root):
    name, subject = provider.profile["name"], provider.profile["token"]["sub"]
    assert "warning" not in flotilla(root, "role", "create", name, "--issuer", provider.issuer, "--subject", subject)
    call = {"Action": "AssumeRoleWithWebIdentity", "Version": "2011-06-15", "RoleSessionName": "job"}
    call["RoleArn"] = f"arn:aws:iam::000000000000:role/{name}"
    for token, status in (provider.token() + "\n", 200), (provider.token(sub=f"{subject}2"), 403):
        form = urlencode({**call, "WebIdentityToken": token}).encode()
        assert status_of(Request(root["AWS_ENDPOINT_URL"], form)) == status, name


def check_person(provider, root):
    name, endpoint = provider.profile["name"], root["AWS_ENDPOINT_URL"]
    trust = ["--issuer", provider.issuer, "--group"]
    assert "warning" not in flotilla(
        root, "role", "create", name, "--policy=ReadOnly", *trust, provider.profile["group"]
    )
    person = {"HOME": str(FOLDER / name)}
    said = flotilla(person, "login", "--endpoint", endpoint, "--issuer", provider.issuer)
    assert f"assumed-role/{name}/" in said
    assert ("not renew" in said) == ("refresh_expires_in" in provider.profile), said

    [file] = (FOLDER / name).glob(".local/state/flotilla/logins/*.json")
    login = json.loads(file.read_text())
    login["credentials"]["Expiration"] = "2020-01-01T00:00:00Z"
    file.write_text(json.dumps(login))
    flotilla(root, "role", "trust", name, *trust, "others")
    assert "no role trusts" in flotilla(person, "login-password", fails=True), name
    flotilla(root, "role", "trust", name, *trust, provider.profile["group"])
    with ThreadPoolExecutor() as pool:
        password, *_ = pool.map(lambda _: flotilla(person, "login-password"), range(3))
    assert provider.polls == 4, f"{name}: commands that run together must renew once"

    basic = base64.b64encode(f"AWS:{password}".encode()).decode()
    ping = Request(f"{endpoint}/v2/", headers={"Authorization": f"Basic {basic}"})
    assert status_of(ping) == 200, name
    has_warning = "warning" in flotilla(person, "logout")
    assert status_of(ping) == 401, f"{name}: the password must end with the login"
    assert has_warning == bool(provider.refresh_token) == (not provider.discovery["revocation_endpoint"]), name


(FOLDER / "secret").write_text("secret")
providers = [Provider(profile) for profile in json.loads(Path(__file__).with_suffix(".json").read_text())]
print(json.dumps("".join(provider.entry() for provider in providers)), flush=True)
root = json.loads(input())
with ThreadPoolExecutor(len(providers)) as pool:
    list(pool.map(lambda it: (check_person if "claim" in it.profile else check_workload)(it, root), providers))
