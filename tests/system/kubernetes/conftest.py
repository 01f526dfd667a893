"""One Kubernetes for all tests, and a namespace for each test."""

import itertools
import os
from collections.abc import Iterator

import pytest

from cluster import Kubernetes, enter_namespaces, kubectl
from release import Release
from testkit import ROOT, attempt, temporary_directory

VOLUMES_PER_TEST = 20
NAMESPACES = (f"test-{number}" for number in itertools.count())


@pytest.fixture(scope="session")
def kubernetes():
    if "KUBERNETES_TEST_DIRECTORY" not in os.environ:
        pytest.fail("these tests need their own Linux namespaces; start them with tests/system/kubernetes/run.py")
    return Kubernetes(enter_namespaces())


@pytest.fixture
def release(kubernetes):
    yield from new_release(kubernetes)


@pytest.fixture(scope="module")
def shared_release(kubernetes):
    """One release for all tests of a file, which must not use `release`."""
    yield from new_release(kubernetes)


def new_release(kubernetes: Kubernetes) -> Iterator[Release]:
    """A Helm release that is not installed yet. Its namespace enforces the strictest Pod Security Standard."""
    namespace = next(NAMESPACES)
    kubectl("create", "namespace", namespace)
    kubectl("label", "namespace", namespace, "pod-security.kubernetes.io/enforce=restricted")
    kubectl("config", "set-context", "--current", f"--namespace={namespace}")
    kubernetes.add_volumes(max(1, VOLUMES_PER_TEST - kubectl("get", "pv").count("Available")))
    with temporary_directory(kubernetes.directory) as directory:
        (directory / "deploy").symlink_to(ROOT / "deploy")
        yield Release(kubernetes, directory, namespace)
    # pytest shows this output only if the test has failed.
    logs = ["logs", "--selector=app.kubernetes.io/name=leasehold", "--prefix", "--ignore-errors", "--tail=3"]
    for command in ["get", "events", "--field-selector=type=Warning"], logs, ["get", "pods"]:
        print(attempt("kubectl", *command).stdout)
    kubectl("delete", "namespace", namespace, "--wait=false")
