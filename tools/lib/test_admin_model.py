"""Each command of `lus` and each REST route that changes something has an action in the model test of administration, or a stated reason.

The commands come from doc/cli.md, which a test of `lus` keeps equal to the program."""

import ast
import pathlib
import re
import unittest

ROOT = pathlib.Path(__file__).resolve().parents[2]
SOURCES = {path.stem: path.read_text() for path in (ROOT / "qa" / "lib" / "admin_model").glob("*.py")}
LISTING = re.compile(r"lus( .*)? (ls|info|status)")
# The other commands that need no action, and why.
EXEMPT = {
    **dict.fromkeys(("lus health", "lus dump", "lus events", "lus top", "lus daemon tree", "lus daemon ok-to-stop"), "only reads"),
    **dict.fromkeys(("lus completion", "lus man", "lus schema", "lus orch spec", "lus lun pv"), "only prints a file"),
    **dict.fromkeys(("lus orch apply", "lus orch rm"), "needs cephadm, and changes no disk; qa/checks/cephadm runs it"),
    "lus lu resume": "needs daemons that crash, and changes no image; qa/checks/crashing-disk runs it",
    "lus map promote": "needs a second cluster; qa/checks/site-loss runs it",
    "lus lu resync": "needs a second cluster; qa/checks/second-copies runs it",
    "lus restriction ack": "does nothing",
    "lus report": "only reads",
    "lus version": "only reads",
    "lus host test": "changes only its own scratch disk, with the code of modelled commands; qa/checks/host-test runs it",
    "lus host connections": "only reads",
    "lus lu snap holds": "only reads",
    "lus export": "only reads; the actions that apply a spec use its output",
    "lus api": "runs beside every episode; its routes have actions",
}


def commands():
    return re.findall(r"^## (lus .*)$", (ROOT / "doc" / "cli.md").read_text(), re.MULTILINE)


def routes():
    rows = re.findall(r'"api/(\w+)[^"]*",\s*&\[([^]]*)\]', (ROOT / "tools" / "lus" / "src" / "api" / "call.rs").read_text())
    return [f"{method.upper()} {route}" for route, methods in rows for method in methods.split(", ") if method != "Get"]


def is_drawn(function):
    return any(isinstance(it, ast.Call) and ast.unparse(it.func) == "action" and it.args[1].value > 0 for it in function.decorator_list)


def strings_of_actions(source):
    """The strings in a module's actions, and in the functions of that module that they use. Comments, cleanup and dead code do not count."""
    functions = {node.name: node for node in ast.parse(source).body if isinstance(node, ast.FunctionDef)}
    reached = [name for name, function in functions.items() if is_drawn(function)]
    for name in reached:
        reached += {node.id for node in ast.walk(functions[name]) if isinstance(node, ast.Name) and node.id in functions} - set(reached)
    return {node.value for name in reached for node in ast.walk(functions[name]) if isinstance(node, ast.Constant)}


def modelled():
    """Only the modules that episodes.py imports register their actions."""
    imports = (node for node in ast.parse(SOURCES["episodes"]).body if isinstance(node, ast.ImportFrom) and node.module == "admin_model")
    return {text for node in imports for module in node.names for text in strings_of_actions(SOURCES[module.name])}


class CoverageTest(unittest.TestCase):
    def test_every_changing_command_has_an_action_or_a_reason(self):
        changing = {command for command in commands() if not LISTING.fullmatch(command) and not EXEMPT.get(command)}
        self.assertIn("lus lu snap rollback", changing)
        self.assertEqual(changing - modelled(), set(), "add an action to qa/lib/admin_model, or a reason to EXEMPT")

    def test_every_reason_is_for_an_existing_command(self):
        self.assertEqual(EXEMPT.keys() - set(commands()), set())

    def test_every_changing_route_has_an_action(self):
        self.assertIn("DELETE disk", routes())
        self.assertEqual(set(routes()) - modelled(), set())

    def test_only_code_that_can_be_drawn_counts(self):
        source = """
def helper(): run("lus used")
def dead(): run("lus dead")
@action("group", 1)
def drawn(): helper()  # "lus comment"
@action("group", 0)
def never(): run("lus never")
"""
        self.assertEqual({text for text in strings_of_actions(source) if str(text).startswith("lus")}, {"lus used"})
