"""perdure's `sitecustomize` is not put on a PYTHONPATH to which a shell script would have given a default."""

import pytest

from perdure.protocol.patching.startup import needs_unset_pythonpath


@pytest.mark.parametrize("line", [". ./bin/env", 'source "$(dirname "$0")/env.sh"', "bash $HERE/env.sh", "true"])
def test_the_scripts_that_a_wrapper_calls_are_searched(tmp_path, monkeypatch, line):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "bin").mkdir()
    for name in ("env", "env.sh"):
        (tmp_path / "bin" / name).write_text("export PYTHONPATH=${PYTHONPATH:-src}")
    (tmp_path / "bin" / "job.sh").write_text(f"# job.sh\n{line}\nexec python train.py")
    assert needs_unset_pythonpath(["bash", "bin/job.sh"], {}) is (line != "true")
