"""Measures how long a save stalls Megatron Bridge, with perdure's writer and with Bridge's own `async_save`.

    python benchmarks/checkpoint_megatron.py
    python benchmarks/checkpoint_megatron.py --ranks 1 --hidden 64 --layers 48 --experts 16  # a rank of Qwen3-30B-A3B
    python benchmarks/checkpoint_megatron.py --ranks 1 --hidden 64 --layers 126

A GPT trains on CPUs with bf16, the distributed optimizer and both overlaps, in the environment build/cuda that
`bin/test` installs. The stall is the slowest rank's time between steps, summed from one save to the next, less that of
as many steps without a save. So it includes Bridge's all-gather and barriers, and the finalization of the save. The
first save is left out. Both sides run under perdure, so both copy the tensors, as they would have to from a GPU.
"""

import json
import sys
from pathlib import Path

from harness import Job, Row, argument_parser, parse_options, report

HERE = Path(__file__).resolve().parent
PYTHON = HERE.parent / "build" / "cuda" / "bin" / "python"
EVERY = 3
METHODS = ("perdure", "bridge")
LIMIT_S = 1800.0


def stalls_ms(job: Job, method: str, steps: int) -> list[float]:
    gaps = {step: max(each["s"] for each in job.events(method, step=step)) for step in range(1, steps)}
    usual = min(gaps.values())
    saves = range(2 * EVERY, steps, EVERY)
    return [1000 * sum(gaps[step] - usual for step in range(saved, saved + EVERY)) for saved in saves]


def main() -> None:
    parser = argument_parser("The stall of a save in Megatron Bridge.")
    parser.add_argument("--ranks", type=int, default=2, help="data-parallel ranks")
    parser.add_argument("--hidden", type=int, default=512, help="the model's hidden size")
    parser.add_argument("--layers", type=int, default=8, help="the model's layers")
    parser.add_argument("--experts", type=int, default=0, help="gated experts in each layer; 0 for a dense model")
    parser.add_argument("--saves", type=int, default=5, help="measured saves of each side")
    parser.add_argument("--idle-s", type=float, default=2.0, help="pause after a save, in which it is written")
    args = parse_options(parser, hidden=64, layers=2, saves=2, idle_s=0.5)
    if not PYTHON.exists():
        sys.exit(f"{PYTHON} does not exist; bin/test installs it")
    steps = EVERY * (args.saves + 2)
    with Job() as job:
        options = {**vars(args), "directory": str(job.folder), "methods": METHODS, "every": EVERY, "steps": steps}
        launcher = ["-m", "perdure", "run", f"--nproc={args.ranks}", f"--run-dir={job.folder}/run", "--preload=off"]
        script = [str(HERE / "frameworks" / "save_megatron.py"), json.dumps(options)]
        on_cpus = {"PYTHONPATH": str(HERE / "frameworks" / "site-packages"), "CUDA_VISIBLE_DEVICES": ""}
        job.essential.append(job.start([str(PYTHON), *launcher, "--max-restarts=0", *script], **on_cpus))
        job.wait_for("end of the job", lambda: job.essential[0].poll() == 0, LIMIT_S)
        nbytes = sum(each.stat().st_size for each in job.folder.glob(f"perdure/iter_{steps:07d}/*.distcp"))
        ours, theirs = (stalls_ms(job, method, steps) for method in METHODS)
    case = f"{nbytes / 1e6:.0f} MB, {args.ranks} ranks"
    report("checkpoint_megatron", [Row(case, "stall of a save", "ms", ours, theirs, "Bridge's async_save")], args.json)


if __name__ == "__main__":
    main()
