#!/usr/bin/env python3
"""Packs the built CLI into the wheel leasehold_cli, which installs it beside `python`. It compiles nothing. Run it in the repository's root.

    deploy/packages/wheel.py STAGE VERSION PLATFORM DIRECTORY

STAGE has the file `leasehold`, and its licences and its list of dependencies in `doc`. PLATFORM is one platform tag, or several joined by dots.
"""

import base64
import hashlib
import re
import stat
import sys
from pathlib import Path
from zipfile import ZIP_DEFLATED, ZipFile, ZipInfo

if len(sys.argv) != 5:
    sys.exit(__doc__)
stage, version, platforms, directory = sys.argv[1:]
# Cargo's 1.0.0-rc.1 is 1.0.0rc.1 in Python.
version = version.replace("-", "")
name = f"leasehold_cli-{version}"
info, executable = f"{name}.dist-info", f"{name}.data/scripts/leasehold"
licences = ["LICENSE-APACHE", "LICENSE-MIT", "NOTICES"]


def lines(*texts):
    return "".join(f"{text}\n" for text in texts).encode()


def digest(content):
    return base64.urlsafe_b64encode(hashlib.sha256(content).digest()).decode().rstrip("=")


files = {executable: Path(stage, "leasehold").read_bytes()}
files |= {f"{info}/licenses/{licence}": Path(stage, "doc", licence).read_bytes() for licence in licences}
files[f"{info}/sboms/leasehold.cdx.json"] = Path(stage, "doc", "leasehold.cdx.json").read_bytes()
files[f"{info}/METADATA"] = lines(
    "Metadata-Version: 2.4",
    "Name: leasehold-cli",
    f"Version: {version}",
    "Summary: The CLI and the servers of Leasehold. The pytest fixture of leasehold-client starts them.",
    *(f"License-File: {licence}" for licence in licences),
    *(f"Project-URL: Repository, {url}" for url in re.findall(r'(?m)^repository = "(.*)"', Path("Cargo.toml").read_text())),
    "Description-Content-Type: text/plain",
    "",
    "Installs the program `leasehold`. Leasehold is licensed under MIT or Apache-2.0. NOTICES has the licences of its libraries.",
)
tags = (f"Tag: py3-none-{platform}" for platform in platforms.split("."))
files[f"{info}/WHEEL"] = lines("Wheel-Version: 1.0", "Generator: leasehold", "Root-Is-Purelib: false", *tags)
records = (f"{path},sha256={digest(content)},{len(content)}" for path, content in files.items())
files[f"{info}/RECORD"] = lines(*records, f"{info}/RECORD,,")

with ZipFile(Path(directory, f"{name}-py3-none-{platforms}.whl"), "w") as wheel:
    for path, content in files.items():
        entry = ZipInfo(path)
        entry.external_attr = (stat.S_IFREG | (0o755 if path == executable else 0o644)) << 16
        wheel.writestr(entry, content, ZIP_DEFLATED)
