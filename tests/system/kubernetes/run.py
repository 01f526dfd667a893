#!/usr/bin/env python3
"""Runs the Kubernetes tests in new Linux namespaces, so that they leave nothing behind. Other arguments go to pytest.

    deploy/release
    tests/system/kubernetes/run.py                     the released files, the secure install, teams and a rolling upgrade
    tests/system/kubernetes/run.py --long              also faults, backups, TLS, PostgreSQL and misuse
    tests/system/kubernetes/run.py --long -k volume    the tests with this word in their name

Needs root, and the programs that `tests/run.py --prepare kubernetes` installs.
"""

import argparse
import subprocess
import sys
from pathlib import Path

import pytest

from cluster import Kubernetes, enter_namespaces
from testkit import run_script


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--shell", action="store_true", help="open a shell with an empty cluster, to try the chart by hand")
    options, pytest_arguments = parser.parse_known_args()
    directory = enter_namespaces()
    if options.shell:
        Kubernetes(directory).add_volumes(60)
        sys.exit(subprocess.call("bash"))
    sys.exit(pytest.main([str(Path(__file__).parent), *pytest_arguments]))


if __name__ == "__main__":
    run_script(main)
