"""The parameters of Megatron's functions differ between versions, so no wrapper may have a fixed list of them."""

import ast

from ...tree import ROOT

FIXED = {"__init__", "_read_microbatch", "iterate"}
"""A constructor only stores the original, and `__iter__` and `__next__` can have no further argument."""


def test_every_wrapper_accepts_any_arguments():
    wrappers = [
        node
        for path in (ROOT / "integrations/megatron").rglob("*.py")
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.FunctionDef) and "original" in [each.arg for each in node.args.args]
    ]
    assert {each.name for each in wrappers if not (each.args.vararg and each.args.kwarg)} == FIXED
