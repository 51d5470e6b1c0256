"""Finds long lines and long table cells in the manual, and wraps its prose: python3 tools/lib/prose.py PAGE..."""

import pathlib
import re
import sys
from collections.abc import Iterator

WIDTH = 120
CELL_WORDS_MAX = 30
# A test writes a page that begins with a comment, and the part of a page between two comments.
GENERATED = r"\A<!--(?s:.*)|^<!--.*\n(?s:.*?)^<!--.*\n"
FENCED = r"^```(?s:.*?)^```.*\n"
VERBATIM = re.compile(f"({GENERATED}|{FENCED})", re.MULTILINE)
ITEM = re.compile(r" *(?:[*-]|\d+\.) ")
# Code spans and links stay on one line, where grep and the checks of the manual find them. A number keeps its unit.
WORD = re.compile(r"(?:`[^`]*`|\[[^]]*\]\([^)]*\)|\d (?=(?:s|ms|us|min|%|[KMGT]iB)(?![\w-]))|\S)+")
# At the start of a line, such a word would begin a list, a heading, a quotation or a table.
BLOCK_START = re.compile(r"(?:[*+-]|\d+[.)])$|[#>|<]")


def long_lines(page: str) -> list[str]:
    """The lines of prose that are too long and can be broken."""
    lines = (line for is_prose, block in _blocks(page) if is_prose for line in block)
    return [line for line in lines if len(line) > WIDTH and len(_fill([line])) > 1]


def long_cells(page: str) -> list[str]:
    """The table cells that have too many words, outside generated text."""
    rows = re.findall(r"(?m)^ *\|.*", VERBATIM.sub("", page))
    return [cell for row in rows for cell in re.split(r"(?<!\\)\|", row) if len(cell.split()) > CELL_WORDS_MAX]


def wrapped(page: str) -> str:
    """The page, with each paragraph or list item filled anew if it has a long line."""
    lines: list[str] = []
    for is_prose, block in _blocks(page):
        lines += _fill(block) if is_prose and max(map(len, block)) > WIDTH else block
    return "".join(f"{line}\n" for line in lines)


def _blocks(page: str) -> Iterator[tuple[bool, list[str]]]:
    """Each paragraph or list item with True, and the lines between them with False."""
    for index, part in enumerate(VERBATIM.split(page)):
        paragraph: list[str] = []
        code_indent = 4
        for line in part.splitlines():
            text, item = line.lstrip(), ITEM.match(line)
            is_code = not paragraph and len(line) - len(text) >= code_indent
            is_prose = index % 2 == 0 and text and not is_code and not text.startswith(("#", "|", "!["))
            if paragraph and (item or not is_prose):
                yield True, paragraph
                paragraph = []
            if text and not paragraph and not is_code:
                code_indent = 4 + (item.end() if item else len(line) - len(text))
            if is_prose:
                paragraph.append(line)
            else:
                yield False, [line]
        if paragraph:
            yield True, paragraph


def _fill(paragraph: list[str]) -> list[str]:
    start = ITEM.match(paragraph[0]) or re.match(" *", paragraph[0])
    assert start
    words: list[str] = []
    for word in WORD.findall(" ".join(map(str.strip, (paragraph[0][start.end() :], *paragraph[1:])))):
        if words and BLOCK_START.match(word):
            words[-1] += f" {word}"
        else:
            words.append(word)
    lines = [start[0] + words[0]]
    for word in words[1:]:
        if len(lines[-1]) + 1 + len(word) <= WIDTH:
            lines[-1] += f" {word}"
        else:
            lines.append(" " * start.end() + word)
    return lines


if __name__ == "__main__":
    for path in map(pathlib.Path, sys.argv[1:]):
        path.write_text(wrapped(path.read_text()))
