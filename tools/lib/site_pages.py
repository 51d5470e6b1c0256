"""Selects the files of the manual's site, and derives its navigation from the table "Manual" in README.md.

The site has the repository's layout, so the same relative links work there and on a git host."""

import os
import pathlib
import re
import shutil

import links
from ui import Failure

INDEX = "README.md"
LEADING_COMMENT = re.compile(r"\A<!--.*-->\n+")
FENCE_OR_ITEM = re.compile(r"(?m)^```(?s:.*?)^```|^(?P<marker>\* |\d+\. ).*\n(?:\n?  .*\n)*")

# As MkDocs takes it: each entry is a page, or a title with a page or with further entries.
Navigation = list["str | dict[str, str | Navigation]"]


def navigation(root: pathlib.Path) -> Navigation:
    """A section for each row of the table.

    A link to a folder in doc/, or to its README.md, adds the pages of that folder that no row names."""
    table = (root / INDEX).read_text().partition("\n## Manual\n")[2]
    rows = re.findall(r"(?m)^\| ([^|]+) \| (.*\]\(.*) \|$", table)
    placed = {root / link for link in links.LINK.findall(table)}
    sections: Navigation = [{"Overview": INDEX}]
    for task, cell in rows:
        entries: Navigation = []
        for title, link in re.findall(r"\[([^]]+)\]\(([^)#]+)\)", cell):
            folder = root / link.removesuffix(INDEX)
            pages = sorted({*folder.glob("*.md")} - placed) if link.startswith("doc/") else []
            placed.update(pages)
            names: Navigation = [str(page.relative_to(root)) for page in pages]
            entries += [{title.capitalize(): names}] if (root / link).is_dir() else [link, *names]
        sections.append({task[0].upper() + task[1:]: entries})
    if missing := sorted(str(page.relative_to(root)) for page in {*root.glob("doc/**/*.md")} - placed):
        raise Failure(f"not in the navigation: {', '.join(missing)}", f"add a link to the table 'Manual' in {INDEX}")
    return sections


def stage(root: pathlib.Path, output: pathlib.Path) -> None:
    """Copies README.md, the pages in doc/ and all that they link to. A linked folder gets a page that lists it."""
    waiting = [root / INDEX, *root.glob("doc/**/*.md")]
    while waiting:
        source = waiting.pop()
        copy = output / source.relative_to(root)
        if copy.exists():
            continue
        copy.parent.mkdir(parents=True, exist_ok=True)
        if source.suffix != ".md":
            shutil.copyfile(source, copy)
            continue
        # MkDocs takes a heading as the page's title only if no comment precedes it.
        text = LEADING_COMMENT.sub("", source.read_text()) if source.exists() else _listing(source.parent)
        for link in links.relative_links(text):
            name = link.partition("#")[0] or source.name
            path = pathlib.Path(os.path.normpath(source.parent / name))
            if not path.is_relative_to(root) or not path.exists():
                raise Failure(f"{source.relative_to(root)}: broken link to {link}")
            if path.is_dir():
                path /= INDEX
                text = text.replace(f"]({link})", f"]({name.rstrip('/')}/{INDEX}{link.removeprefix(name)})")
            waiting.append(path)
        copy.write_text(for_mkdocs(text))


def for_mkdocs(page: str) -> str:
    """Adapts list items of several blocks. Python-Markdown needs them indented by four, and between blank lines."""

    def adapt(item: re.Match[str]) -> str:
        if not item["marker"] or "\n\n" not in item[0]:
            return item[0]
        return "\n" + item[0].replace("\n" + " " * len(item["marker"]), "\n    ") + "\n"

    return FENCE_OR_ITEM.sub(adapt, page)


def _listing(folder: pathlib.Path) -> str:
    paths = sorted(path for path in folder.iterdir() if not path.name.startswith((".", "__")))
    return f"# {folder.name.capitalize()}\n\n" + "".join(f"* [{_title(path)}]({path.name})\n" for path in paths)


def _title(path: pathlib.Path) -> str:
    if path.is_dir():
        return path.name.capitalize()
    heading = re.search(r"(?m)^# (.*)", path.read_text()) if path.suffix == ".md" else None
    return heading[1] if heading else f"`{path.name}`"
