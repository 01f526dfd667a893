#!/usr/bin/env python3
"""Tests the Helm chart and docs/kubernetes.md on a real Kubernetes.

    deploy/build-image.sh
    tests/e2e/kubernetes/run              the install and a rolling upgrade
    tests/e2e/kubernetes/run --long       also faults, backups, TLS, PostgreSQL and careless uses
    tests/e2e/kubernetes/run volume       the tests with this word in their name
    tests/e2e/kubernetes/run --shell      a shell with an empty cluster, to try the chart by hand

Needs root, and the programs that `install_tools` in .ci/run installs.
"""

import argparse
import subprocess
import sys
import time
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "testkit" / "python"))

import careless
import guide
from cluster import Kubernetes, isolated, kubectl
from release import Release
from testkit import ROOT, attempt, run_script, temporary_folder

# A test needs at most so many volumes.
VOLUMES = 20


def run_test(kubernetes, test, namespace):
    """All pods must pass the strictest level of the Pod Security Standards."""
    kubectl("create", "namespace", namespace)
    kubectl("label", "namespace", namespace, "pod-security.kubernetes.io/enforce=restricted")
    kubectl("config", "set-context", "--current", f"--namespace={namespace}")
    kubernetes.add_volumes(max(1, VOLUMES - kubectl("get", "pv").count("Available")))
    with temporary_folder(kubernetes.folder) as folder:
        (folder / "deploy").symlink_to(ROOT / "deploy")
        try:
            test(Release(kubernetes, folder, namespace))
        except Exception:
            logs = ["logs", "--selector=app.kubernetes.io/name=leasehold", "--prefix", "--ignore-errors", "--tail=3"]
            for command in ["get", "events", "--field-selector=type=Warning"], logs, ["get", "pods"]:
                print(attempt("kubectl", *command).stdout, flush=True)
            raise
    kubectl("delete", "namespace", namespace, "--wait=false")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("words", nargs="*", metavar="WORD")
    parser.add_argument("--long", action="store_true")
    parser.add_argument("--shell", action="store_true")
    options = parser.parse_args()
    tests = guide.QUICK + (guide.LONG + careless.LONG if options.long or options.words else [])
    tests = [test for test in tests if any(word in test.__name__ for word in options.words or [""])]
    if not tests:
        parser.error(f"no test has one of these words in its name: {', '.join(options.words)}")
    started = time.monotonic()
    kubernetes = Kubernetes(isolated())
    print(f"Kubernetes runs after {time.monotonic() - started:.0f} s", flush=True)
    if options.shell:
        kubernetes.add_volumes(3 * VOLUMES)
        sys.exit(subprocess.run("bash", check=False).returncode)
    for number, test in enumerate(tests):
        started = time.monotonic()
        run_test(kubernetes, test, f"test-{number}")
        print(f"ok: {test.__name__.replace('_', ' ')} ({time.monotonic() - started:.0f} s)", flush=True)


run_script(main)
