"""A simulator of CUDA, NCCL and NVML on the CPU build of torch, so that tests run perdure's real CUDA branches.

Switch it on for any process, and for all its children, through the environment:

    machine = Machine(tmp_path / "gpus", gpus=4)               # from ..simgpu import Machine
    job = launch(source, nproc=3, env=machine.environment())   # or subprocess.run(..., env=machine.environment())
    machine.needs_reset(2)                                     # faults of the hardware, at any time
    machine.calls("context")                                   # what the processes did: contexts, pinning, aborts

From a shell: `SIMGPU_DIR=$(mktemp -d) PYTHONPATH=tests/simgpu/site perdure run ...` (8 GPUs, or SIMGPU_GPUS).

The trainer is ordinary code for `cuda` and `"nccl"`: `torch.cuda.set_device`, `model.to(device)`,
`DistributedDataParallel`, `fully_shard`, collectives, streams, events, graphs. It must import torch at the top of its
script. These calls of torch's own API produce the usual faults:

    torch.cuda._sleep(10**8)                                   # a kernel of 0.1 s
    torch._assert_async(torch.zeros(1, device="cuda"))         # a sticky error; so is an index that is out of range
    torch.empty(1 << 40, device="cuda")                        # out of memory; a GPU has 1 GiB

Inside a simulated process, `from simgpu import Machine` works too, and `Machine.current()` is its machine.

The modules list the rules that they model, each with its source:

- `machine`: /dev/nvidia*, and the state that processes share. `site/pynvml.py`: NVML.
- `runtime`: contexts, streams, events, sticky errors, memory, pinning, graphs.
- `tensors`: device tensors, kernels that run behind the host, copies, generators.
- `nccl`: ProcessGroupNCCL, its watchdog and its Flight Recorder. `communicator`: NCCL itself.
- `patches`: puts these in the place of `torch.cuda` and of torch's NCCL backend.

Not modelled: speed, CUDA's numerics, autocast, torch.compile, tensor parallelism, `split_group`, the heartbeat monitor
of ProcessGroupNCCL, and ProcessGroupNCCL2. A kernel that mixes devices is not refused. Under FSDP the host runs less
far ahead than on a GPU. With two backends, name the CPU's first: "cpu:gloo,cuda:nccl". The simulator has only the
behaviour that was read in the sources.
"""

from .machine import Machine

__all__ = ["Machine"]
