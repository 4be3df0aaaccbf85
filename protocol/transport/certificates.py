"""Makes a process's TLS certificates from the job's keys.

Each process derives the same P-256 key, so nothing else has to be distributed or stored. FIPS policies allow that
curve, but not Ed25519. ECDSA signatures are random, so two processes never make the same self-signed certificate. Each
process therefore makes an authority with the key, and a certificate that this authority has issued.
"""

import hmac
from collections.abc import Generator
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import NamedTuple

from ..host.syscalls import memfd_create
from ..run_files.keys import JobKeys

_AUTHORITY = "CN=perdure job"
_PROCESS = "CN=perdure process"


class Credentials(NamedTuple):
    """In PEM: the only certificate that a process trusts, and its own certificate followed by the private key."""

    authority: bytes
    identity: bytes


def credentials_of(keys: JobKeys) -> Credentials:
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


@contextmanager
def memory_file(contents: bytes) -> Generator[int]:
    """Yield the descriptor of a file that is in no directory. OpenSSL loads a private key only from a path."""
    with open(memfd_create("perdure-tls"), "wb") as file:
        file.write(contents)
        file.flush()
        yield file.fileno()


def _private_value(keys: JobKeys) -> int:
    seed = hmac.digest(keys.client_secret.encode(), b"perdure shard transfer", "sha256")
    return int.from_bytes(seed) // 2 + 1  # positive, and below the curve's order
