"""The commands that start a job: `run`, `controller` and `slurm`."""
