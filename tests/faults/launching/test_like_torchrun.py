"""Runs each situation under torchrun and under perdure, and compares what the script and the user see.

The situations follow torch's elastic documentation and its launcher tests. A difference that is asserted here is
intended, and is listed in docs/scripts.md.
"""

import json
import os
import re
import secrets
import signal
import subprocess
import sys
import textwrap
import time
from dataclasses import dataclass
from pathlib import Path

import pytest

from ...suites import in_release
from ...warm import COLD, LightPopen, WarmPopen
from ..harness import DEADLINE_S, PERDURE
from ..processes import kill_all_with, processes_with

pytestmark = [pytest.mark.slow, pytest.mark.fault]

HEAD = """
import json, os, signal, sys, time
from pathlib import Path
RANK, ATTEMPT = int(os.environ["RANK"]), int(os.environ["TORCHELASTIC_RESTART_COUNT"])

def report(value, name="saw"):
    Path(f".{name}-{RANK}").write_text(json.dumps(value))
    os.rename(f".{name}-{RANK}", f"{name}-{ATTEMPT}-{RANK}")

def meet():
    report(None, "met")
    while len(list(Path().glob(f"met-{ATTEMPT}-*"))) < int(os.environ["WORLD_SIZE"]):
        time.sleep(0.01)
"""


@dataclass
class Outcome:
    folder: Path
    code: int
    stdout: str
    stderr: str

    @property
    def saw(self):
        """What the ranks have reported, by `ATTEMPT-RANK`."""
        return {path.name[4:]: json.loads(path.read_text()) for path in self.folder.glob("saw-*")}

    @property
    def shown(self):
        """The lines of the ranks on each console stream, which all contain `@`."""
        return [sorted(line for line in text.splitlines() if "@" in line) for text in (self.stdout, self.stderr)]

    def logs(self):
        """The content of each file below the job's directory in `logs`."""
        (job,) = (self.folder / "logs").iterdir()
        assert re.fullmatch(r"job_\w{8}", job.name)
        return {str(path.relative_to(job)): path.read_text() for path in job.rglob("*") if path.is_file()}


@pytest.fixture
def both(tmp_path, request):
    """Yield a function that runs one command line under torchrun and under perdure, and returns both outcomes.

    Both launchers start their ranks by exec. The marker `cold` does so for perdure's agent too.
    """
    popen = subprocess.Popen if request.node.get_closest_marker("cold") else LightPopen
    mark = secrets.token_hex(8)

    def run(launcher, line, source, script, env, send, stdin):
        folder = tmp_path / launcher
        (folder / script).parent.mkdir(parents=True)
        (folder / script).write_text(HEAD + textwrap.dedent(source))
        (folder / "tmp").mkdir()
        (folder / "stdin").write_text(stdin)
        foreign = ("PERDURE_", "SLURM", "PET_", "OMP_", "TORCHELASTIC_")
        environ = {name: value for name, value in os.environ.items() if not name.startswith(foreign)}
        environ |= {"FAULTS_MARK": mark, "TMPDIR": str(folder / "tmp"), "GLOO_SOCKET_IFNAME": "lo", **env}
        environ[COLD] = "1"  # for the launcher's children
        where = ["--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1", "--rdzv-id=job"]
        start, command = (popen, [PERDURE, "run"])
        if launcher == "torchrun":
            start, command = WarmPopen, [sys.executable, "-m", "torch.distributed.run"]
        with open(folder / "stdin") as given, open(folder / "out", "w") as out, open(folder / "err", "w") as err:
            streams = {"stdin": given, "stdout": out, "stderr": err}
            process = start([*command, *where, *line.split()], cwd=folder, env=environ, **streams)
        try:
            until = time.monotonic() + DEADLINE_S
            while send and len(list(folder.glob("met-*"))) < 2:
                assert process.poll() is None, (folder / "err").read_text()
                assert time.monotonic() < until, (folder / "err").read_text()
                time.sleep(0.01)
            if send:
                process.send_signal(send)
            process.wait(DEADLINE_S)
        finally:
            process.kill()
            process.wait()
        return Outcome(folder, process.returncode, (folder / "out").read_text(), (folder / "err").read_text())

    def run_both(line, source, *, script="t.py", env=None, send=None, stdin=""):
        outcomes = [run(each, line, source, script, env or {}, send, stdin) for each in ("torchrun", "perdure")]
        assert not list((outcomes[1].folder / "tmp").glob("perdure*"))
        return outcomes

    try:
        yield run_both
        assert not processes_with(mark)
    finally:
        kill_all_with(mark)


