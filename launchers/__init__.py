"""Cluster integration: the Slurm batch script, checks of Slurm's configuration, and NeMo-Run plugins."""
