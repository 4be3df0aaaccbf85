"""Measure the overhead of checking each step for silent data corruption, and the time to diagnose a corrupted result.

1. Overhead: perdure and Megatron-LM's rerun state machine alternate in the same two healthy ranks. To include Megatron,
   run `pip install --no-deps --target DIR megatron-core` and pass `--megatron DIR`.
2. Diagnosis: results of one rank are corrupted in a job with hot spares. The baseline is two steps plus a restart.
3. Replica check: a model's parameters are hashed, as happens every `replica_check_interval` steps. The baseline is a
   single hash of the same number of bytes.
"""

import json
import sys
import time
from collections.abc import Callable
from datetime import datetime
from importlib.metadata import distributions
from pathlib import Path

from harness import PEERS, PERDURE, BenchmarkFailed, Job, Row, argument_parser, parse_options, progress, report

STEP_US = 100_000
"""Assumed duration of a training step, used to express the overhead as a percentage."""
SHARE = 0.5
"""Maximum acceptable overhead, in percent of a step."""
DIAGNOSES = {"transient": 6, "persistent": 9, "correct": 12}
"""The corrupted step in `peers/verdict_worker.py`, by expected diagnosis."""


def costs(blocks: int, calls: int, megatron: str) -> dict[str, list[tuple[float, float]]]:
    """Return each side's wall time and CPU time per step, in microseconds, for each block."""
    with Job() as job:
        out = job.folder / "figures.json"
        worker = [str(PEERS / "validation_worker.py"), f"--out={out}", f"--blocks={blocks}", f"--calls={calls}"]
        options = ["--nproc=2", "--no-respawn", f"--run-dir={job.folder / 'run'}"]
        command = [*PERDURE, "run", *options, "--", sys.executable, *worker, f"--megatron={megatron}"]
        job.essential.append(job.start(command))
        job.wait_for_end(300.0)
        found = json.loads(out.read_text())
        return {side: [block[side] for block in found] for side in found[0]}


def diagnosis_times() -> tuple[dict[str, float], float]:
    """Return the milliseconds from the first corrupted value to each diagnosis, and the baseline."""
    with Job() as job:
        options = ["--nproc=4", "--active-world-size=2", "--granularity=rank", f"--run-dir={job.folder / 'run'}"]
        command = [sys.executable, str(PEERS / "verdict_worker.py"), f"--events={job.events_file}"]
        agent = job.start([*PERDURE, "run", *options, "--", *command])
        job.wait_for("end of the job", lambda: agent.poll() is not None, 120.0)
        lines = [json.loads(line) for line in (job.folder / "run" / "perdure.jsonl").read_text().splitlines()]
        logged = {(line["verdict"], line["step"]): line["time"] for line in lines if line["event"] == "result"}
        found: dict[str, float] = {}
        for diagnosis, step in DIAGNOSES.items():
            if (diagnosis, step) not in logged:
                raise BenchmarkFailed(f"step {step} was not diagnosed as {diagnosis}: {sorted(logged)}\n{job.tail()}")
            at = datetime.fromisoformat(logged[diagnosis, step]).timestamp()
            found[diagnosis] = 1e3 * (at - job.events("wrong", step=step)[0]["wall"])
        began = {(each["round"], each["step"]): each["t"] for each in job.events("step", rank=1)}
        step_s, restart_s = began[0, 2] - began[0, 1], began[1, 4] - began[0, 3]
        return found, 1e3 * (2 * step_s + restart_s)


def hashes(mib: int, runs: int) -> tuple[list[float], list[float]]:
    """Return the CPU milliseconds to hash a model of `mib` MiB by parameter, and as a single buffer."""
    import torch
    from xxhash import xxh3_64_intdigest

    from perdure.worker_runtime.results.parameters import ParameterHashes

    torch.set_num_threads(1)
    model = torch.nn.ParameterList(torch.ones(1024, 1024) for _ in range(mib // 4))
    known, data = ParameterHashes(0, 1), torch.ones(mib << 18).numpy()

    def spent_ms(work: Callable[[], object]) -> float:
        began = time.process_time()
        work()
        return 1e3 * (time.process_time() - began)

    ours = [spent_ms(lambda: known.read(1, (model,))) for _ in range(runs)]
    return ours, [spent_ms(lambda: xxh3_64_intdigest(data)) for _ in range(runs)]


def main() -> int:
    parser = argument_parser("Measure the overhead and the diagnosis time of silent data corruption checks.")
    parser.add_argument("--blocks", type=int, default=20)
    parser.add_argument("--calls", type=int, default=200, help="steps per side in each block")
    parser.add_argument("--jobs", type=int, default=5, help="number of jobs with injected corruption")
    parser.add_argument("--megatron", default="", help="directory with megatron-core (default: skip Megatron)")
    options = parse_options(parser, blocks=4, calls=50, jobs=1)
    blocks, calls, jobs = options.blocks, options.calls, options.jobs
    if not options.megatron:
        progress(
            "skipping Megatron; to include it: pip install --no-deps --target DIR megatron-core, then --megatron DIR"
        )
    found = costs(blocks, calls, str(Path(options.megatron).resolve()) if options.megatron else "")
    rows: list[Row] = []
    for side in ("replayable", "drop-in"):
        case = f"{side} ranks=2"
        time_us, cpu_us = map(list, zip(*found[side], strict=True))
        if options.megatron:
            name = next(f"megatron-core {each.version}" for each in distributions(path=[options.megatron]))
            peer_time_us, peer_cpu_us = map(list, zip(*found["megatron"], strict=True))
            rows.append(Row(case, "time of a step", "us", time_us, peer_time_us, name))
            rows.append(Row(case, "CPU of a step", "us", cpu_us, peer_cpu_us, name))
        shares = [100 * each / STEP_US for each in time_us]
        rows.append(Row(case, "share of a 100 ms step", "%", shares, [SHARE], f"limit {SHARE:g} %"))
    measured = [diagnosis_times() for _ in range(jobs)]
    limits = [limit for _, limit in measured]
    for diagnosis in DIAGNOSES:
        times = [found[diagnosis] for found, _ in measured]
        rows.append(Row(diagnosis, "wrong value to verdict", "ms", times, limits, "two steps and a restart"))
    mib = 64 if options.quick else 1024
    rows.append(Row(f"parameters MiB={mib}", "CPU of a comparison", "ms", *hashes(mib, jobs + 5), "xxhash alone"))
    report("validation", rows, options.json)
    return 0


if __name__ == "__main__":
    sys.exit(main())
