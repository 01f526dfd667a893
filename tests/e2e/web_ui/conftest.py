#!/usr/bin/env python3
"""Tests the page of `leasehold ui` in headless Chromium, against real processes.

    cargo build --release
    tests/e2e/page/run
    tests/e2e/page/run target/debug/leasehold -k rebinding
    tests/e2e/page/run --screenshot         writes docs/page.png, and runs no test

It needs root, iproute2, and Debian's packages chromium and chromium-driver. The screenshot also needs pngquant,
fonts-inter and fonts-jetbrains-mono.
"""

import argparse
import ctypes
import os
import sys
import unittest
from pathlib import Path

parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
parser.add_argument("binary", nargs="?", help="the command leasehold; by default target/release/leasehold")
parser.add_argument("-k", metavar="TEXT", help="run only the tests with this text in their name")
parser.add_argument("--screenshot", action="store_true", help="play a scene of two minutes, and write docs/page.png")
options = parser.parse_args()
if options.binary:
    # The kit reads this variable when it is imported.
    os.environ["LEASEHOLD_BINARY"] = options.binary
sys.path.append(str(Path(__file__).resolve().parents[2] / "testkit" / "python"))

import attacks
import features
import screenshot
from browser import Browser
from fixtures import PageTest
from testkit import ROOT, Failure, run, run_script, temporary_folder

CLONE_NEWNET = 0x4000_0000


def leave_the_network():
    """Enters a network namespace that has only loopback, because some tests must listen on 0.0.0.0."""
    if ctypes.CDLL(None).unshare(CLONE_NEWNET):
        raise Failure("cannot make a network namespace; run this as root")
    run("ip", "link", "set", "lo", "up")


def run_tests(browser):
    PageTest.browser = browser
    loader = unittest.TestLoader()
    loader.testNamePatterns = options.k and [f"*{options.k}*"]
    suite = unittest.TestSuite(map(loader.loadTestsFromModule, [features, attacks]))
    result = unittest.TextTestRunner(verbosity=2).run(suite)
    if not result.wasSuccessful() or not result.testsRun:
        raise Failure(f"{len(result.failures + result.errors)} of {result.testsRun} tests")


def main():
    leave_the_network()
    with temporary_folder() as folder:
        browser = Browser(folder)
        try:
            if options.screenshot:
                screenshot.write(browser, folder, ROOT / "docs" / "page.png")
            else:
                run_tests(browser)
        finally:
            browser.close()


run_script(main)
