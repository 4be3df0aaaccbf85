"""What ranks report about their standby checkpoints: recent steps that stay in host memory until a fault."""

import msgspec


class StandbyOutlook(msgspec.Struct, frozen=True, omit_defaults=True):
    """How well standby checkpoints protect a training at present.

    steps: Their interval, or 0 if there are none.
    is_measured: False while `auto` is still measuring their cost.
    obstacle: Why there are none, and the setting that helps.
    is_delayed: One that is due has failed or is put off, so the newest one may be older than `steps`.
    """

    steps: int = 0
    is_measured: bool = True
    obstacle: str | None = None
    is_delayed: bool = False


class StandbyCost(msgspec.Struct, frozen=True, tag="standby_cost"):
    """The measurements from which `standby_interval = auto` follows. Rank 0 sends them when they have changed.

    stall_s: How long a standby checkpoint holds up the slowest rank; 0 until that is measured.
    step_s: The duration of a step.
    """

    round: int
    stall_s: float
    step_s: float
