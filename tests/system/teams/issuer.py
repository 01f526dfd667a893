"""A mock OIDC issuer on loopback, and an HTTPS proxy for it."""

import base64
import json
import select
import socket
import ssl
import threading
import time
import uuid
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa, utils
from cryptography.hazmat.primitives.hashes import SHA256

from testkit import LEASEHOLD, free_port, run

AUDIENCE, DISCOVERY, JWKS = "leasehold", "/.well-known/openid-configuration", "/keys"


def encode(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


class Key:
    """A signing key for RS256 or ES256."""

    def __init__(self, algorithm: str = "ES256", key_id: str | None = None) -> None:
        self.algorithm, self.id = algorithm, key_id or uuid.uuid4().hex
        self.private = rsa.generate_private_key(65537, 2048) if algorithm == "RS256" else ec.generate_private_key(ec.SECP256R1())

    def jwk(self) -> dict[str, str]:
        numbers, common = self.private.public_key().public_numbers(), {"kid": self.id, "alg": self.algorithm, "use": "sig"}
        if self.algorithm == "RS256":
            return common | {"kty": "RSA", "n": encode(numbers.n.to_bytes(256)), "e": encode(numbers.e.to_bytes(3))}
        return common | {"kty": "EC", "crv": "P-256", "x": encode(numbers.x.to_bytes(32)), "y": encode(numbers.y.to_bytes(32))}

    def sign(self, data: bytes) -> bytes:
        if self.algorithm == "RS256":
            return self.private.sign(data, padding.PKCS1v15(), SHA256())
        return b"".join(half.to_bytes(32) for half in utils.decode_dss_signature(self.private.sign(data, ec.ECDSA(SHA256()))))


def serve(port: int, handler: type[BaseHTTPRequestHandler], tls: ssl.SSLContext | None = None) -> ThreadingHTTPServer:
    server = ThreadingHTTPServer(("127.0.0.1", port), handler)
    if tls:
        server.socket = tls.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
    threading.Thread(target=server.serve_forever, args=[0.05], daemon=True).start()
    return server


class MockIssuer:
    """Publishes `keys`, and records the paths of its requests. `discovery` overrides fields, and `redirects` maps paths to URLs."""

    def __init__(self, directory: Path, has_tls: bool = True) -> None:
        self.port, certs = free_port(), directory / "issuer-certs"
        self.url, self.ca, self.tls = f"{'https' if has_tls else 'http'}://127.0.0.1:{self.port}", certs / "ca.pem", None
        self.keys = [Key("ES256"), Key("RS256")]
        self.discovery, self.redirects, self.requests, self.issued = {}, {}, [], []
        if has_tls:
            run(LEASEHOLD, "certs", certs, "--host=127.0.0.1")
            self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            self.tls.load_cert_chain(certs / "server.pem", certs / "server.key")
        self.start()

    def start(self) -> None:
        issuer = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                issuer.requests.append(self.path)
                discovery = {"issuer": issuer.url, "jwks_uri": issuer.url + JWKS} | issuer.discovery
                body = (json.dumps(discovery) if self.path.startswith(DISCOVERY) else issuer.jwks()).encode()
                location = issuer.redirects.get(self.path)
                self.send_response(302 if location else 200)
                if location:
                    self.send_header("Location", location)
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                self.wfile.write(body)

        self.server = serve(self.port, Handler, self.tls)

    def stop(self) -> None:
        self.server.shutdown()
        self.server.server_close()

    def jwks(self) -> str:
        return json.dumps({"keys": [key.jwk() for key in self.keys]})

    def section(self) -> str:
        """The issuer's section of an access file."""
        return f'[[issuer]]\nname = "corp"\naudience = "{AUDIENCE}"\nkeys = "{self.url}"\nca = "{self.ca}"\n'

    def token(self, namespace: str = "billing", lifetime: int = 3600, key: Key | None = None, is_signed: bool = True, **claims: object) -> str:
        """The token of a service account. It expires in `lifetime` seconds, which may be negative."""
        key, now = key or self.keys[0], int(time.time())
        header = {"alg": key.algorithm if is_signed else "none", "kid": key.id, "typ": "JWT"}
        usual = {"iss": self.url, "aud": [AUDIENCE], "sub": f"system:serviceaccount:{namespace}:worker", "jti": uuid.uuid4().hex}
        claims = usual | {"iat": now + min(0, lifetime - 1), "exp": now + lifetime} | claims
        text = ".".join(encode(json.dumps(part).encode()) for part in (header, claims))
        self.issued.append(f"{text}.{encode(key.sign(text.encode())) if is_signed else ''}")
        return self.issued[-1]


class Proxy:
    """Records the target of each CONNECT request, and always connects it to the issuer."""

    def __init__(self, issuer: MockIssuer) -> None:
        port, targets = free_port(), []

        class Handler(BaseHTTPRequestHandler):
            def do_CONNECT(self) -> None:
                targets.append(self.path)
                with socket.create_connection(("127.0.0.1", issuer.port)) as upstream, suppress(OSError):
                    self.send_response(200)
                    self.end_headers()
                    other = {upstream: self.connection, self.connection: upstream}
                    while data := (ready := select.select(list(other), [], [])[0][0]).recv(65536):
                        other[ready].sendall(data)

        self.url, self.targets, self.server = f"http://127.0.0.1:{port}", targets, serve(port, Handler)
