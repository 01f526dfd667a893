#!/usr/bin/env python3
"""Prints the licences of the libraries that are linked into the static binary, or into the module for Python.

deploy/packages/notices.py binary
deploy/packages/notices.py python
"""

import json
import re
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
# Where Debian and Fedora keep glibc's licence files.
GLIBC = ["doc/libc6/copyright", "common-licenses/LGPL-2.1", "licenses/glibc/*"]
PACKAGES = {"binary": ROOT / "crates/cli", "python": ROOT / "clients/python"}
if len(sys.argv) != 2 or sys.argv[1] not in PACKAGES:
    sys.exit(__doc__)


def output(command):
    return subprocess.run(command.split(), cwd=PACKAGES[sys.argv[1]], check=True, stdout=subprocess.PIPE, text=True).stdout


tree = output("cargo tree --locked --edges=normal,no-proc-macro --prefix=none")
linked = {tuple(line.split()[:2]) for line in tree.splitlines()}
packages = json.loads(output("cargo metadata --locked --format-version=1"))["packages"]
glibc = []
print("This build of Leasehold contains these libraries.\n")
# Only the static binary for Linux contains the C library.
if sys.platform == "linux" and sys.argv[1] == "binary":
    glibc = [path for pattern in GLIBC for path in Path("/usr/share").glob(pattern)]
    if not glibc:
        sys.exit(f"the licence of glibc is not in /usr/share ({', '.join(GLIBC)}). Reinstall glibc with its documentation.")
    print(f"{output('getconf GNU_LIBC_VERSION').strip()}: LGPL-2.1-or-later. To link with another glibc, run deploy/build-static.sh in the sources.")
print(f"the standard library of {output('rustc --version').strip()}: MIT OR Apache-2.0")
users = defaultdict(list, {path.read_text(errors="replace"): ["glibc"] for path in glibc})
for package in packages:
    if package["source"] and (package["name"], f"v{package['version']}") in linked:
        print(f"{package['name']} {package['version']}: {package['license']}")
        for path in sorted(Path(package["manifest_path"]).parent.rglob("*")):
            if path.is_file() and re.match(r"(licen[cs]e|copying|copyright|notice)", path.name, re.I):
                users[path.read_text(errors="replace")].append(package["name"])
for text, names in users.items():
    print(f"\n===== {', '.join(sorted(set(names)))}\n\n{text}")
