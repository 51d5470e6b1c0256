"""Writes the table of checks in qa/README.md from the checks' headers: python3 tools/lib/check_table.py"""

import ast
import re

from tiers import QA, Check

README = QA / "README.md"
BEGIN, END = "<!-- checks: written by `python3 tools/lib/check_table.py` -->\n", "<!-- end of checks -->\n"


def summary(source: str) -> str:
    """The first paragraph of a Python check's docstring, or of a shell check's opening comment, on one line."""
    interpreter, _, body = source.partition("\n")
    if "python" in interpreter:
        paragraph = (ast.get_docstring(ast.parse(source)) or "").split("\n\n")[0]
    else:
        comment = re.match(r"(?:# (?!covers: |[a-z-]+: \S+\n)\S.*\n)*", body)
        paragraph = re.sub(r"(?m)^# ", "", comment[0] if comment else "")
    return " ".join(paragraph.split()).replace("|", "\\|")


def updated(page: str) -> str:
    """The page with the current table between its marks."""
    rows = ["| check | tier | what it tests |\n", "|---|---|---|\n"]
    for check in Check.all():
        name, text = check.path.name, summary(check.path.read_text())
        if not text:
            raise ValueError(f"{check.path} must open with a description")
        rows.append(f"| [{name}](checks/{name}) | {check.tier} | {text} |\n")
    return page[: page.index(BEGIN)] + BEGIN + "".join(rows) + page[page.index(END) :]


if __name__ == "__main__":
    README.write_text(updated(README.read_text()))
