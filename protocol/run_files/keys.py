"""The CURVE keys that authenticate and encrypt a job's connections.

The controller has one key pair, and all agents share another. Both are stored in `keys.json` in the run directory,
readable only by its owner. Any process that can read the file can join the job. Hosts without a shared file system
receive keys that `perdure keys` has made, in PERDURE_KEYS or in the file that PERDURE_KEYS_FILE names.

A restoring rank imports this module while the whole job waits, so only the functions that need zmq import it.
"""

import base64
import binascii
import hmac
import os
import stat
from collections.abc import Mapping
from pathlib import Path

import msgspec

from ..host.files import write_atomic
from ..host.git_ignore import ignore_in_git
from ..host.ownership import is_own, others_access
from .versions import NewerFormat, decode_versioned, encode_readable

ENVIRONMENT = "PERDURE_KEYS"
"""The variable that holds the keys, as JSON or base64-encoded JSON."""
FILE_VARIABLE = "PERDURE_KEYS_FILE"
"""The variable that names a file with the same text."""

_LIMIT = 4096


class KeysError(Exception):
    """The job's connection keys are unreadable, invalid or exposed. The message gives the reason and the fix."""


class JobKeys(msgspec.Struct, frozen=True):
    """The CURVE key pairs of the controller (server) and of all agents (client), in Z85 (40 characters each)."""

    server_public: str
    server_secret: str
    client_public: str
    client_secret: str
    version: int = 1

    def __repr__(self) -> str:
        return f"JobKeys(server_public={self.server_public!r}, client_public={self.client_public!r}, secrets hidden)"

    def text(self) -> str:
        """Return the job's CURVE keys as a value for PERDURE_KEYS that needs no shell quoting."""
        return base64.b64encode(msgspec.json.encode(self)).decode()


def store_secret(keys: JobKeys | None) -> str:
    """Derive the secret that signs values in the rendezvous store. It does not reveal the keys. Empty without keys."""
    return "" if keys is None else hmac.digest(keys.client_secret.encode(), b"rendezvous store", "sha256").hex()


def new_keys() -> JobKeys:
    import zmq

    server_public, server_secret = zmq.curve_keypair()
    client_public, client_secret = zmq.curve_keypair()
    return JobKeys(server_public.decode(), server_secret.decode(), client_public.decode(), client_secret.decode())


def create_keys(path: Path) -> JobKeys:
    """Return the job's CURVE keys in `path`, generating them if it is missing. Concurrent callers get the same keys."""
    ignore_in_git(path.parent, f"/{path.name}")
    if path.exists():
        return load_keys(path)
    try:
        write_atomic(path, encode_readable(new_keys()), 0o600, replace=False)
    except FileExistsError:
        pass  # another process was first
    except OSError as error:
        raise KeysError(
            f"cannot write the job's keys to {path}: {error.strerror}; the run directory must be writable"
        ) from error
    return load_keys(path)


def load_keys(path: Path) -> JobKeys:
    """Return the job's CURVE keys in `path`. Raises KeysError if they are invalid or another user could access them."""
    return _checked(_read_keys(path), str(path))


def keys_for_rank(path: Path, environment: Mapping[str, str]) -> JobKeys:
    """Return the keys in `environment` or else in `path`, whose pairs the agent has checked. Raises KeysError."""
    return _given_keys(environment) or _read_keys(path)


def _read_keys(path: Path) -> JobKeys:
    try:
        with open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
            _check_private(path, os.fstat(file.fileno()))
            data = file.read(_LIMIT + 1)
    except OSError as error:
        raise KeysError(f"cannot read the job's keys in {path}: {error.strerror}") from error
    return _parsed(data, str(path))


def keys_from_environment(environment: Mapping[str, str]) -> JobKeys | None:
    """Return the CURVE keys that PERDURE_KEYS or PERDURE_KEYS_FILE gives; None if neither is set. Raises KeysError."""
    keys = _given_keys(environment)
    if keys is None:
        return None
    return _checked(keys, given_source(environment))


