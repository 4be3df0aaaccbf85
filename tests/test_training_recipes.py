"""A test runs each block of bash in docs/training.md; see training_recipes.py."""

import re

import pytest

from . import training_recipes
from .training_recipes import LOOP, MEGATRON, SECTIONS, Recipes, blocks, find_block
from .tree import ROOT

CALL = re.compile(r'\brecipes\.run\(\s*"([^"]+)",\s*"([^"]+)"')


def test_no_block_is_left_unrun():
    run_with = {MEGATRON: set(), LOOP: set()}
    for path in (ROOT / "tests").rglob("test_*.py"):
        source = path.read_text()
        trainer = MEGATRON if "Recipes(MEGATRON" in source else LOOP
        run_with[trainer].update(find_block(*call) for call in CALL.findall(source))
    hook = find_block("Evaluations", "#!/bin/bash")  # test_milestones.py installs it as a job's notify_command
    every_block = {block for title in SECTIONS for block in blocks(title, "bash")}
    assert every_block - run_with[MEGATRON] - run_with[LOOP] == {hook}
    for trainer, run in run_with.items():
        assert {block for block in every_block if trainer in block} <= run


def test_a_line_that_fails_ends_the_script(monkeypatch):
    monkeypatch.setitem(training_recipes.SECTIONS, "Test", "```bash\nperdure run 'a b'\nperdure x\nperdure run c\n```")
    calls = []
    with pytest.raises(AssertionError, match="unknown command x"):
        Recipes(LOOP, {}).run("Test", "", run=calls.append)
    assert calls == [["a b"]]
