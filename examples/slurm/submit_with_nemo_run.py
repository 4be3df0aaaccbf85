"""Submits a perdure job with NeMo-Run: python examples/slurm/submit_with_nemo_run.py -- train.py

Requires perdure's `nemo` extra. Run it from a directory that all nodes share.
"""

import argparse
import os
from pathlib import Path

import nemo_run as run

from perdure.launchers.nemo_run import FaultTolerancePlugin, PreemptionPlugin


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, default=4)
    parser.add_argument("--nproc", type=int, default=2, help="ranks on each node")
    parser.add_argument("--account", default="none")
    parser.add_argument("--only-print", action="store_true", help="print the batch script without submitting it")
    parser.add_argument("program", nargs="*", default=["examples/train_gpt.py"])
    args = parser.parse_args()

    script, *arguments = args.program
    task = run.Script(str(Path(script).absolute()), args=arguments, entrypoint="python")
    executor = run.SlurmExecutor(
        account=args.account,
        nodes=args.nodes,
        ntasks_per_node=args.nproc,
        time="08:00:00",
        packager=run.Packager(),
        tunnel=run.LocalTunnel(job_dir=""),
        env_vars={"PATH": os.environ["PATH"]},
    )
    with run.Experiment("perdure") as experiment:
        plugins = [FaultTolerancePlugin(num_in_job_restarts=10), PreemptionPlugin(preempt_time=120)]
        experiment.add(task, executor=executor, name="train", plugins=plugins)
        if args.only_print:
            experiment.dryrun()
        else:
            experiment.run(detach=True)


if __name__ == "__main__":
    main()