def _given_keys(environment: Mapping[str, str]) -> JobKeys | None:
    text = environment.get(ENVIRONMENT, "").strip()
    path = environment.get(FILE_VARIABLE, "")
    if text and path:
        raise KeysError(f"both {ENVIRONMENT} and {FILE_VARIABLE} are set, but a job has one set of keys; unset one")
    if not text and not path:
        return None
    data, source = (_read_given(path), path) if path else (os.fsencode(text), ENVIRONMENT)
    if data.startswith(b"{"):
        return _parsed(data, source)
    try:
        return _parsed(base64.b64decode(data, validate=True), source)
    except binascii.Error as error:
        raise KeysError(f"{source} is neither JSON nor base64: {error}; make keys with `perdure keys`") from None


def given_source(environment: Mapping[str, str]) -> str:
    """Return the variable or file from which `keys_from_environment` reads; empty if there is none."""
    return ENVIRONMENT if environment.get(ENVIRONMENT, "").strip() else environment.get(FILE_VARIABLE, "")


def _read_given(path: str) -> bytes:
    """Read a file of keys that the user has named.

    A Kubernetes Secret is mounted as a symbolic link to a file that belongs to root and to the pod's group. Unlike in
    the run directory, all of that is allowed here.
    """
    try:
        with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
            mode = os.fstat(file.fileno()).st_mode
            if not stat.S_ISREG(mode):
                raise KeysError(f"{path} is not a regular file; write the job's keys to one with `perdure keys FILE`")
            if mode & (stat.S_IROTH | stat.S_IWOTH):
                raise KeysError(
                    f"{path} has mode {stat.S_IMODE(mode):04o}, so all users can join the job with these keys; "
                    "run chmod 600 on it, or give its Secret volume defaultMode: 0400"
                )
            return file.read(2 * _LIMIT).strip()
    except OSError as error:
        raise KeysError(
            f"cannot read the job's keys in {path}: {error.strerror}; make them with `perdure keys FILE`, "
            "and copy that file to every node"
        ) from error


def _check_private(path: Path, status: os.stat_result) -> None:
    if not stat.S_ISREG(status.st_mode):
        raise KeysError(f"{path} is not a regular file; remove it, new keys are made at the next start")
    if not is_own(status, path.parent):
        raise KeysError(
            f"{path} belongs to user {status.st_uid}, this process runs as {os.geteuid()}; "
            "use a run directory of your own"
        )
    if others_access(status):
        mode = stat.S_IMODE(status.st_mode)
        raise KeysError(
            f"{path} has mode {mode:04o}, so others may know the keys; the mode must be 0600: "
            "remove the file, new keys are made at the next start"
        )


def _parsed(data: bytes, source: str) -> JobKeys:
    if len(data) > _LIMIT:
        raise KeysError(f"{source} is longer than {_LIMIT} bytes; these are not a job's keys")
    try:
        return decode_versioned(data, JobKeys, source)
    except NewerFormat as error:
        raise KeysError(str(error)) from None
    except msgspec.MsgspecError as error:
        raise KeysError(f"{source} does not hold a job's keys: {error}") from None


def _checked(keys: JobKeys, source: str) -> JobKeys:
    import zmq

    for name in ("server_public", "server_secret", "client_public", "client_secret"):
        _check_key(source, name, getattr(keys, name))
    for side, public, secret in (
        ("server", keys.server_public, keys.server_secret),
        ("client", keys.client_public, keys.client_secret),
    ):
        if zmq.curve_public(secret.encode()).decode() != public:
            raise KeysError(
                f"{source}: {side}_public does not belong to {side}_secret; copy all four keys from one place"
            )
    return keys


def _check_key(source: str, name: str, key: str) -> None:
    from zmq.utils import z85

    try:
        valid = len(key) == 40 and len(z85.decode(key.encode("ascii"))) == 32
    except (ValueError, KeyError):
        valid = False
    if not valid:
        raise KeysError(f"{source}: {name} is not a CURVE key (40 characters in Z85)")
