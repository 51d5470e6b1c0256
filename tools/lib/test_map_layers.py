"""Tests of the layout rule that keeps the layers of lus-map in order."""

import pathlib
import tempfile
import unittest

import layout


def problems(code: str) -> list[str]:
    """The problems that the layout check reports if a file of the layer `model` contains `code`."""
    with tempfile.TemporaryDirectory() as folder:
        source = pathlib.Path(folder, "lus-map/src")
        (source / "model").mkdir(parents=True)
        (source / "lib.rs").write_text("pub use map::events::{self, Event};\npub use value::id::Iqn;\n")
        (source / "model/host.rs").write_text(code)
        return layout.problems(pathlib.Path(folder), {"packages": []})


class MapLayersTest(unittest.TestCase):
    def test_use_of_a_higher_layer_is_reported(self) -> None:
        for path in ("crate::map::LusMap", "crate::Event", "crate::events::Kind", "crate::{Iqn,\nEvent}", "super::super::map"):
            with self.subTest(path):
                (problem,) = problems(f"#[cfg(test)]\nmod tests;\nuse {path};\n")
                self.assertIn("model/host.rs: model must not use map", problem)

    def test_lower_layers_comments_and_tests_are_allowed(self) -> None:
        code = "//! [crate::map]\nuse crate::{Iqn, model::Lu};\n#[cfg(test)]\nmod tests {\nuse crate::change;\n}\n"
        self.assertEqual(problems(code), [])
