"""Makes JSON Web Tokens, and serves their keys as an OIDC issuer does."""

import base64
import json
import ssl
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, Self

from cluster import IP
from testkit import run


def encode(data: bytes | dict[str, Any]) -> str:
    return base64.urlsafe_b64encode(data if isinstance(data, bytes) else json.dumps(data).encode()).decode().rstrip("=")


def decode(token: str) -> tuple[dict[str, Any], dict[str, Any]]:
    """The header and the claims of a token."""
    header, claims = (json.loads(base64.urlsafe_b64decode(f"{part}==")) for part in token.split(".")[:2])
    return header, claims


def sign(key: Path, key_id: str, claims: dict[str, Any]) -> str:
    text, signature = f"{encode({'alg': 'RS256', 'kid': key_id})}.{encode(claims)}", key.with_suffix(".signature")
    run("openssl", "dgst", "-sha256", "-sign", key, "-out", signature, input=text)
    return f"{text}.{encode(signature.read_bytes())}"


class Issuer:
    """An issuer that the pods can reach. Its certificate has the CA in `ca`."""

    def __init__(self, directory: Path) -> None:
        run("leasehold", "certs", directory, "--host", IP)
        self.ca, self.key = directory / "ca.pem", directory / "signing.key"
        self.key.write_text(run("openssl", "genrsa"))
        modulus = bytes.fromhex(run("openssl", "rsa", "-in", self.key, "-noout", "-modulus").partition("=")[2])
        documents = {"/keys": {"keys": [{"kty": "RSA", "kid": "first", "n": encode(modulus), "e": "AQAB"}]}}

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                body = json.dumps(documents[self.path]).encode()
                self.send_response(200)
                self.send_header("content-length", str(len(body)))
                self.end_headers()
                self.wfile.write(body)

        self.server, context = ThreadingHTTPServer((IP, 0), Handler), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(directory / "server.pem", directory / "server.key")
        self.server.socket = context.wrap_socket(self.server.socket, server_side=True)
        self.url = f"https://{IP}:{self.server.server_port}"
        documents["/.well-known/openid-configuration"] = {"issuer": self.url, "jwks_uri": f"{self.url}/keys"}

    def token(self, subject: str, *groups: str) -> str:
        return sign(self.key, "first", {"iss": self.url, "aud": "leasehold", "sub": subject, "exp": int(time.time()) + 3600, "groups": groups})

    def __enter__(self) -> Self:
        threading.Thread(target=self.server.serve_forever, daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.server.shutdown()
        self.server.server_close()
