"""The `--help` of the commands that have an option for every setting: examples, then the most common options."""

from typing import NamedTuple


class ShortHelp(NamedTuple):
    examples: str
    options: str
    """The options to list, separated by spaces. They include all that the examples use."""


SHORT_HELP = {
    "run": ShortHelp(
        """\
  # Save a checkpoint every 500 steps, and keep the newest three:
  perdure run --save ckpt --save-interval 500 --most-recent-k 3 train.py
  # Several nodes under Slurm; with one task per GPU, leave out --nproc:
  srun --kill-on-bad-exit=0 perdure run --nproc 8 train.py
  # The command lines of torchrun and ft_launcher work unchanged:
  perdure run --nnodes 1 --nproc-per-node 8 train.py
""",
        "--nproc --nproc-per-node --nnodes --framework --save --save-interval --most-recent-k --run-dir --config "
        "--active-world-size --num-in-job-restarts --soft-timeout",
    ),
    "controller": ShortHelp(
        """\
  # For 4 nodes, each of which runs `perdure run` with the same options:
  perdure controller --job gpt --run-dir /shared/gpt --agents 4
""",
        "--job --run-dir --agents --port --keys --config",
    ),
    "slurm": ShortHelp(
        """\
  # Write a batch script for 4 nodes and one hot spare:
  perdure slurm --nodes 4 --reserves 1 --nproc 8 train.py >job.sbatch
  # Submit directly, with an option for sbatch:
  perdure slurm --nodes 4 --sbatch time=8:00:00 train.py | sbatch
""",
        "--nodes --nproc --reserves --sbatch --prefix --framework --config --save --save-interval",
    ),
    "rehearse": ShortHelp(
        """\
  # Compare 30 steps on two ranks, with and without faults:
  perdure rehearse --steps 30 --nproc 2 train.py
  # Exit codes: 0 exact, 1 differs, 2 inconclusive, 3 nondeterministic,
  # 97 refused
""",
        "--steps --nproc --sweeps --scratch --keep --json --config",
    ),
    "doctor": ShortHelp(
        """\
  # Check this node:
  perdure doctor --nproc 8
  # Check all nodes, their connections, and the checkpoint directory:
  srun --ntasks-per-node=1 perdure doctor --nproc 8 --save /shared/ckpt
""",
        "--nproc --run-dir --config --save",
    ),
}
