"""Prepares the template from which the tests' jobs are forked (tests/warm.py). Nothing here is needed for a cold start.

The template imports Megatron as the fork server does, without initializing CUDA.
"""

from importlib import import_module

from perdure.worker_runtime.agent.processes.gpu_queries import GpuQueries

queries = GpuQueries()
with queries.answering():
    import_module(f"{__package__}.bridge_imports")
assert queries.refusal is None
import_module("megatron.core.datasets.gpt_dataset").MockGPTLowLevelDataset.size = 60  # 100,000 documents take seconds
