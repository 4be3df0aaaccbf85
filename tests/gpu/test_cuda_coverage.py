"""The measurement of CUDA branches selects the right statements, and the tests that it runs exist."""

import ast

from .cuda_coverage import ROOT, SELFTESTS, TESTS, select

SOURCE = """
def copy(tensor):
    log("a sentence about CUDA")
    if tensor.is_cpu:  # selected
        on_host()
    else:
        on_device()  # selected
    if tensor.is_cuda:  # selected
        wait()  # selected
    elif tensor.is_meta:
        refuse()
    if not uses_cuda():  # selected
        return  # selected
    release()  # selected

def check_gpu():
    ask()  # selected
"""


def test_statements_that_use_or_depend_on_cuda_are_selected():
    found = {statement.lineno for statement, _ in select(ast.parse(SOURCE).body, False)}
    assert found == {number for number, line in enumerate(SOURCE.splitlines(), 1) if line.endswith("# selected")}


def test_the_tests_that_are_measured_exist():
    assert [pattern for pattern in TESTS if not any(ROOT.glob(pattern))] == []
    for path, _, name in (each.partition("::") for each in SELFTESTS):
        assert f"def {name}(" in (ROOT / path).read_text()
