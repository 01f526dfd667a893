"""A real OIDC server on loopback. `tests/install glewlwyd` unpacks it."""

import base64
import http.cookiejar
import json
import sqlite3
import ssl
import urllib.parse
import urllib.request
from contextlib import closing, suppress
from pathlib import Path

from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat

from issuer import Key
from testkit import LEASEHOLD, ROOT, TIMEOUT, Process, free_port, run, wait_for

PACKAGE, PASSWORD = ROOT / "target/glewlwyd/usr", "password"


class Glewlwyd:
    """Has the clients `leasehold` and `other`, and the user `ann` in the groups `staff` and `team-billing`."""

    def __init__(self, directory: Path, algorithm: str) -> None:
        port, certs, database = free_port(), directory / "glewlwyd-certs", directory / "glewlwyd.db"
        self.directory, self.config, self.ca = directory, directory / "glewlwyd.conf", certs / "ca.pem"
        self.address = f"https://127.0.0.1:{port}"
        self.url = f"{self.address}/api/oidc"
        run(LEASEHOLD, "certs", certs, "--host=127.0.0.1")
        with closing(sqlite3.connect(database)) as connection, connection:
            connection.executescript((PACKAGE / "share/dbconfig-common/data/glewlwyd/install/sqlite3").read_text())
            groups = json.dumps({"multiple": True, "read": True, "write": True})
            connection.execute(
                """update g_user_module_instance set gumi_parameters = json_set(gumi_parameters, '$."data-format".groups', json(?))""", [groups]
            )
        modules = {"user": "user", "client": "client", "user_auth_scheme": "scheme", "plugin": "plugin"}
        settings = {f"{name}_module_path": f"{PACKAGE}/lib/glewlwyd/{path}" for name, path in modules.items()} | {
            "port": port,
            "bind_address": "127.0.0.1",
            "external_url": self.address,
            "login_url": "login.html",
            "api_prefix": "api",
            "log_mode": "console",
            "log_level": "INFO",
            "admin_scope": "g_admin",
            "profile_scope": "g_profile",
            "hash_algorithm": "SHA512",
            "use_secure_connection": True,
            "secure_connection_key_file": f"{certs}/server.key",
            "secure_connection_pem_file": f"{certs}/server.pem",
        }
        lines = [f"{name} = {json.dumps(value)}" for name, value in settings.items()]
        self.config.write_text("\n".join([*lines, f'database = {{ type = "sqlite3"; path = "{database}"; }};\n']))
        tls = ssl.create_default_context(cafile=self.ca)
        tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
        cookies = urllib.request.HTTPCookieProcessor(http.cookiejar.CookieJar())
        self.opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=tls), cookies)
        self.start()
        self.call("POST", "mod/plugin/", self.plugin(algorithm))
        self.call(
            "POST", "user/", {"username": "ann", "password": PASSWORD, "scope": ["openid"], "groups": ["staff", "team-billing"], "enabled": True}
        )
        for name in "leasehold", "other":
            client = {"client_id": name, "confidential": True, "password": PASSWORD, "authorization_type": ["password"], "enabled": True}
            self.call("POST", "client/", client | {"scope": [], "token_endpoint_auth_method": ["client_secret_basic"]})

    def start(self) -> None:
        def logs_in() -> bool:
            with suppress(OSError):
                self.call("POST", "auth/", {"username": "admin", "password": PASSWORD})
                return True
            return False

        self.process = Process(self.directory, "glewlwyd", [PACKAGE / "bin/glewlwyd", f"--config-file={self.config}"])
        wait_for(logs_in, "Glewlwyd to start", self.process, timeout=60)

    def call(self, method: str, path: str, body: dict) -> None:
        request = urllib.request.Request(f"{self.address}/api/{path}", json.dumps(body).encode(), {"Content-Type": "application/json"}, method=method)
        self.opener.open(request, timeout=TIMEOUT).close()

    def plugin(self, algorithm: str) -> dict:
        """The settings of the OIDC plugin, with a new key."""
        key = Key(algorithm).private
        parameters = {
            "iss": self.url,
            "jwt-type": "rsa" if algorithm == "RS256" else "ecdsa",
            "jwt-key-size": "256",
            "key": key.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption()).decode(),
            "cert": key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode(),
            "jwks-show": True,
            "access-token-duration": 3600,
            "allow-non-oidc": True,
            "auth-type-password-enabled": True,
            "subject-type": "public",
            "claims": [{"name": "groups", "user-property": "groups", "type": "string", "mandatory": True}],
        }
        parameters |= {f"auth-type-{kind}-enabled": False for kind in ("code", "token", "none", "client", "refresh")}
        return {"module": "oidc", "name": "oidc", "display_name": "OIDC", "parameters": parameters}

    def rotate_key(self, algorithm: str) -> None:
        self.call("PUT", "mod/plugin/oidc", self.plugin(algorithm))
        self.call("PUT", "mod/plugin/oidc/reset", {})

    def section(self) -> str:
        """The issuer's section of an access file."""
        return f'[[issuer]]\nname = "corp"\naudience = "leasehold"\nkeys = "{self.url}"\nca = "{self.ca}"\n'

    def token(self, client: str = "leasehold") -> str:
        """An ID token of `ann`. Its audience is the client."""
        form = urllib.parse.urlencode({"grant_type": "password", "scope": "openid", "username": "ann", "password": PASSWORD})
        headers = {"Authorization": "Basic " + base64.b64encode(f"{client}:{PASSWORD}".encode()).decode()}
        with self.opener.open(urllib.request.Request(f"{self.url}/token", form.encode(), headers), timeout=TIMEOUT) as response:
            return json.load(response)["id_token"]
