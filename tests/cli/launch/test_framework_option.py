"""The option --framework, and the line that suggests it."""

import shlex
import subprocess
import sys

import pytest

from perdure.cli.launch import framework_option
from perdure.cli.main import main
from perdure.protocol.config.rules import ConfigurationError
from perdure.protocol.frameworks import RUNNER, framework_of, script_arguments


def apply(command, framework="lightning", plain=None, path=""):
    chosen = framework_option.apply(framework, shlex.split(command), {"PATH": str(path)}, is_unmodified=plain)
    return chosen.words, chosen.is_unmodified, list(chosen.notes)


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("python t.py -m", "python {} t.py -m"),
        ("numactl -N 0 python3.12 -X dev -u -m pkg.t", "numactl -N 0 python3.12 -X dev -u {} -m pkg.t"),
        ("python -um pkg", "python -u {} -m pkg"),
        ("tool fit", "/opt/bin/python {} DIR/tool fit"),
    ],
)
def test_the_runner_goes_between_python_and_the_program(command, expected, tmp_path):
    (tmp_path / "tool").write_text("#!/opt/bin/python\n")
    (tmp_path / "tool").chmod(0o755)
    words = expected.format(f"-m {RUNNER} lightning").replace("DIR", str(tmp_path)).split()
    assert apply(command, path=tmp_path) == (words, False, [])


@pytest.mark.parametrize(("command", "plain"), [("bash t.sh", None), ("python", None), ("python t.py", True)])
def test_what_cannot_be_attached_is_refused(command, plain):
    with pytest.raises(ConfigurationError, match="--framework"):
        apply(command, plain=plain, path="/bin")


@pytest.mark.parametrize(
    ("source", "name"),
    [
        ("from transformers import (\n    AutoModel,\n    Trainer,\n)", "huggingface"),
        ("from trl import SFTTrainer", "huggingface"),
        ("import os\nfrom lightning.pytorch.cli import LightningCLI", "lightning"),
        ("from torchtitan.train import main", "torchtitan"),
        ("from megatron.bridge import AutoBridge", None),
        ("from transformers import AutoModel", None),
    ],
)
def test_one_line_suggests_the_option(source, name, tmp_path):
    (tmp_path / "t.py").write_text("import engine")
    (tmp_path / "engine.py").write_text(source)
    _, plain, lines = apply(f"python {tmp_path}/t.py", None)
    assert plain
    assert [line.split()[2] for line in lines] == ([name] if name else [])


def test_a_script_with_the_decorator_is_left_alone(tmp_path):
    (tmp_path / "t.py").write_text("import perdure\nperdure.lightning.resilient(print)()")
    command, plain, (line,) = apply(f"python {tmp_path}/t.py")
    assert (RUNNER in command, plain, line.partition(":")[0]) == (False, False, "ignoring --framework")


@pytest.mark.parametrize("more", [[], ["--srun", "container-image=image"]])
def test_the_batch_script_passes_the_option_on(more, capsys, monkeypatch):
    monkeypatch.setenv("PATH", "")
    assert main(["slurm", "--framework", "huggingface", *more, "--", "python", "t.py"]) == 0
    assert "perdure run --framework huggingface --nproc" in capsys.readouterr().out


def test_the_fork_server_imports_libraries_with_the_scripts_arguments():
    assert script_arguments(RUNNER, ("torchtitan", "-m", "torchtitan.train", "-x")) == ("-m", "-x")
    assert script_arguments(RUNNER, ("lightning", "t.py", "fit")) == ("t.py", "fit")


LOOPS = "import perdure\nfor step, batch in perdure.steps(3): pass\n"


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        (LOOPS, "loop"),
        ("from perdure import epochs as each_epoch", "loop"),
        ("import os, perdure as p\ndef main():\n    if os.environ: p.steps(3)", "loop"),
        ("import perdure\nprint(args.steps, 'perdure.steps')", "unmodified"),
        (f"{LOOPS}perdure.resilient(main)()", "resilient"),
        (f"{LOOPS}if protect: main = perdure.resilient(main)", "unmodified"),
    ],
)
@pytest.mark.parametrize("command", ["python engine.py", "env A=1 python -m engine", "tool", "uv run engine.py"])
def test_perdures_loop_gets_the_runner_unless_the_script_has_a_decorator(
    command, source, expected, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "tool").write_text("#!/opt/bin/python\nfrom engine import main")
    (tmp_path / "tool").chmod(0o755)
    (tmp_path / "engine.py").write_text(source)
    words, plain, _ = apply(command, None, path=tmp_path)
    assert (framework_of(words), plain) == ("loop" if expected == "loop" else "", expected == "unmodified")


