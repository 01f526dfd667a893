"""Tries the owner's commands of CONTRIBUTING.md on a copy of the repository. It uploads nothing."""

import json
import os
import re
import shutil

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
    assert "CREDENTIAL is not set" in refusal("npm", CREDENTIAL="")
    assert "Download them again" in refusal("npm", CREDENTIAL="a-token")
    run(copy / "deploy/publish", "go")
    assert run("git", "tag", cwd=copy / "target/remote") == f"clients/go/v{version}\n"


def test_the_docker_build_gets_all_sources(copy):
    """The other tests build only the last stage of the Dockerfile, because the first one pulls an image."""
    image = run("docker", "build", "--quiet", "--file=-", copy, input='FROM scratch\nCOPY . /\nCMD ["none"]\n').strip()
    container = run("docker", "create", image).strip()
    files = run("bash", "-o", "pipefail", "-c", f"docker export {container} | tar --list --quoting-style=literal")
    run("sh", "-ec", f"docker rm {container}; docker rmi {image}")
    assert set(run("git", "ls-files", "-z", cwd=copy).split("\0")[:-1]) - set(files.splitlines()) == set()
