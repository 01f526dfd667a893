"""Tries the owner's commands of CONTRIBUTING.md on a copy of the repository. It uploads only to a fake registry."""

import json
import os
import re
import shutil
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from testkit import ROOT, attempt, run

# These names are reserved for examples (RFC 2606).
URL, GROUP = "https://git.example.org/Owner/locks", "org.example.locks"


@pytest.fixture
def copy(directory):
    for name in run("git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", cwd=ROOT).split("\0"):
        if (ROOT / name).is_file():
            (directory / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(ROOT / name, directory / name)
    run("sh", "-ec", "git init; git add --all; git -c user.name=test -c user.email=test@example.org commit --message=copy", cwd=directory)
    return directory


def test_one_command_sets_the_address_in_every_package_and_can_be_repeated(copy):
    old_module, old_group = (
        (copy / "clients/go/go.mod").read_text().split()[1],
        re.search("<groupId>(.*?)<", (copy / "clients/java/pom.xml").read_text())[1],
    )
    run(copy / "deploy/set-address", "https://git.example.org/earlier/name", "--maven-group=org.example.earlier")
    run(copy / "deploy/set-address", f"{URL}.git", f"--maven-group={GROUP}")
    left = attempt(
        "git", "grep", "-F", *(f"-e{it}" for it in (old_module, old_group, "org/earlier", "example.earlier")), "--", ":!*/test_owner.py", cwd=copy
    )
    assert left.returncode == 1, left.stdout

    packages = json.loads(run("cargo", "metadata", "--locked", "--no-deps", "--format-version=1", cwd=copy))["packages"]
    assert {package["repository"] for package in packages if package["publish"] is None} == {URL}
    run("go", "vet", "./...", cwd=copy / "clients/go")
    assert run("go", "list", "-m", cwd=copy / "clients/go") == "git.example.org/Owner/locks/clients/go\n"
    assert run("gofmt", "-l", "clients/go", "benchmarks/comparison", cwd=copy) == ""
    assert f"{GROUP}:leasehold-client" in run(ROOT / "clients/java/test", "maven", "validate", cwd=copy / "clients/java")
    run(ROOT / "target/node/bin/biome", "ci", "package.json", cwd=copy / "clients/node")
    assert json.loads((copy / "clients/node/package.json").read_text())["repository"]["url"] == f"git+{URL}.git"
    assert f"home: {URL}" in run("helm", "show", "chart", copy / "deploy/helm/leasehold")
    assert "placeholder" not in (copy / "docs/install.md").read_text()


def test_a_wrong_address_changes_nothing(copy):
    on_github = [[f"https://github.com/{path}"] for path in ("owner", "OWNER/NAME", "owner/name/tree/main", "owner/name.")]
    for arguments in [*on_github, ["git@github.com:owner/name.git"], [URL], [URL, "--maven-group=a b"]]:
        assert attempt(copy / "deploy/set-address", *arguments).returncode == 2, arguments
    assert run("git", "status", "--porcelain", cwd=copy) == ""


def test_only_a_tagged_release_with_an_address_and_unchanged_files_is_published(copy):
    def refusal(registry, **variables):
        done = attempt(copy / "deploy/publish", registry, env=os.environ | variables)
        assert done.returncode == 1, done
        return done.stderr

    run("sed", "-i", "/^repository = /d", copy / "Cargo.toml")
    assert "deploy/set-address" in refusal("go")
    run(copy / "deploy/set-address", URL, f"--maven-group={GROUP}")
    assert "does not have the tag" in refusal("go")
    version = json.loads((copy / "clients/node/package.json").read_text())["version"]
    run("sh", "-ec", f"git tag v{version}; git init --bare target/remote; git remote add origin target/remote", cwd=copy)
    assert "CREDENTIAL is not set" in refusal("pypi", CREDENTIAL="")
    assert "Download them again" in refusal("npm")
    run(copy / "deploy/publish", "go")
    assert run("git", "tag", cwd=copy / "target/remote") == f"clients/go/v{version}\n"


class NpmRegistry(BaseHTTPRequestHandler):
    """Plays npm's registry, and GitHub's issuer of OIDC tokens. The server records the credential of each upload."""

    def answer(self, status, **body):
        self.send_response(status)
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())

    def do_GET(self):
        self.answer(200 if self.path.startswith("/issuer") else 404, value="of-the-job")

    def do_POST(self):
        trusted = self.server.has_trusted_publisher and self.headers["Authorization"] == "Bearer of-the-job"
        self.answer(200 if trusted else 404, token="exchanged")

    def do_PUT(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        self.server.uploads.append(self.headers["Authorization"])
        self.answer(200)


@pytest.fixture
def registry():
    with ThreadingHTTPServer(("127.0.0.1", 0), NpmRegistry) as server:
        server.uploads, server.has_trusted_publisher, server.address = [], False, f"127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever).start()
        yield server
        server.shutdown()


@pytest.fixture
def publish_to_npm(copy, registry):
    """Returns a function that runs `deploy/publish npm` with only these variables. The package has no code."""
    run(copy / "deploy/set-address", URL, f"--maven-group={GROUP}")
    version = json.loads((copy / "clients/node/package.json").read_text())["version"]
    script = f"""git tag v{version}; mkdir -p target/dist package; cp clients/node/package.json package; cd target/dist
        tar -czf leasehold-client-{version}.tgz -C ../.. package; sha256sum *.tgz > SHA256SUMS"""
    run("sh", "-ec", script, cwd=copy)
    base = {
        "PATH": f"{copy}/bin:{ROOT}/target/node/bin:{os.environ['PATH']}",
        "HOME": str(copy),
        "npm_config_registry": f"http://{registry.address}/",
        "npm_config_update_notifier": "false",
    }
    return lambda **variables: attempt(copy / "deploy/publish", "npm", env=base | variables)


def test_the_owner_uploads_the_first_version_to_npm_after_a_login(copy, registry, publish_to_npm):
    done = publish_to_npm()
    assert done.returncode == 1 and "run 'npm login'" in done.stderr, done
    (copy / ".npmrc").write_text(f"//{registry.address}/:_authToken=of-the-login\n")
    done = publish_to_npm()
    assert (done.returncode, registry.uploads) == (0, ["Bearer of-the-login"]), done


def test_the_workflow_uploads_to_npm_as_a_trusted_publisher_or_says_what_is_missing(copy, registry, publish_to_npm):
    job = {
        "GITHUB_ACTIONS": "true",
        "GITHUB_SERVER_URL": "https://git.example.org",
        "GITHUB_REPOSITORY": "Owner/locks",
        "ACTIONS_ID_TOKEN_REQUEST_URL": f"http://{registry.address}/issuer",
        "ACTIONS_ID_TOKEN_REQUEST_TOKEN": "of-the-runner",
    }

    def refusal(**changes):
        done = publish_to_npm(**job | changes)
        assert done.returncode == 1 and not registry.uploads, done
        return done.stderr

    assert "needs a trusted publisher" in refusal()
    registry.has_trusted_publisher = True
    assert "id-token: write" in refusal(ACTIONS_ID_TOKEN_REQUEST_URL="")
    assert "expects exactly git+https://git.example.org/owner/locks.git" in refusal(GITHUB_REPOSITORY="owner/locks")
    run("sh", "-ec", "mkdir bin; printf '#!/bin/sh\\necho 10.9.9' > bin/npm; chmod +x bin/npm", cwd=copy)
    assert "npm is 10.9.9" in refusal()
    (copy / "bin/npm").unlink()
    done = publish_to_npm(**job)
    assert (done.returncode, registry.uploads) == (0, ["Bearer exchanged"]), done


def test_the_docker_build_gets_all_sources(copy):
    """The other tests build only the last stage of the Dockerfile, because the first one pulls an image."""
    image = run("docker", "build", "--quiet", "--file=-", copy, input='FROM scratch\nCOPY . /\nCMD ["none"]\n').strip()
    container = run("docker", "create", image).strip()
    files = run("bash", "-o", "pipefail", "-c", f"docker export {container} | tar --list --quoting-style=literal")
    run("sh", "-ec", f"docker rm {container}; docker rmi {image}")
    assert set(run("git", "ls-files", "-z", cwd=copy).split("\0")[:-1]) - set(files.splitlines()) == set()
