"""The only reasons for which the simulations and the random faults on real jobs accept a broken promise.

Each is a fact that no job could know. If a job could have known better, fix the job instead of adding a row.
"""

from collections import Counter
from collections.abc import Mapping
from enum import Enum


class Exemption(Enum):
    """The value completes the sentence "No job can know ..."."""

    SUSPECT_STATE = "whether the state has caused a failure, or a failed GPU has changed it"
    DAMAGE = "that a complete checkpoint is damaged, until a rank reads it"
    FURTHER_FAULT = "that a further fault will hit the place to which it has entrusted a step"
    OUTAGE = "that storage will work again after the deadline, or after an error that no retry cures"
    SLOW_WRITE = "whether an unfinished write will end in time, or before its steps are computed again"
    REPEATED_STOP = "how long it may still run after a second request to stop"
    NO_IDENTITY = "to which training a checkpoint without an identity belongs"
    OWN_SAVES = "whether a script that has neither restored nor saved a checkpoint saves by other means"
    SAME_ERROR = "that two failures with the same error have different causes"
    LAST_RESTARTS = "whether a retry or an older checkpoint helps, if too few restarts are left to try both"
    SPENT_REQUEUE = "that a further incident will need a requeue that it spends on the present one"
    LOST_JOURNAL = "what a controller had decided whose journal is lost or out of reach"
    NO_WITNESS = "which rank or node is at fault, if the evidence fits several"
    AFTER_TRAINING = "whether the code after the training may run again, once a kill has interrupted it"


USES: Counter[Exemption] = Counter()
"""How often each exemption has applied in this process."""


def exemption_for(conditions: Mapping[Exemption, object]) -> Exemption | None:
    """Return the first exemption whose condition holds."""
    exemption = next((exemption for exemption, holds in conditions.items() if holds), None)
    if exemption is not None:
        USES[exemption] += 1
    return exemption


def is_exempt(conditions: Mapping[Exemption, object]) -> bool:
    return exemption_for(conditions) is not None
