"""Where the job's controller is: `endpoint.json` in the run directory.

A controller writes the file when it listens, and agents read it whenever they look for a controller. It names the last
controller; whether that one still lives shows when an agent connects to it.
"""

from pathlib import Path

import msgspec

from ..host.files import write_atomic
from ..host.lookup import refresh_lookup
from ..host.process_id import ProcessId
from ..settings import Settings

_LIMIT = 65_536


class EndpointError(Exception):
    """The file cannot be used; the text says why and what to do."""


class Endpoint(msgspec.Struct, frozen=True):
    """One controller."""

    job: str
    attempt: int
    """Which run of the job it leads, from 1."""
    incarnation: int
    address: str
    """`tcp://host:port`"""
    process: ProcessId
    server_public: str = ""
    """Its public CURVE key; empty if the job runs in plain text."""
    heartbeat_timeout: float = Settings().heartbeat_timeout
    """The controller's setting, in seconds: agents need it for the connection before they get the others."""
    port: int = 0
    """The port that the job was given, where a firewall lets only some through; 0 if any does."""

    def publish(self, path: Path) -> None:
        """Replace the file at once: a reader sees the old one or the new one. Raises EndpointError."""
        try:
            # The folder is not synced: after a power cut the job is gone, and the file is of no use.
            write_atomic(path, msgspec.json.format(msgspec.json.encode(self)) + b"\n")
        except OSError as error:
            raise EndpointError(
                f"cannot write {path}: {error.strerror}; the run directory must be writable and not full"
            ) from error

    @staticmethod
    def read(path: Path) -> "Endpoint | None":
        """Return the endpoint, or None if no controller has written one yet. Raises EndpointError."""
        try:
            with open(path, "rb") as file:
                data = file.read(_LIMIT + 1)
        except FileNotFoundError:
            refresh_lookup(path)
            return None
        except OSError as error:
            raise EndpointError(f"cannot read {path}: {error.strerror}") from error
        if len(data) > _LIMIT:
            raise EndpointError(
                f"{path} is longer than {_LIMIT} bytes, so it is no endpoint; remove it and restart the controller"
            )
        try:
            return msgspec.json.decode(data, type=Endpoint)
        except (msgspec.MsgspecError, ValueError) as error:
            raise EndpointError(f"{path} is no endpoint: {error}; remove it and restart the controller") from None
