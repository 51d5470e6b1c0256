"""Finds broken links in Markdown pages, and references to missing pages in programs and their messages."""

import collections
import os
import pathlib
import re
from collections.abc import Iterator

# Build output, and the frozen pages of released versions.
SKIPPED = re.compile(r"(.*/)?(\.git|\.\w+_cache|__pycache__)|(qa/\w+/)?target|qa/released/\w+")
FENCED = re.compile(r"(?ms)^```.*?^```")
LINK = re.compile(r"\]\(([^)\s]+)\)")
# A path from the root, as messages and comments give it. Other paths below doc/ are Ceph's.
MENTION = re.compile(r"(?:section '([^']+)' in )?(?<![\w/-])(doc/(?:[\w/-]+\.md(?:#[a-z0-9_-]+)?|hosts(?:/[\w-]+\.\w+)?))")


def slug(heading: str) -> str:
    """The anchor that GitHub gives a heading."""
    return re.sub(r"[^\w -]", "", LINK.sub("", heading).strip().lower()).replace(" ", "-")


def anchors(page: str) -> set[str]:
    """The anchors of a page. A repeated heading gets a number."""
    counts = collections.Counter(map(slug, re.findall(r"(?m)^#+ (.*)", FENCED.sub("", page))))
    return {f"{name}-{index}" if index else name for name, count in counts.items() for index in range(count)}


def relative_links(page: str) -> list[str]:
    """The destinations of a page's links and images, without URLs."""
    prose = re.sub(r"`[^`\n]*`", "", FENCED.sub("", page))
    return [link for link in LINK.findall(prose) if not re.match(r"[a-z]+:", link)]


def references(root: pathlib.Path) -> Iterator[tuple[pathlib.Path, pathlib.Path, str]]:
    """Each reference below `root`: the file that has it, its destination, and its anchor or ""."""
    for path in _files(root):
        text = path.read_text(errors="replace")
        if path.suffix == ".md":
            for link in relative_links(text):
                name, _, anchor = link.partition("#")
                yield path, path.parent / name if name else path, anchor
            text = LINK.sub("]", text)
        # A backslash continues a Rust string on the next line.
        for section, mention in MENTION.findall(re.sub(r"\\\n\s*", "", text)) if "doc/" in text else ():
            name, _, anchor = mention.partition("#")
            yield path, root / name, anchor or slug(section)


def problems(root: pathlib.Path) -> list[str]:
    """One line for each broken reference."""
    found = []
    for source, path, anchor in references(root):
        if not path.exists():
            found.append(f"{source.relative_to(root)}: there is no {os.path.relpath(path, root)}")
        elif anchor and (path.is_dir() or anchor not in anchors(path.read_text())):
            found.append(f"{source.relative_to(root)}: {os.path.relpath(path, root)} has no heading #{anchor}")
    return sorted(found)


def _files(root: pathlib.Path) -> Iterator[pathlib.Path]:
    for at, folders, names in os.walk(root):
        folders[:] = [name for name in folders if not SKIPPED.fullmatch(str(pathlib.Path(at, name).relative_to(root)))]
        # The tests of the tools make up page names.
        paths = (pathlib.Path(at, name) for name in names)
        yield from (path for path in paths if path.is_file() and not path.match("tools/lib/test_*.py"))
