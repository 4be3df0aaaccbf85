"""Where a rehearsal injects exceptions, and which variables it follows."""

from perdure.worker_runtime.rehearsal.source import fallible_lines, loop_lines, loop_variables

SCRIPT = """\
def train(round):
    hidden = None
    for x, y in loader:
        try:
            with lock:
                loss = forward(x)
                continue
        finally:
            release()
        round.ping(1)
"""


def test_cleanup_never_fails_and_temporaries_are_not_carried(tmp_path):
    (file := tmp_path / "train.py").write_text(SCRIPT)
    assert fallible_lines(str(file)) == {2, 3, 6, 10}
    assert loop_lines(str(file), 10) == [6, 10]
    assert loop_variables(str(file), 10) == ({"x", "y"}, {"x", "y", "loss"})
    assert not any(loop_variables(str(file), 2))


def test_the_variables_of_functions_are_not_those_of_their_module(tmp_path):
    (file := tmp_path / "train.py").write_text("def f():\n    loss = 0\nbest = 0\nfor x in y:\n    best = loss = x\n")
    assert loop_variables(str(file), 4).temporaries == {"x", "loss"}