@pytest.mark.parametrize(("plain", "expected"), [(False, "loop"), (True, "")])
def test_only_plain_keeps_the_runner_from_a_loop(plain, expected, tmp_path):
    (tmp_path / "t.py").write_text(LOOPS)
    assert framework_of(apply(f"python {tmp_path}/t.py", None, plain)[0]) == expected


def test_the_option_loop_overrules_a_decorator_in_an_imported_module(tmp_path):
    (tmp_path / "t.py").write_text(f"import other\n{LOOPS}")
    (tmp_path / "other.py").write_text("from perdure import resilient")
    assert framework_of(apply(f"python {tmp_path}/t.py", "loop")[0]) == "loop"


PRETRAIN = "from megatron.bridge.training.pretrain import pretrain\n"
PRETRAIN_GPT = (
    "from megatron.training import pretrain\ndef model(): ...\nif __name__ == '__main__':\n    pretrain(model)"
)


def detect(words, *, plain=None, **more):
    return framework_option.apply(None, [sys.executable, *words.split()], {}, is_unmodified=plain, **more)


@pytest.mark.parametrize(
    "source",
    [
        PRETRAIN,
        "from megatron.bridge.training.finetune import finetune as fit\nfit()",
        "from megatron.bridge.training import pretrain as module\nmodule.pretrain()",
        "import megatron.bridge.training.pretrain\nmegatron.bridge.training.pretrain.pretrain()",
        "def main():\n    from megatron.training import (\n        get_args,\n        pretrain,\n    )",
        "import megatron.training as mt\nmt.pretrain()",
        "from megatron import training\ntraining.training.pretrain()",
        "from megatron.training import *\npretrain()",
        "import importlib\nimportlib.import_module('megatron.bridge.training.finetune').finetune()",
    ],
)
@pytest.mark.parametrize("program", ["engine.py", "-m engine", "scripts/main.py", "-m project.main"])
def test_a_script_that_names_pretrain_gets_megatrons_adapter(source, program, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "engine.py").write_text(source)
    for package in ("scripts", "project"):
        (tmp_path / package).mkdir()
        (tmp_path / package / "main.py").write_text("import engine")
    chosen = detect(f"{program} --lr 1")
    assert chosen.words == [sys.executable, "-m", RUNNER, "megatron", *program.split(), "--lr", "1"]
    assert (chosen.is_unmodified, chosen.is_framework_detected, list(chosen.notes)) == (False, True, [])
    assert detect(program, plain=True).is_unmodified


@pytest.mark.parametrize(
    "source",
    [
        "from megatron.bridge import AutoBridge  # converts the weights for pretrain",
        "from megatron.bridge.training.pretrain_megatron_mimo import pretrain_megatron_mimo",
        "from megatron.bridge.training.pretrain import _maybe_destroy_process_group",
        "from megatron.training import get_args\ndef pretrain(): ...\npretrain()",
        "from pretrain_gpt import model",
    ],
)
def test_any_other_script_stays_unmodified_also_in_a_checkout_of_megatron(source, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "megatron/training").mkdir(parents=True)
    (tmp_path / "megatron/training/__init__.py").write_text("from megatron.training.training import pretrain")
    (tmp_path / "pretrain_gpt.py").write_text(PRETRAIN_GPT)
    (tmp_path / "tool.py").write_text(source)
    chosen = detect("tool.py --script pretrain_gpt.py")
    assert (chosen.is_unmodified, framework_of(chosen.words), list(chosen.notes)) == (True, "", [])
    assert detect("-m pretrain_gpt").is_framework_detected


def test_a_launch_that_cannot_have_the_adapter_stays_unmodified(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "t.py").write_text(PRETRAIN)
    assert detect("t.py", obstacle="torch 2.7 is too old").is_unmodified
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", "other"], check=True, timeout=60)
    words, plain, (note,) = apply("other/bin/python t.py", None)
    assert (words, plain) == (["other/bin/python", "t.py"], True)
    assert "not installed for other/bin/python" in note


def test_the_batch_script_of_a_megatron_job_needs_no_option(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", "")
    (tmp_path / "t.py").write_text(PRETRAIN)
    assert main(["slurm", "t.py"]) == 0
    printed = capsys.readouterr()
    assert "--framework" not in printed.out + printed.err
    assert "saves no checkpoints" not in printed.err


@pytest.mark.parametrize(("command", "framework"), [("t.py", None), ("t.py", "megatron"), ("bin/t", "lightning")])
def test_a_script_that_does_not_exist_is_named(command, framework, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ConfigurationError, match=f"{command} does not exist"):
        apply(command, framework)
