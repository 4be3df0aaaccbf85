"""What ranks say of their model's parameters, so that the controller can compare those that hold the same ones."""

import msgspec


class ModelHash(msgspec.Struct, frozen=True, tag="model_hash"):
    """All parameters of one rank, in 64 bits. Not acknowledged: where one is lost, the next comparison does.

    slot: whose rank it is; its agent fills it in.
    step: the parameters are those with which this step of `round` begins.
    kind: of the rank's device. Others may round otherwise, so that the same parameters do not stay the same.
    """

    round: int
    step: int
    value: int
    slot: str = ""
    kind: str = ""


class HashedParameters(msgspec.Struct, frozen=True, tag="parameters"):
    """The same, parameter by parameter: the answer to TellParameters. Where there are very many, some in a row are
    one entry, with the name of the first.

    device: which one holds them.
    names, values: empty if the rank does not know them any more.
    """

    round: int
    step: int
    device: str
    names: tuple[str, ...] = ()
    values: tuple[int, ...] = ()
    slot: str = ""


class TellParameters(msgspec.Struct, frozen=True, tag="tell_parameters"):
    """The rank in `slot` is to tell the hashes of its parameters, as they were when `step` of `round` began."""

    slot: str
    round: int
    step: int
