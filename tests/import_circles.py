#!/usr/bin/env python3
"""Fails if files of one Rust crate import each other in a cycle.

It reads the `use` declarations of the product, without those of tests. A module may use the names of its ancestor modules,
also those that they re-export.
"""

import graphlib
import pathlib
import re
import sys

ROOT = pathlib.Path(__file__).resolve().parents[1]
# Only unindented declarations, because a test module has its own imports.
USE = re.compile(r"^(?<!#\[cfg\(test\)\]\n)(?:pub\S* )?use ([^;]+);", re.MULTILINE)


def paths(tree):
    """Expands `a::{b, c::d}` to [a, b] and [a, c, d]."""
    prefixes, path = [[]], []
    for token in re.findall(r"\w+|[{},]", re.sub(r" as \w+", "", tree) + ","):
        if token == "{":
            prefixes.append(path)
        elif token in ",}":
            if path != prefixes[-1]:
                yield path
            if token == "}":
                prefixes.pop()
            path = prefixes[-1]
        else:
            path = [*path, token]


def imports(source):
    """For each file of a crate, the files that it imports."""
    module_of = lambda file: tuple(part for part in file.relative_to(source).with_suffix("").parts if part not in ("lib", "mod"))
    files = {module_of(file): file for file in sorted(source.rglob("*.rs")) if "tests" not in module_of(file)}
    uses = {module: [path for tree in USE.findall(file.read_text()) for path in paths(tree)] for module, file in files.items()}

    def origin(module, path):
        """The module that defines the item at this path."""
        for name in path:
            if name in ("crate", "super", "self"):
                module = {"crate": (), "super": module[:-1], "self": module}[name]
            elif (*module, name) in files:
                module = (*module, name)
            else:
                break
        return module

    graph = {}
    for module, file in files.items():
        origins = {origin(module, path) for path in uses[module]} & files.keys()
        graph[file] = sorted(files[other] for other in origins if other != module[: len(other)])
    return graph


def circles():
    for source in [*sorted(ROOT.glob("crates/*/src")), ROOT / "clients/python/src"]:
        try:
            graphlib.TopologicalSorter(imports(source)).prepare()
        except graphlib.CycleError as error:
            yield " -> ".join(str(file.relative_to(ROOT)) for file in reversed(error.args[1]))


if found := list(circles()):
    sys.exit("\n".join(["These files import each other. Move what they share into a file below them:", *found]))
