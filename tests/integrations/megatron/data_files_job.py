"""tiny_bridge.py, which the kernel kills once while it writes an index. Then it tries Bridge's files for SFT."""

import json
import os
import resource
import signal
import sys
from pathlib import Path

import perdure.megatron  # noqa: F401  (the launcher looks for this import)
from perdure.tests.integrations.megatron import tiny_bridge

# isort: split
from megatron.bridge.data.builders import gpt_sft
from megatron.bridge.data.datasets import utils


class Limit(tiny_bridge.Callback):
    def on_data_init_start(self, context):
        if not os.path.exists("limited"):
            Path("limited").touch()
            signal.signal(signal.SIGXFSZ, signal.SIG_DFL)
            resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
            resource.setrlimit(resource.RLIMIT_FSIZE, (100_000, 100_000))  # less than the sample index needs

    def on_train_start(self, context):
        root = Path("sft")
        try:
            gpt_sft._write_hf_examples(root, "training", [{"text": "a"}, {"text": object()}])
        except TypeError:
            assert os.listdir(root) == []
        gpt_sft._write_hf_examples(root, "training", [{"text": "a"}, {"text": "b"}])
        Path("sft/training.jsonl.idx.npy").touch()
        Path("sft/training.jsonl.idx.info").touch()
        assert utils._build_memmap_index_files(10, utils.build_index_from_memdata, "sft/training.jsonl", None)
        assert len(utils.np.load("sft/training.jsonl.idx.npy")) == 2
        print("Bridge's files are whole", flush=True)


if __name__ == "__main__":
    tiny_bridge.main(json.loads(sys.argv[1]), [Limit()])
