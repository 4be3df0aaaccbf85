"""A plugin that lets axolotl train on several CPU ranks. By itself, it puts each rank's model on a GPU."""

import torch
from axolotl.integrations.base import BasePlugin


class OnCpu(BasePlugin):
    def load_datasets(self, cfg, preprocess=False):
        cfg.device_map = None

    def pre_model_load(self, cfg):
        torch.manual_seed(cfg.seed)  # axolotl initializes the adapter before it applies its seed

    def get_training_args(self, cfg):
        return {"use_cpu": True}
