#!/usr/bin/env python3
"""Shows that the generated sequences can fail: it plants bugs in Java and Node, and the fixed seeds must notice each.

    tests/conformance/sequence_mutations.py
    tests/conformance/sequence_mutations.py java-close-frees-lease

A bug counts only if the oracle reports it with the expected words. It needs `clients/java/test build` and `tests/install node`.
"""

import shutil
from pathlib import Path

import testkit
from planting import Bug, main
from testkit import ROOT

JAVA, NODE = ROOT / "clients/java/src/main/java/leasehold/client", ROOT / "clients/node"
NODE_TOOLS = ROOT / "target/node"


def bug(name: str, rule: int, expected_failure: str, file: str, text: str, replacement: str) -> Bug:
    return Bug(name, rule, None, expected_failure, file, text, replacement)


BUGS = [
    bug(
        "java-close-frees-lease", 18, "TWO HOLDERS", "Claim.java", 'sendNotice("the client was closed");', 'finish("it was closed", Ending.ABANDON);'
    ),
    bug("node-lost-lease-passes-check", 2, "STILL VALID", "src/claim.ts", "if (this.loss) throw this.loss;", ""),
    bug("java-no-notice-at-max-hold", 17, "has no stop notice", "Claim.java", "noticePeriod || now >= renewUntil", "noticePeriod"),
    bug("node-loss-without-notice", 17, "has no stop notice", "src/claim.ts", "this.#stop?.abort(this.loss);", ""),
    bug("node-loss-is-not-logged", 15, "WRONG LOG", "src/claim.ts", 'if (how === "loss") this.#recordLoss(why);', ""),
    bug("java-own-lock-delay-is-held", 19, "FALSELY HELD", "Claim.java", "if (!isExpected", "if (false"),
    bug(
        "java-no-deadline",
        20,
        "MISSED DEADLINE",
        "Acquisition.java",
        "waitTime() + context.cluster.timeout",
        "waitTime() + 30 * context.cluster.timeout",
    ),
    bug("node-no-cancel-after-failure", 8, "CLAIM LEFT BEHIND", "src/acquire.ts", "call.unsettled > 0 &&", "false &&"),
]


def build_java(bug: Bug, copy: Path) -> list:
    """Compiles the one changed file into a copy of the driver's classes. The driver's script finds them by a relative path."""
    classes, script, source = copy / "target/java-driver", copy / "tests/conformance/drivers/java", copy / bug.file
    shutil.copytree(ROOT / classes.relative_to(copy), classes)
    script.parent.mkdir(parents=True)
    shutil.copy(ROOT / script.relative_to(copy), script)
    source.write_text(bug.applied_to(JAVA))
    testkit.run("javac", "-classpath", f"{classes}:/usr/share/java/gson.jar", "-d", classes, source)
    return [script]


def build_node(bug: Bug, copy: Path) -> list:
    shutil.copytree(NODE, copy, ignore=shutil.ignore_patterns("dist", "node_modules"))
    (copy / bug.file).write_text(bug.applied_to(NODE))
    node = NODE_TOOLS / "bin/node"
    testkit.run(node, NODE_TOOLS / "lib/node_modules/typescript/bin/tsc", "--noCheck", "--typeRoots", NODE_TOOLS / "types", cwd=copy)
    return [node, copy / "tests/driver.mjs"]


def build(bug: Bug, directory: Path) -> list:
    return (build_java if bug.file.endswith(".java") else build_node)(bug, directory / bug.name)


if __name__ == "__main__":
    testkit.run_script(lambda: main(__doc__, BUGS, build, jobs=2))
