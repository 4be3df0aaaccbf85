"""The runner behaves like the interpreter."""

import subprocess
import sys

import pytest

from perdure.protocol.frameworks import RUNNER

SCRIPT = """
import multiprocessing, sys

class Point:
    pass

def echo(point):
    return point

if __name__ == "__main__":
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        print(type(pool.apply(echo, [Point()])) is Point)
    print(sys.argv, sys.path[:2], __file__, __package__, __spec__ and __spec__.name, sorted(globals()))
    sys.exit(7)
"""


def python(folder, *words):
    done = subprocess.run([sys.executable, *words], cwd=folder, text=True, capture_output=True, timeout=300)
    return done.returncode, done.stdout


@pytest.mark.slow
@pytest.mark.parametrize("program", ["app/train.py", "-m app.train"])
def test_a_program_sees_what_python_gives_it(program, tmp_path):
    (tmp_path / "app").mkdir()
    (tmp_path / "app" / "train.py").write_text(SCRIPT)
    words = [*program.split(), "--lr", "1"]
    expected = python(tmp_path, *words)
    assert expected[0] == 7
    assert python(tmp_path, "-m", RUNNER, "megatron", *words) == expected


def test_early_imports_run_no_code_of_the_user_and_end_where_the_environment_changes(tmp_path):
    (tmp_path / "own.py").write_text("import colorsys\nprint('ran')")
    lines = ["import os, own", "os.environ['A'] = 'a'", "import wave", "os.environ['B'] = str(1)", "import sched"]
    (tmp_path / "train.py").write_text("\n".join(lines))
    source = f"""
import os, sys
from {RUNNER}.early_imports import EarlyImports, Program
EarlyImports(Program(["train.py"])).run(("netrc",))
print(os.environ["A"], *(name for name in ("own", "colorsys", "wave", "sched", "netrc") if name in sys.modules))
"""
    assert python(tmp_path, "-c", source) == (0, "a colorsys wave\n")
