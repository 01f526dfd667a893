"""An mdBook preprocessor for links that leave docs/. They work in the repository, but would be broken in the book.

The READMEs of the client libraries become chapters. A link to any other file becomes its text and its path.
"""

import json
import os
import re
import sys
from pathlib import Path

DOCS = Path(__file__).resolve().parent
README_OF_CHAPTER = {DOCS / f"{language}.md": DOCS.parent / "clients" / language / "README.md" for language in ("python", "java", "node", "go")}
CHAPTER_OF_README = {readme: chapter for chapter, readme in README_OF_CHAPTER.items()}
CODE_BLOCK_OR_LINK = re.compile(r"```.*?```|\[(?P<text>[^\[\]]+)\]\((?!https?:)(?P<file>[^)#]+)(?P<anchor>[^)]*)\)", re.DOTALL)


def render(chapter):
    source = README_OF_CHAPTER.get(chapter, chapter)

    def rewrite(link):
        if not link["file"]:
            return link[0]
        target = (source.parent / link["file"]).resolve(strict=True)
        target = CHAPTER_OF_README.get(target, target)
        if target.is_relative_to(DOCS):
            return f"[{link['text']}]({os.path.relpath(target, chapter.parent)}{link['anchor']})"
        path = f"`{target.relative_to(DOCS.parent)}`"
        return path if link["text"].startswith("`") else f"{link['text']} ({path})"

    return CODE_BLOCK_OR_LINK.sub(rewrite, source.read_text())


def visit(node):
    if "Chapter" in node:
        node["Chapter"]["content"] = render(DOCS / node["Chapter"]["source_path"])
    return node


# mdBook first asks `supports RENDERER`, and takes exit code 0 as yes.
if len(sys.argv) == 1:
    _context, book = json.load(sys.stdin, object_hook=visit)
    json.dump(book, sys.stdout)
