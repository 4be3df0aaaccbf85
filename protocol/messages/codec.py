"""Encodes and decodes messages as msgpack, with size limits.

Every frame between controller and agent is an `Envelope`. Its body is encoded once for all recipients, and is decoded
only after the envelope has passed the fencing check.

A frame's length is checked before decoding, and decoders are typed, so a small hostile frame cannot expand into a large
object. All invalid input raises `BadMessage`.

Encoding never fails on data from a trainer, because reporting must not break the job. Lone surrogates are escaped,
integers beyond 64 bits are clamped, and oversized strings are cut in the middle. NaN and infinities are preserved.
"""

from itertools import chain
from typing import Any, cast

import msgspec

from .agent_rank import RANK_MESSAGE_LIMIT, FromRank, ToRank
from .controller_agent import PROTOCOL_VERSION, FromAgent, FromController
from .sanitizing import sanitized

MESSAGE_LIMIT = 1 << 20
"""Maximum bytes of a frame between controller and agent. Sockets reject longer frames from their header."""

_OUR_VERSION = bytes([PROTOCOL_VERSION])
_ENVELOPE_LIMIT = 1024
_BODY_LIMIT = MESSAGE_LIMIT - _ENVELOPE_LIMIT
_TEXT_LIMITS = (1 << 30, 8192, 2048, 512)
"""The maximum string length for each successive attempt to fit a message."""


class BadMessage(ValueError):
    """The received bytes are not a valid message, or an outgoing message cannot be made small enough."""


class OtherVersion(BadMessage):
    """The peer uses another protocol version, so retrying will not help."""


class Envelope(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The header and encoded body of a frame.

    job, incarnation: The fence. Frames of another job or of an older controller are ignored.
    session: Chosen by the agent on every connect, so that sequence numbers of different connections are never confused.
    seq: The message's sequence number in its session and direction; 0 if it needs no acknowledgement.
    ack: The highest sequence number received in order.
    """

    version: int
    job: str
    incarnation: int
    session: int
    seq: int
    ack: int
    body: msgspec.Raw


_encoder = msgspec.msgpack.Encoder()
_envelopes = msgspec.msgpack.Decoder(Envelope)
_from_agent: msgspec.msgpack.Decoder[FromAgent] = msgspec.msgpack.Decoder(cast(Any, FromAgent))
_from_controller: msgspec.msgpack.Decoder[FromController] = msgspec.msgpack.Decoder(cast(Any, FromController))
_from_rank: msgspec.msgpack.Decoder[FromRank] = msgspec.msgpack.Decoder(cast(Any, FromRank))


# ---- controller <-> agent -------------------------------------------------------------------------------------


def encode_body(message: FromAgent | FromController) -> bytes:
    return _encode(message, _BODY_LIMIT)


def pack(job: str, incarnation: int, session: int, seq: int, ack: int, body: bytes) -> bytes:
    """Wrap an encoded body in an envelope and return the frame."""
    frame = _encoder.encode(Envelope(PROTOCOL_VERSION, job, incarnation, session, seq, ack, msgspec.Raw(body)))
    if len(frame) > MESSAGE_LIMIT:
        raise BadMessage(
            f"the frame has {len(frame)} bytes, at most {MESSAGE_LIMIT} are allowed; "
            f"use a shorter job id (it has {len(job)} characters)"
        )
    return frame


def unpack(frame: bytes) -> Envelope:
    """Decode a frame's envelope but not its body. Raises OtherVersion or BadMessage."""
    if frame[1:2] != _OUR_VERSION and (version := _version(frame)) is not None:
        raise OtherVersion(
            f"the peer speaks protocol version {version}, this side {PROTOCOL_VERSION}; "
            "install the same perdure on every host"
        )
    return _decode(_envelopes, frame, MESSAGE_LIMIT)


def _version(frame: bytes) -> int | None:
    """Return a frame's protocol version, which is its first value in every version, or None if it has none."""
    if len(frame) < 2 or not 0x90 <= frame[0] <= 0x9F:
        return None
    return frame[1] if frame[1] < 0x80 else None


def decode_from_agent(body: msgspec.Raw | bytes) -> FromAgent:
    return _decode(_from_agent, body, MESSAGE_LIMIT)


def decode_from_controller(body: msgspec.Raw | bytes) -> FromController:
    return _decode(_from_controller, body, MESSAGE_LIMIT)


# ---- agent <-> rank -------------------------------------------------------------------------------------------


def encode_rank(message: FromRank | ToRank) -> bytes:
    return _encode(message, RANK_MESSAGE_LIMIT)


def decode_from_rank(packet: bytes) -> FromRank:
    return _decode(_from_rank, packet, RANK_MESSAGE_LIMIT)


# ---- helpers --------------------------------------------------------------------------------------------------


def _encode(message: object, limit: int) -> bytes:
    data = b""
    sanitized_copies = (sanitized(message, text_limit) for text_limit in _TEXT_LIMITS)
    for candidate in chain([message], sanitized_copies):
        try:
            data = _encoder.encode(candidate)
        except (UnicodeEncodeError, OverflowError):
            continue
        if len(data) <= limit:
            return data
    raise BadMessage(
        f"a {type(message).__name__} has {len(data)} bytes, at most {limit} are allowed; "
        "it names too many slots: send it in parts"
    )


def _decode[T](decoder: "msgspec.msgpack.Decoder[T]", data: msgspec.Raw | bytes, limit: int) -> T:
    length = len(data)
    if length > limit:
        raise BadMessage(f"{length} bytes, at most {limit} are allowed")
    try:
        return decoder.decode(data)
    except (msgspec.MsgspecError, ValueError, RecursionError, OverflowError, MemoryError) as error:
        raise BadMessage(f"{length} bytes are not a valid message of this protocol: {error}") from None