# ---- what can be started ----------------------------------------------------------------------------------------

STARTS = {
    "script": ("t.py --tee 1 -- ${local_rank}", "t.py"),
    "script without a suffix": ("train", "train"),
    "directory": ("app x", "app/__main__.py"),
    "module": ("-m pkg.train --module x", "pkg/train.py"),
    "other program": (f"--no-python {sys.executable} t.py", "t.py"),
}


@pytest.mark.parametrize(
    "kind",
    ["script", in_release("script without a suffix"), in_release("directory"), "module", in_release("other program")],
)
def test_what_can_be_started(both, kind):
    line, script = STARTS[kind]
    source = """
        here = lambda path: os.path.relpath(path or ".")
        report([__name__, here(sys.argv[0]), sys.argv[1:], here(sys.path[0]), sys.stdout.write_through, sys.executable])
        """
    theirs, ours = both(f"--nproc-per-node=2 {line}", source, script=script)
    assert (ours.code, ours.saw) == (theirs.code, theirs.saw)
    assert len(ours.saw) == 2


@pytest.mark.cold
def test_stdin_reaches_the_script(both):
    theirs, ours = both("t.py", "report(input())", stdin="typed\n")
    assert ours.saw == theirs.saw == {"0-0": "typed"}


# ---- the environment --------------------------------------------------------------------------------------------

OWN_VALUES = ("MASTER_PORT", "TORCHELASTIC_ERROR_FILE", "TORCHELASTIC_USE_AGENT_STORE", "TMPDIR")
"""Variables that both launchers set, each to its own value."""


@pytest.mark.parametrize(
    ("line", "env"),
    [
        in_release("--nproc_per_node 2 --max-restarts 2 --role trainer", {}),
        ("--max-restarts=1", {"PET_NPROC_PER_NODE": "2", "PET_VIRTUAL_LOCAL_RANK": "1", "CUDA_VISIBLE_DEVICES": "4,6"}),
    ],
)
def test_the_environment_of_each_attempt(both, line, env):
    theirs, ours = both(f"{line} t.py", "report(dict(os.environ)); meet(); sys.exit(ATTEMPT == 0 and RANK)", env=env)
    assert ours.code == theirs.code == 0
    assert ours.saw.keys() == theirs.saw.keys() == {"0-0", "0-1", "1-0", "1-1"}
    for key, environ in ours.saw.items():
        mine = {name: name in OWN_VALUES or value for name, value in environ.items() if not name.startswith("PERDURE_")}
        assert mine.pop("PYTHONHASHSEED") == "0"
        assert mine == {name: name in OWN_VALUES or value for name, value in theirs.saw[key].items()}


# ---- log files and the console ----------------------------------------------------------------------------------

PRINTS = """
    # Ranks share the console, and an unbuffered `print` would write its newline separately.
    sys.stdout.write(f"@out {RANK} {ATTEMPT}\\n@loss {RANK}\\n")
    sys.stdout.flush()
    sys.stderr.write(f"@err {RANK} {ATTEMPT}\\n")
    sys.stderr.flush()
    meet()
    sys.exit(RANK == 0 and ATTEMPT < int(os.environ["TORCHELASTIC_MAX_RESTARTS"]))
    """
OUTPUTS = {
    "tee and filter": ("--max-restarts=1 --tee 3 --local-ranks-filter 0,2 --role rank", {}),
    "by rank": ("--max-restarts=0 -r 0:1,1:3 -t 1:2 --local-ranks-filter 0,1", {}),
    "prefix and duplicates": (
        "--max-restarts=0 --tee 1 --duplicate-stdout-filters loss,never --duplicate-stderr-filters err",
        {"TORCHELASTIC_LOG_LINE_PREFIX_TEMPLATE": "<${rank}|${role_name}|$other> "},
    ),
}


@pytest.mark.parametrize("kind", ["tee and filter", in_release("by rank"), "prefix and duplicates"])
def test_log_files_and_the_console(both, kind):
    line, env = OUTPUTS[kind]

    def lines_by_file(outcome):
        return {name: sorted(text.splitlines()) for name, text in outcome.logs().items()}

    theirs, ours = both(f"--nproc-per-node=3 --log-dir logs {line} t.py", PRINTS, env=env)
    assert (ours.code, ours.shown, lines_by_file(ours)) == (0, theirs.shown, lines_by_file(theirs))
    assert any(ours.shown)


