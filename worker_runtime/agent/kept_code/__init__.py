"""The agent's part in keeping the job's code. `startup/keeping.py` has the part of its processes."""
