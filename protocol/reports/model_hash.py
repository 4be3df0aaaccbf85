"""Parameter hashes, with which the controller compares ranks that hold replicas of the same parameters."""

import msgspec


class ModelHash(msgspec.Struct, frozen=True, tag="model_hash"):
    """A 64-bit hash of all parameters of one rank. Not acknowledged, because the next comparison covers for a lost one.

    slot: The rank's slot, filled in by its agent.
    step: The hash covers the parameters at the start of this step of `round`.
    kind: The type of the rank's device. Different types may round differently, so their parameters may diverge.
    """

    round: int
    step: int
    value: int
    slot: str = ""
    kind: str = ""


class HashedParameters(msgspec.Struct, frozen=True, tag="parameters"):
    """One hash per parameter: the reply to RequestParameterHashes.

    In a model with very many parameters, consecutive ones share an entry that is named after the first.

    device: The device that holds the parameters.
    names, values: Empty if the rank no longer has the hashes of that step.
    """

    round: int
    step: int
    device: str
    names: tuple[str, ...] = ()
    values: tuple[int, ...] = ()
    slot: str = ""


class RequestParameterHashes(msgspec.Struct, frozen=True, tag="tell_parameters"):
    """Ask the rank in `slot` for its per-parameter hashes from the start of `step` in `round`."""

    slot: str
    round: int
    step: int