@pytest.mark.release
def test_without_a_log_directory_the_files_are_in_the_run_directory(both):
    theirs, ours = both("--max-restarts=0 --tee 3 t.py", PRINTS)
    assert ours.shown == theirs.shown
    (own,) = ours.folder.glob("perdure-runs/job/ranks/job_*/attempt_0/0/stdout.log")
    (other,) = theirs.folder.glob("tmp/torchelastic_*/job_*/attempt_0/0/stdout.log")
    assert own.read_text() == other.read_text()


# ---- errors and exit codes --------------------------------------------------------------------------------------


@pytest.mark.parametrize("logs", ["--log-dir logs --redirects 0", ""])
@pytest.mark.release
def test_a_recorded_error_is_written_and_reported(both, logs):
    source = """
        from torch.distributed.elastic.multiprocessing.errors import record

        @record
        def main():
            os.dup2(os.open(os.devnull, os.O_WRONLY), 2)
            raise ValueError("bad batch")

        main()
        """
    theirs, ours = both(f"--max-restarts=0 {logs} t.py", source, env={"TORCHELASTIC_ERROR_FILE": "reply.json"})
    assert (theirs.code, ours.code) == (1, 90)
    for outcome in (theirs, ours):
        assert "ValueError: bad batch" in outcome.stderr
        assert "ValueError: bad batch" in (outcome.folder / "reply.json").read_text()
        if logs:
            assert list(outcome.logs()) == ["attempt_0/0/error.json"]
            assert json.loads(outcome.logs()["attempt_0/0/error.json"])["message"]["message"] == "ValueError: bad batch"


@pytest.mark.release
def test_a_failing_script_gets_all_its_restarts_and_the_other_ranks_get_sigterm(both):
    source = """
        signal.signal(signal.SIGTERM, lambda *_: (report("SIGTERM"), os._exit(1)))
        meet()
        if RANK:
            raise RuntimeError("again")
        time.sleep(600)
        """
    theirs, ours = both("--nproc-per-node=2 --max-restarts=3 t.py", source)
    assert ours.saw == theirs.saw == {f"{attempt}-0": "SIGTERM" for attempt in range(4)}
    assert (theirs.code, ours.code) == (1, 93)


@pytest.mark.release
def test_a_missing_module_is_not_retried(both):
    theirs, ours = both("--max-restarts=1 t.py", "report(None); import no_such_module")
    assert (theirs.code, len(theirs.saw), ours.code, len(ours.saw)) == (1, 2, 1, 1)


# ---- signals ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("name", "code"),
    [("SIGTERM", 143), in_release("SIGHUP", 129), in_release("SIGQUIT", 131), in_release("SIGUSR1", 75)],
)
def test_the_ranks_get_the_launchers_signal(both, name, code):
    if name == "SIGHUP" and signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
        pytest.skip("the tests run under nohup")
    source = """
        for each in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1):
            signal.signal(each, lambda number, _: (report(signal.Signals(number).name), os._exit(0)))
        meet()
        time.sleep(600)
        """
    more = "--signals-to-handle=SIGTERM,SIGUSR1" if name == "SIGUSR1" else ""
    theirs, ours = both(f"--nproc-per-node=2 {more} t.py", source, send=signal.Signals[name])
    assert ours.saw == theirs.saw == {"0-0": name, "0-1": name}
    assert (theirs.code, ours.code) == (1, code)


@pytest.mark.parametrize("saves", [False, True])
def test_ctrl_c_raises_unless_the_script_saves_on_sigterm(both, saves):
    source = f"""
        if {saves}:
            signal.signal(signal.SIGTERM, lambda *_: (report("saved"), os._exit(0)))
        try:
            meet()
            time.sleep(600)
        except KeyboardInterrupt:
            report("raised")
            raise
        """
    theirs, ours = both("--nproc-per-node=2 t.py", source, send=signal.SIGINT)
    assert [*theirs.saw.values(), theirs.code] == ["raised", "raised", 1]
    assert [*ours.saw.values(), ours.code] == [*["saved" if saves else "raised"] * 2, 130]


def test_a_rank_that_ignores_the_signal_is_killed_after_the_shutdown_timeout(both):
    source = "signal.signal(signal.SIGTERM, signal.SIG_IGN); meet(); time.sleep(20); report('survived')"
    theirs, ours = both("--nproc-per-node=2 --shutdown-timeout=1 t.py", source, send=signal.SIGTERM)
    assert ours.saw == theirs.saw == {}
