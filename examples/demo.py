"""Trains a small model twice, without faults and with four injected faults, and checks that the weights are identical.

`bin/demo` runs this script. It starts four ranks of examples/train_gpt.py on this machine, and takes a minute or two.
"""

import argparse
import os
import shutil
import subprocess
import sys
import time
from pathlib import Path

HERE = Path(__file__).resolve().parent
PERDURE = [sys.executable, "-P", "-m", "perdure.cli.main"]
RANKS = 4
STEPS = 160
PLAN = HERE / "chaos.toml"
SETTINGS = ["--granularity=rank", "--soft-timeout=3", "--hard-timeout=6"]
SETTINGS += ["--rank-section-timeouts=step=3", "--rank-out-of-section-timeout=3", "--heartbeat-interval=0.25"]
"""Detect a hang after 3 s, both inside a step and between steps. Heartbeats carry the ranks' step times."""


def title(text: str) -> None:
    print(f"\n\033[1m=== {text}\033[0m\n" if sys.stdout.isatty() else f"\n=== {text}\n", flush=True)


QUIET = {
    "OMP_NUM_THREADS": "1",
    "PYTHONWARNINGS": "ignore",
    # Use TCP for DNS: torch looks up the name of 127.0.0.1, and waits 5 s if a UDP reply is lost.
    "RES_OPTIONS": "use-vc",
}


def run(folder: Path, plan: Path | None = None) -> tuple[str, str]:
    """Train under `perdure run`, inject the faults in `plan`, and print the job's output.

    Return the trainer's final line and the report of `perdure chaos`.
    """
    (folder / "run").mkdir(parents=True)  # `perdure chaos` waits for a job in this directory
    trainer = [str(HERE / "train_gpt.py"), f"--steps={STEPS}"]
    perdure = [*PERDURE, "run", f"--nproc={RANKS}", f"--run-dir={folder / 'run'}", "--job=demo", *SETTINGS]
    perdure += [f"--save={folder / 'checkpoints'}", "--save-interval=20", "--most-recent-k=2"]
    command = [*perdure, "--", sys.executable, *trainer]
    environment = {**os.environ, **QUIET}
    final = report = ""
    started = time.monotonic()
    chaos = None
    if plan is not None:  # start this first; it waits for the job
        words = [*PERDURE, "chaos", str(plan), f"--run-dir={folder / 'run'}"]
        chaos = subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as job:
        assert job.stdout is not None
        for line in job.stdout:
            print(f"  {line}", end="", flush=True)
            if "final step=" in line:
                final = line[line.index("final step=") :].strip()
    if chaos is not None:
        report = chaos.communicate()[0]
    if job.returncode != 0 or not final:
        sys.exit(f"training failed with exit code {job.returncode}; its files are in {folder}")
    print(f"\n  took {time.monotonic() - started:.0f} s")
    return final, report


def main() -> None:
    parser = argparse.ArgumentParser(
        description="Train a small GPT on four ranks, inject faults, and watch it recover."
    )
    default = HERE.parent / "perdure-runs" / "demo"
    parser.add_argument("--folder", type=Path, default=default, help="output directory; earlier runs are replaced")
    options = parser.parse_args()
    folder: Path = options.folder
    for part in ("undisturbed", "broken"):
        shutil.rmtree(folder / part, ignore_errors=True)

    title(f"1. Train for {STEPS} steps on {RANKS} ranks, without faults")
    undisturbed, _ = run(folder / "undisturbed")

    title(f"2. Train again, injecting the faults in {PLAN.name}")
    broken, report = run(folder / "broken", PLAN)

    title("3. Summary")
    run_dir, page = str(folder / "broken" / "run"), folder / "report.html"
    subprocess.run([*PERDURE, "inspect", run_dir], check=True)
    subprocess.run([*PERDURE, "report", run_dir, f"--output={page}", "--trace"], stdout=subprocess.DEVNULL, check=True)
    outcome = next((line.strip() for line in report.splitlines() if " injected, " in line), report)
    print(f"\n  faults:          {outcome}")
    print(f"  without faults:  {undisturbed}")
    print(f"  with faults:     {broken}")
    print(f"  report:          {page.absolute().as_uri()}\n")
    if undisturbed != broken:
        sys.exit("DIFFERENT: the faults changed the result of training.")
    print("  The final weights are bitwise identical.\n")


if __name__ == "__main__":
    main()
