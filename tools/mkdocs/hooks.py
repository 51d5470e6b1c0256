"""MkDocs hooks. The search prefers the pages for users and works without a web server, and names do not break across lines."""

import importlib.metadata
import json
import pathlib
import re
from collections.abc import Mapping
from typing import Any

# A longer word, such as the name of a test, must still break, or it would widen the page.
NAME_LENGTH_MAX = 50

# Browsers refuse to start a worker from a file: URL, but start one from a blob.
SCRIPT = """if (location.protocol === "file:") {
  window.Worker = class extends Worker {
    constructor() { super(URL.createObjectURL(new Blob([%s]))); }
  };
}
"""


def on_page_markdown(markdown: str, page: Any, **_: object) -> str:
    """Weights a page in the search results."""
    name = page.file.src_uri
    if name == "doc/troubleshooting.md":
        page.meta["search"] = {"boost": 2}
    elif name != "README.md" and (name.startswith("doc/internals/") or not name.startswith("doc/")):
        page.meta["search"] = {"boost": 0.2}
    return markdown


def on_post_page(output: str, **_: object) -> str:
    """Lets inline code break only at spaces. The theme breaks it anywhere, and browsers also break after a hyphen."""

    def keep_words(code: re.Match[str]) -> str:
        return re.sub(rf"(?<!\S)\S{{1,{NAME_LENGTH_MAX}}}(?!\S)", r'<span style="white-space:nowrap">\g<0></span>', code[0])

    return re.sub(r"(?<=<code>)[^<]+(?=</code>(?!</pre>))", keep_words, output)


def on_post_build(config: Mapping[str, Any]) -> None:
    """Embeds the theme's only worker in the script that each page loads first, and adds the theme's licence."""
    site = pathlib.Path(config["site_dir"])
    (licence,) = (file for file in importlib.metadata.files("mkdocs-material") or () if file.match("*.dist-info/licenses/LICENSE"))
    (site / "assets/LICENSE").write_text(licence.read_text())
    # These work only if the site's address is known.
    for name in ("404.html", "sitemap.xml", "sitemap.xml.gz"):
        (site / name).unlink()
    (worker,) = site.glob("assets/javascripts/workers/*.js")
    (site / config["extra"]["polyfills"][0]).write_text(SCRIPT % json.dumps(worker.read_text()))
