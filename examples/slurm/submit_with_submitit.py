"""Submits a perdure job with submitit: python examples/slurm/submit_with_submitit.py -- python train.py

Requires `pip install submitit`. Run it from a directory that all nodes share.
"""

import argparse
from pathlib import Path

import submitit

from perdure.launchers.batch_script import LAST, srun_function


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, default=4)
    parser.add_argument("--nproc", type=int, default=2, help="ranks on each node")
    parser.add_argument("program", nargs="*", default=["python", "examples/train_gpt.py"])
    args = parser.parse_args()

    executor = submitit.SlurmExecutor(folder=Path("submitit-jobs").absolute())
    executor.update_parameters(
        nodes=args.nodes,
        ntasks_per_node=1,  # perdure starts the ranks of a node
        time=8 * 60,
        setup=[srun_function()],
        srun_args=["--no-kill", "--wait=0", LAST],
        # Override submitit's signal: its own handler would requeue the job and start it from the beginning.
        additional_parameters={"no-kill": True, "signal": "B:USR1@60"},
    )
    command = ["perdure", "run", "--nproc", str(args.nproc), "--", *args.program]
    job = executor.submit(submitit.helpers.CommandFunction(command))
    print(f"submitted job {job.job_id}; output: {job.paths.stdout}")


if __name__ == "__main__":
    main()
