"""unedited_job.py with Bridge's own `EnergonDatasetConfig` and builder. Only the task encoder is a stand-in."""

import os
from importlib import import_module

from unedited_job import Events, fp8_config, given, noting_step

# isort: split
from energon_data import LENGTH, Encoder, bridges, shards
from megatron.bridge.data.builders import energon as builder
from megatron.bridge.training.pretrain import pretrain

if __name__ == "__main__":
    import_module("perdure.tests.warm_spawn").warm_up_spawn()  # each first save would import Megatron again
    builder.EnergonMultiModalDataModule = bridges.EnergonMultiModalDataModule  # the builder has seen a stand-in
    builder.build_energon_task_encoder = lambda config: Encoder()
    os.chdir(given["home"])
    config = fp8_config(given["recipe"], "unused")
    config.model.seq_length = LENGTH
    config.dataset = builder.EnergonDatasetConfig(
        path=shards(),
        seq_length=LENGTH,
        micro_batch_size=config.train.micro_batch_size,
        num_workers=2,
        do_validation=False,
        task_encoder=builder.HFEnergonTaskEncoderConfig(hf_processor_path="unused"),
    )
    for block, fields in given["blocks"].items():
        for name, value in fields.items():
            setattr(getattr(config, block), name, value)
    pretrain(config, noting_step, callbacks=[Events()])
