"""Authenticates the values that perdure exchanges through a torch store, to which any host on the network can write.

Each value carries an HMAC of the round, its key and its content, under a secret that the agents derive from the job's
keys. A value therefore cannot be forged, moved to another key, or replayed from another round.

The store cannot sign a counter (`add`) or the presence of a key (`check`). Use these only to decide when to read or
write signed values, never what they mean.
"""

import hmac
import os
from datetime import timedelta
from typing import Any

import msgspec

from ...protocol.host.notes import Warn
from ...protocol.names import STORE_SECRET

_TAG_LENGTH = 64


class ForgedValue(RuntimeError):  # all errors of a torch store are RuntimeErrors
    """A value in the store was not written by this round of the job."""


def sign(store: Any, secret: str, round: int | str, warn: Warn = lambda text: None) -> Any:
    """Return a `SignedStore` over `store`, or `store` itself if there is no secret because the job has no keys."""
    return SignedStore(store, f"{secret}/{round}".encode(), warn) if secret else store


def sign_from_environment(store: Any) -> Any:
    """Like `sign`, with the secret and the round that the agent has put into this process's environment."""
    return sign(store, os.environ.get(STORE_SECRET, ""), os.environ.get("TORCHELASTIC_RESTART_COUNT", ""))


class SignedStore:
    """The part of torch's `Store` that perdure uses. Reading a value that is not authentic raises ForgedValue."""

    def __init__(self, store: Any, secret: bytes, warn: Warn) -> None:
        """warn: called with the message of the first ForgedValue."""
        self._store = store
        self._secret = secret
        self._warn: Warn | None = warn

    def __repr__(self) -> str:
        return repr(self._store)  # `StoreThreads` reads the socket's descriptor from it

    def clone(self) -> "SignedStore":
        return SignedStore(self._store.clone(), self._secret, self._warn or (lambda text: None))

    def set(self, key: str, value: str | bytes) -> None:
        self._store.set(key, self._record(key, value))

    def append(self, key: str, value: str | bytes) -> None:
        self._store.append(key, self._record(key, value))

    def get(self, key: str) -> bytes:
        return self._content(key, self._store.get(key))

    def multi_get(self, keys: list[str]) -> list[bytes]:
        return [self._content(key, stored) for key, stored in zip(keys, self._store.multi_get(keys), strict=True)]

    def compare_set(self, key: str, expected: str, value: str) -> bytes:
        record = self._record(key, expected) if expected else b""
        return self._content(key, self._store.compare_set(key, record, self._record(key, value)))

    def add(self, key: str, amount: int) -> int:
        return self._store.add(key, amount)

    def check(self, keys: list[str]) -> bool:
        return self._store.check(keys)

    def delete_key(self, key: str) -> bool:
        return self._store.delete_key(key)

    def set_timeout(self, timeout: timedelta) -> None:
        self._store.set_timeout(timeout)

    def _record(self, key: str, value: str | bytes) -> bytes:
        """Return `value` preceded by its tag and its length. A key holds several records after `append`."""
        data = value.encode() if isinstance(value, str) else value
        return self._tag(key, data) + b"%08x" % len(data) + data

    def _tag(self, key: str, data: bytes) -> bytes:
        return hmac.digest(self._secret, msgspec.msgpack.encode((key, data)), "sha256").hex().encode()

    def _content(self, key: str, stored: bytes) -> bytes:
        parts: list[bytes] = []
        at = 0
        while at < len(stored) or not parts:
            start = at + _TAG_LENGTH + 8
            length = stored[start - 8 : start]
            data = stored[start : start + int(length, 16)] if _is_hex(length) else b""
            if not hmac.compare_digest(stored[at : at + _TAG_LENGTH], self._tag(key, data)):
                raise self._forged(key)
            parts.append(data)
            at = start + len(data)
        return b"".join(parts)

    def _forged(self, key: str) -> ForgedValue:
        text = f"the value of {key} in the rendezvous store was not written by this job; see docs/security.md"
        warn = self._warn
        self._warn = None
        if warn is not None:
            warn(f"ignoring a forged value: {text}")
        return ForgedValue(text)


def _is_hex(text: bytes) -> bool:
    return bool(text) and not text.strip(b"0123456789abcdef")
