"""The `perdure` command finds its subcommands."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

import perdure
from perdure.cli.main import COMMANDS, build_parsers, load, main
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.frameworks import FRAMEWORKS, LOOP


@pytest.mark.parametrize("name", COMMANDS)
def test_every_command_has_a_module_and_a_help(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert callable(load(name).main)
    with pytest.raises(SystemExit) as caught:
        main([name, "--help"])
    assert caught.value.code == 0
    assert capsys.readouterr().out.startswith(f"usage: perdure {name}")


@pytest.mark.parametrize("name", ["run", "controller", "slurm", "doctor", "rehearse"])
def test_the_help_fits_two_screens_and_its_examples_parse(name, capsys, monkeypatch) -> None:
    def printed(option):
        with pytest.raises(SystemExit, match=r"^0$"):
            main([name, option])
        return capsys.readouterr().out

    monkeypatch.setenv("COLUMNS", "80")
    short = printed("--help")
    assert len(short.splitlines()) <= 48
    assert max(map(len, short.splitlines())) <= 80
    examples = re.findall(r"^  (?:srun \S+ )?perdure ([^|>\n]+)", short.partition("common options")[0], re.MULTILINE)
    assert {build_parsers(name)[0].parse_args(each.split()).command for each in examples} == {name}
    listed = re.findall(r"^  (--[\w-]+)", short, re.MULTILINE)
    assert set(re.findall(r"--[\w-]+", " ".join(examples))) <= set(listed)
    assert "--world-size-divisor-of" in printed("--help-all")


def test_a_bare_perdure_lists_all_commands_by_task(capsys) -> None:
    with pytest.raises(SystemExit):
        main([])
    text = capsys.readouterr().err
    assert max(map(len, text.splitlines())) <= 80
    groups = [re.findall(r"^  (\w+)", part, re.MULTILINE) for part in text.split(":\n")[1:]]
    modules = Path(perdure.cli.__file__).parent.rglob("*_command.py")
    assert {f"{name}_command" for group in groups for name in group} == {module.stem for module in modules}
    assert groups[0][0] == "run"
    assert groups[-2:] == [["checkpoints"], ["controller", "requeue"]]


def test_the_help_offers_only_real_frameworks() -> None:
    words = re.findall(r"\w+", build_parsers("run")[1]["run"].format_help())
    assert FRAMEWORKS.keys() - words == {LOOP}


@pytest.mark.parametrize("words", [[], ["dance"], ["run", "--no-such-option"], ["--no-such-option"]])
def test_a_bad_command_line_is_a_usage_error(words: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as caught:
        main(words)
    assert caught.value.code == ExitCode.USAGE == 78, "2 is the trainer's"
    assert "usage: perdure" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("controller --tee 3", "--tee is an option of torchrun: pass it to `perdure run`"),
        ("slurm --nnodes 2", "--nnodes is an option of torchrun: use --nodes"),
        ("doctor --local-addr n0", "--local-addr is an option of torchrun: pass it to `perdure run`"),
        ("controller --ft-log-level=INFO", "--ft-log-level is an option of ft_launcher: pass it to `perdure run`"),
        ("run --ft-log-levl=INFO t.py", "unknown option --ft-log-levl; did you mean --ft-log-level?"),
        ("controller --max-restarts 3", "--max-restarts is an option of torchrun: use --num-in-job-restarts;"),
        ("run --soft-timout 3 -- python t.py", "unknown option --soft-timout; did you mean --soft-timeout?"),
        ("run --nprocs 3 -- python t.py", "unknown option --nprocs; did you mean --nproc?"),
        ("controller --agent 3", "unknown option --agent; did you mean --agents?"),
        ("inspect --jsno run", "unknown option --jsno; did you mean --json?"),
        ("checkpoints list --sav x", "unknown option --sav; did you mean --save?"),
        ("--nproc 4 run -- python t.py", "--nproc must come after the command: write `perdure run --nproc ...`"),
        ("checkpoints verify save ckpt", "unexpected argument ckpt; see --help"),
        ("inspekt run", "unknown command inspekt; did you mean inspect?"),
        ("train.py", "unknown command train.py: write `perdure run train.py`"),
        ("xyzzy", f"unknown command xyzzy; choose from {', '.join(COMMANDS)}"),
        ("run --xyzzy -- python t.py", "unknown option --xyzzy; see --help-all"),
    ],
)
def test_an_unknown_option_gets_a_suggestion(line: str, said: str, capsys: pytest.CaptureFixture[str]) -> None:
    words = line.split()
    with pytest.raises(SystemExit) as caught:
        main(words)
    assert caught.value.code == ExitCode.USAGE
    usage, _, rest = capsys.readouterr().err.partition("\n")
    assert usage.startswith(f"usage: perdure {words[0]}" if words[0] in COMMANDS else "usage: perdure")
    assert said in rest
    if words[0] in ("run", "controller"):
        assert "\n" not in rest.rstrip(), "the knobs of `usage` do not push it off the screen"


def test_options_after_the_program_belong_to_the_program(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        main(["run", "--nprok", "1", "--", "python", "t.py", "--lr", "3", "--nnodes", "2"])
    said = capsys.readouterr().err
    assert "--nprok" in said
    assert "--lr" not in said
    assert "--nnodes" not in said


def test_the_public_names_are_listed_and_nothing_heavy_is_loaded_for_it() -> None:
    code = "import sys, perdure; print(*dir(perdure)); print(*{'torch', 'numpy', 'trio', 'zmq'} & {*sys.modules})"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=300, check=True)
    names, loaded = done.stdout.splitlines()
    assert {"resilient", "require", "Round", "RoundInterrupted", "NotSupervised"} <= set(names.split())
    assert not {"Any", "TYPE_CHECKING"} & set(names.split())
    assert loaded == ""


def test_the_installed_command_prints_its_version() -> None:
    command = Path(sys.executable).with_name("perdure")
    done = subprocess.run([command, "--version"], capture_output=True, text=True, timeout=300, check=True)
    assert done.stdout == f"perdure {perdure.__version__}\n"


def test_an_uncaught_exception_exits_with_the_internal_error_code(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def fail(args: object) -> int:
        raise MemoryError

    monkeypatch.setattr(load("controller"), "main", fail)
    assert main(["controller"]) == ExitCode.INTERNAL
    assert "MemoryError" in capsys.readouterr().err
