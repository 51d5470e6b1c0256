"""A message that contains a command with a name in it must build that command with `command!`, which quotes the name for the shell."""

import pathlib
import re
import unittest

ROOT = pathlib.Path(__file__).resolve().parents[2]
SOURCES = (
    *("lus-map/src", "lus-map/store/src", "lusd/src", "lusd/block/src"),
    *("lusd/control/src", "lusd/iscsi-tcp/src", "lusd/nvme-tcp/src", "lusd/tasks/src", "tools/lus/src"),
)
NOUNS = "lu|lun|host|target|daemon|map|discovery|import|health"
TOOLS = "snap|trash|mirror|migration|feature|config|flatten|status|info|pool|resize|namespace|osd|auth|orch"
# A program and its verbs, then options and placeholders in capitals, then a formatted value.
COMMAND = re.compile(rf"\b(?:lus (?:{NOUNS})|(?:rbd|ceph) (?:{TOOLS}))(?: [a-z][a-z-]*){{0,2}}(?: (?:--?[a-z-]+|[A-Z_/]+))* '?[\w.]*\{{")
STRING = re.compile(r'(command!\(\s*)?"((?:[^"\\]|\\.)*)"', re.DOTALL)
# This message only looks like a command.
LOG_TEXT = re.compile(r"^(?:dumped lus map epoch)")


def unquoted(source):
    """The string literals of Rust source, outside its tests and comments, that format a name into a command."""
    code = re.sub(r"^\s*//.*$|'\\?\"'", "", source.split("#[cfg(test)]\nmod tests {")[0], flags=re.MULTILINE)
    texts = (re.sub(r"\\\n\s*", "", found[2]) for found in STRING.finditer(code) if not found[1])
    return [text for text in texts if COMMAND.search(text) and not LOG_TEXT.search(text)]


class AdviceTest(unittest.TestCase):
    def test_the_search_finds_unquoted_names(self):
        self.assertEqual(len(unquoted('format!("gone; run: lus lu rm \\\n    {name}"); format!("rbd trash restore --pool {}", pool)')), 2)
        self.assertEqual(unquoted('format!("gone; run: {}", command!("lus lu rm {}", name)); "see lus lu info LU"'), [])

    def test_commands_in_messages_are_quoted(self):
        paths = [path for folder in SOURCES for path in (ROOT / folder).rglob("*.rs") if path.name != "tests.rs"]
        self.assertGreater(len(paths), 100)
        found = {str(path.relative_to(ROOT)): texts for path in paths if (texts := unquoted(path.read_text()))}
        self.assertEqual(found, {})
