"""Count the files and functions of perdure that the main thread runs in one healthy step.

The job has two DDP ranks on CPUs, `perdure.steps`, rescues and a save interval. The step saves no checkpoint.
"""

import json
import sys

from harness import PEERS, PERDURE, BenchmarkFailed, Job, Row, argument_parser, isolate_network, parse_options, report


def trace_step() -> dict[str, int]:
    """Return the number of calls of each MODULE:FUNCTION, in the order of their first calls."""
    with Job() as job:
        result = job.folder / "calls.json"
        options = ["--nproc=2", f"--run-dir={job.folder / 'run'}", "--rescue=on"]
        options += [f"--save={job.folder / 'save'}", "--save-interval=1000"]
        worker = [sys.executable, str(PEERS / "step_path_worker.py"), str(result)]
        process = job.start([*PERDURE, "run", *options, "--", *worker])
        job.wait_for_end(600.0)
        if process.returncode:
            raise BenchmarkFailed(f"the job has exited with {process.returncode}\n{job.tail()}")
        return json.loads(result.read_text())


def main() -> int:
    parser = argument_parser(__doc__ or "")
    parser.add_argument("--list", action="store_true", help="also list the functions of each module, on stderr")
    options = parse_options(parser)
    isolate_network()
    calls = trace_step()
    modules: dict[str, list[str]] = {}
    for name, count in calls.items():
        module, _, function = name.partition(":")
        modules.setdefault(module, []).append(f"{function} {count}")
    if options.list:
        for module, functions in modules.items():
            print(f"{module}: {', '.join(functions)}", file=sys.stderr)
    counts = {"files": len(modules), "functions": len(calls), "calls": sum(calls.values())}
    report("step_path", [Row("ddp:steps", name, "", [count], [], "") for name, count in counts.items()], options.json)
    return 0


if __name__ == "__main__":
    sys.exit(main())
