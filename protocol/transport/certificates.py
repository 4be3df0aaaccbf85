"""Makes a process's TLS certificates from the job's keys.

Each process derives the same P-256 key, so nothing else has to be distributed or stored. FIPS policies allow that
curve, but not Ed25519. ECDSA signatures are random, so two processes never make the same self-signed certificate. Each
process therefore makes an authority with the key, and a certificate that this authority has issued.

An installation with `--no-deps` may lack cryptography. Most local checkpoints cannot be restored without transfers, so
the first fault would end such a job. The command `openssl` then makes equivalent certificates.
"""

import base64
import hmac
import subprocess
from collections.abc import Generator
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import NamedTuple

from ..host.syscalls import memfd_create
from ..run_files.keys import JobKeys

OPENSSL_S = 15.0
_AUTHORITY = "CN=perdure job"
_PROCESS = "CN=perdure process"
_BEFORE_KEY = bytes.fromhex("30310201010420")
_AFTER_KEY = bytes.fromhex("a00a06082a8648ce3d030107")
"""The DER of an ECPrivateKey on P-256 (RFC 5915) around its 32 bytes."""


class Credentials(NamedTuple):
    """In PEM: the only certificate that a process trusts, and its own certificate followed by the private key."""

    authority: bytes
    identity: bytes


def with_cryptography(keys: JobKeys) -> Credentials:
    # Imported here, because most processes never transfer a shard.
    from cryptography import x509
    from cryptography.hazmat.primitives.asymmetric.ec import SECP256R1, derive_private_key
    from cryptography.hazmat.primitives.hashes import SHA256
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

    key = derive_private_key(_private_value(keys), SECP256R1())

    def certificate(subject: str, serial_number: int) -> bytes:
        return (
            x509.CertificateBuilder()
            .subject_name(x509.Name.from_rfc4514_string(subject))
            .issuer_name(x509.Name.from_rfc4514_string(_AUTHORITY))
            .public_key(key.public_key())
            .serial_number(serial_number)
            .not_valid_before(datetime(1970, 1, 1, tzinfo=UTC))
            .not_valid_after(datetime(9999, 12, 31, tzinfo=UTC))
            .add_extension(x509.BasicConstraints(ca=subject == _AUTHORITY, path_length=None), critical=True)
            .sign(key, SHA256())
            .public_bytes(Encoding.PEM)
        )

    private_key = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    return Credentials(certificate(_AUTHORITY, 1), certificate(_PROCESS, 2) + private_key)


def with_openssl(keys: JobKeys) -> Credentials:
    """Raises OSError, SubprocessError."""
    der = _BEFORE_KEY + _private_value(keys).to_bytes(32) + _AFTER_KEY
    key = b"-----BEGIN EC PRIVATE KEY-----\n" + base64.encodebytes(der) + b"-----END EC PRIVATE KEY-----\n"
    config = b"[req]\ndistinguished_name = name\n[name]\n"
    with memory_file(key) as key_fd, memory_file(config) as config_fd:
        request = ("req", "-new", "-config", config_fd, "-key", key_fd)
        as_authority = ("-x509", "-set_serial", "1", "-addext", "basicConstraints=critical,CA:TRUE")
        authority = _openssl(*request, "-subj", f"/{_AUTHORITY}", *as_authority)
        unsigned = _openssl(*request, "-subj", f"/{_PROCESS}")
        with memory_file(authority) as authority_fd:
            signed = _openssl("x509", "-req", "-CA", authority_fd, "-CAkey", key_fd, "-set_serial", "2", stdin=unsigned)
    return Credentials(authority, signed + key)


@contextmanager
def memory_file(contents: bytes) -> Generator[int]:
    """Yield the descriptor of a file that is in no directory. OpenSSL loads a private key only from a path."""
    with open(memfd_create("perdure-tls"), "wb") as file:
        file.write(contents)
        file.flush()
        yield file.fileno()


def _openssl(*arguments: str | int, stdin: bytes = b"") -> bytes:
    """Return the command's output. An integer stands for the file with that descriptor."""
    descriptors = [argument for argument in arguments if isinstance(argument, int)]
    words = [f"/proc/self/fd/{argument}" if isinstance(argument, int) else argument for argument in arguments]
    done = subprocess.run(
        ["openssl", *words], input=stdin, pass_fds=descriptors, capture_output=True, check=True, timeout=OPENSSL_S
    )
    return done.stdout


def _private_value(keys: JobKeys) -> int:
    seed = hmac.digest(keys.client_secret.encode(), b"perdure shard transfer", "sha256")
    return int.from_bytes(seed) // 2 + 1  # positive, and below the curve's order
