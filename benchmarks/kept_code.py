"""Measures the time that keeping the job's code adds to a start, against `--no-keep-code`.

    python benchmarks/kept_code.py

An unmodified script imports the modules of its project, which have cached bytecode and 400 lines each. It imports no
library, so that the imports of the project are most of its start.

    launch     From the command to the end of the imports.
    restart    From the death of the process to the end of its successor's imports.
"""

import compileall
import sys
import time
from functools import partial

from harness import Job, Row, argument_parser, in_turns, parse_options, progress, report

LIMIT_S = 300.0
READY_S = 8.0
"""The time in which the fork server gets ready before the kill."""
MODULE = "".join(f"def function_{index}(x):\n    return x * {index} + len(x)\n" for index in range(200))
SCRIPT = """
import json, os, signal, sys, time

def emit(kind):
    with open(sys.argv[1], "a") as file:
        print(json.dumps({"kind": kind, "t": time.monotonic()}), file=file)

for index in range(int(sys.argv[2])):
    __import__(f"module_{index}")
emit("imported")
if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    time.sleep(float(sys.argv[3]))
    emit("killed")
    os.kill(os.getpid(), signal.SIGKILL)
"""


def measure(modules: int, flag: str, launches: list[float], restarts: list[float]) -> None:
    progress(f"{modules} modules, {flag}")
    with Job() as job:
        for index in range(modules):
            (job.folder / f"module_{index}.py").write_text(MODULE)
        compileall.compile_dir(job.folder, quiet=1)
        script = job.folder / "train.py"
        script.write_text(SCRIPT)
        launcher = [sys.executable, "-m", "perdure", "run", "--nproc=1", f"--run-dir={job.folder}/run", flag]
        began = time.monotonic()
        job.essential.append(job.start([*launcher, str(script), str(job.events_file), str(modules), str(READY_S)]))
        job.wait_for_end(LIMIT_S)
        first, second = job.events("imported")
        launches.append(first["t"] - began)
        restarts.append(second["t"] - job.events("killed")[0]["t"])


def main() -> None:
    parser = argument_parser("The time that keeping the job's code adds to a start.")
    parser.add_argument("--runs", type=int, default=7, help="jobs of each side")
    parser.add_argument("--modules", type=int, nargs="+", default=[20, 600], help="the sizes of the project")
    options = parse_options(parser, runs=1)
    rows: list[Row] = []
    for modules in options.modules:
        launch = Row(f"{modules} modules", "launch", "s", [], [], "--no-keep-code")
        restart = Row(f"{modules} modules", "restart", "s", [], [], "--no-keep-code")
        keeping = partial(measure, modules, "--keep-code", launch.ours, restart.ours)
        plain = partial(measure, modules, "--no-keep-code", launch.peer, restart.peer)
        in_turns([keeping, plain], options.runs)
        rows += [launch, restart]
    report("kept_code", rows, options.json)


if __name__ == "__main__":
    main()
