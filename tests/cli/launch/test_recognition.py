"""Which commands run a program with a resilient function."""

from pathlib import Path

import pytest

from perdure.cli.launch.recognition import calls_resilient

DECORATED = "import perdure\n\n@perdure.resilient\ndef train(round): ...\n"
FILES = {
    "listed.py": "import os, sys as system, perdure.megatron as adapter\n",
    "train.sh": "export A=1\nexec python \\\n  adapted.py\n",
    "module.sh": 'python -m perdure.megatron "$@"\n',
    "comment.sh": "# python adapted.py\npython plain.py  # or adapted.py\nsource comment.sh\n",
    "moves.sh": "cd jobs && $PYTHON gpt.py\n",
    "jobs/gpt.py": "import perdure.megatron\n",
    "jobs/inner.sh": 'HERE="$(cd "$(dirname "$0")" && pwd)"\nNAME=${MODEL:-gpt}\npython "${HERE}/$NAME.py"\n',
    "outer": "#!/usr/bin/env bash\nbash jobs/inner.sh\n",
    "adapted.py": "import perdure\nif wanted:\n    perdure.megatron.enable()\n",
    "wrapped.py": "from perdure import inprocess\n",
    "decorated.py": DECORATED,
    "renamed.py": "from perdure import resilient as keep\n",
    "plain.py": "import torch\n",
    "says.py": "'''Unlike perdure.resilient this does nothing.'''\nimport os  # perdure\n",
    "client.py": "from perdure.integrations.nvrx.fault_tolerance import RankMonitorClient\n",
    "imports.py": "import os, lib.loop as loop\n",
    "lib/__init__.py": "",
    "lib/loop.py": "def run():\n    from .deep import (\n        nothing,\n        last,\n    )\n",
    "lib/deep/__init__.py": "",
    "lib/deep/last.py": DECORATED,
    "elsewhere/kit.py": DECORATED,
    "with_kit.py": "from kit import run\n",
    "launch.py": "import runpy, sys\nrunpy.run_path(sys.argv[1])\n",
    "circle.py": "import circle\n",
    "branch.py": "import perdure\nif wanted:\n    train = perdure.resilient(train)\n",
    "choice.py": "from perdure import resilient as keep\ntrain = keep(train) if wanted else train\n",
    "guarded.py": "import perdure\nif __name__ == '__main__':\n    perdure.resilient(train)()\n",
}
COMMANDS = {
    "python listed.py": True,
    "bash train.sh": True,
    "./module.sh plain.py": True,
    "sh -e moves.sh": True,
    "bash outer": True,
    "./outer": True,
    "bash comment.sh": False,
    "python adapted.py": True,
    "python wrapped.py": True,
    "python -m perdure.megatron plain.py": True,
    "python decorated.py --lr 3": True,
    "python3.11 -u -X dev renamed.py": True,
    "python plain.py": False,
    "python says.py": False,
    "python client.py": False,
    "python imports.py": True,
    "python -m lib.loop": True,
    "python with_kit.py": True,
    "python launch.py decorated.py": True,
    "python launch.py plain.py": False,
    "python circle.py": False,
    "python branch.py": False,
    "python choice.py": False,
    "python guarded.py": True,
    "python missing.py": False,
    "numactl --cpunodebind=0 python decorated.py": True,
    "./binary plain": False,
}


@pytest.fixture(autouse=True)
def _allow_a_slow_search(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a busy machine, reading the metadata of all installed packages can exceed the search's time limit."""
    monkeypatch.setattr("perdure.cli.launch.recognition.SECONDS", 120.0)
    monkeypatch.setattr("perdure.cli.launch.recognition.CPU_SECONDS", 120.0)


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    for name, source in FILES.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(source)
    return tmp_path


@pytest.mark.parametrize("command", COMMANDS)
def test_resilient_functions_are_detected_in_the_source(folder: Path, command: str) -> None:
    environ = {"PYTHONPATH": "elsewhere"}
    assert calls_resilient(command.split(), folder, environ) is COMMANDS[command]
    assert calls_resilient(["bash", "-c", f"ulimit -c 0; {command}"], folder, environ) is COMMANDS[command]


def test_source_on_the_command_line(folder: Path) -> None:
    assert calls_resilient(["python", "-c", DECORATED], folder, {})
    assert not calls_resilient(["python", "-c", "import torch"], folder, {})


def test_text_that_resembles_an_import_or_a_file_is_harmless(folder: Path) -> None:
    deep, long = "." * 99, "x" * 300
    (folder / "texts.py").write_text(
        f'"""\nfrom {deep} import foo\nimport {deep}\nimport {long}\n"""\nimport decorated\n'
    )
    assert calls_resilient(["python", "texts.py"], folder, {})
    assert not calls_resilient(["python", "plain.py", "--name", f"{long}.py"], folder, {})
