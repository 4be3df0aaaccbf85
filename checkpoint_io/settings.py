"""The settings that a rank needs to save and restore checkpoints."""

from typing import Literal

import msgspec

from ..protocol.checkpoints import Tier
from ..protocol.config.changeable import CHANGEABLE
from ..protocol.host.private_tier import is_in_private_directory
from ..protocol.settings import KNOBS, Settings

DEFAULTS = Settings()

PATIENCE_S = 60.0


class CheckpointSettings(msgspec.Struct, frozen=True):
    """The checkpoint settings from `protocol.settings.Settings`, plus facts about the rank's node.

    node: the node's name.
    local: the node's directory under `non_persistent_local_ckpt_dir`.
    keys: path of the job's keys.json, for other nodes' checkpoint daemons; empty if the job is unencrypted.
    patience: half of the seconds that `due` may wait for rank 0's choice of the next step to save. The wait must end
        before the other ranks are reported as hung.
    is_untracked: a framework owns the tracker file in `save`; see `storage/commits/rename/untracked.py`.
    """

    node: str
    local: str | None = None
    keys: str = ""
    patience: float = PATIENCE_S
    save: str | None = DEFAULTS.save
    save_interval: int | Literal["auto", "continuous"] | None = DEFAULTS.save_interval
    non_persistent_save_interval: int | Literal["auto"] | None = DEFAULTS.non_persistent_save_interval
    non_persistent_local_ckpt_algo: Literal["fully_parallel", "atomic"] = DEFAULTS.non_persistent_local_ckpt_algo
    replication: int = DEFAULTS.replication
    async_save: bool = DEFAULTS.async_save
    on_busy: Literal["skip", "wait"] = DEFAULTS.on_busy
    save_timeout: float = DEFAULTS.save_timeout
    trainer_save_dir: str | None = DEFAULTS.trainer_save_dir
    save_timeout_mode: Literal["auto", "total", "stall"] = DEFAULTS.save_timeout_mode
    standby_interval: int | Literal["auto"] | None = DEFAULTS.standby_interval
    rescue: Literal["auto", "on", "off"] = DEFAULTS.rescue
    is_untracked: bool = False
    save_retain_interval: int | None = DEFAULTS.save_retain_interval

    @property
    def save_is_total(self) -> bool:
        """See `Settings.save_is_total`."""
        return Settings(save_timeout=self.save_timeout, save_timeout_mode=self.save_timeout_mode).save_is_total

    @property
    def has_optional_tier(self) -> bool:
        """See `Settings.has_optional_tier`."""
        is_private = is_in_private_directory(self.local)
        return is_private and self.save is not None and self.non_persistent_save_interval == "auto"

    @property
    def keeps(self) -> bool:
        """Whether a checkpoint directory is set."""
        return self.save is not None or self.local is not None

    @property
    def storing_tier(self) -> Tier:
        """The tier on which a checkpoint counts as stored."""
        if self.save is None:
            return Tier.LOCAL
        return Tier.DURABLE

    def can_change_to(self, other: "CheckpointSettings") -> bool:
        """Whether a checkpointer can adopt `other`, and keep its buffers and its writer process."""
        fixed = (name for name in self.__struct_fields__ if name not in (*CHANGEABLE, "patience"))
        return all(getattr(self, name) == getattr(other, name) for name in fixed)

    @classmethod
    def of(cls, settings: Settings, node: str, keys: str) -> "CheckpointSettings | None":
        """Return the settings for the ranks of `node`, or None if the job has no checkpoints."""
        directory = settings.non_persistent_local_ckpt_dir
        local = None if directory is None else f"{directory}/{node}"
        shared = {name: getattr(settings, name) for name in cls.__struct_fields__ if name in KNOBS}
        made = cls(node, local, keys, patience=min(PATIENCE_S, settings.soft_timeout / 4), **shared)
        return made if made.keeps else None
