"""The training programs that `perdure selftest` runs as real jobs, and the faults that they inject into themselves.

`default_job.py` is a script with perdure's loop, and `workload.py` a resilient function that restarts in process.
`cases.py`, `records.py` and `timeline.py` are shared with the command (`cli/selftest`) and do not import torch.
A running job uses `link_end.py` to test the network between two nodes.
"""
