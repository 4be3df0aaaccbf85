"""TLS 1.3 for the transfer of shards, with both ends authenticated by the job's keys.

Each process derives the same P-256 key from the job's keys, so nothing else has to be distributed or stored. FIPS
policies allow that curve, but not Ed25519. ECDSA signatures are random, so two processes never make the same
self-signed certificate. Each process therefore makes an authority with the key, trusts no other, and presents a
certificate that this authority has issued. Both are valid at all times, so the nodes' clocks do not matter.
"""

import ssl
from datetime import UTC, datetime
from functools import lru_cache
from importlib.util import find_spec

from ..host.syscalls import memfd_create
from ..run_files.keys import JobKeys

WITHOUT_TLS = "this node can neither send nor receive shards of checkpoints, so its local checkpoints get no replicas"
_INSTALL = "run `pip install 'cryptography>=41'` on every node"
_NOT_INSTALLED = f"TLS needs the package cryptography, which is not installed; {_INSTALL}"


class TlsUnavailable(Exception):
    """This process cannot use TLS. The message gives the reason and the fix."""


def missing_package() -> str | None:
    """Return a message if cryptography is not installed. This spares the time and the memory of its import."""
    try:
        is_installed = find_spec("cryptography") is not None
    except ImportError:
        is_installed = False
    if is_installed:
        return None
    return _NOT_INSTALLED


@lru_cache(maxsize=4)
def tls_context(keys: JobKeys, *, is_server: bool) -> ssl.SSLContext:
    """Return a context that connects only with peers that have `keys`. Raises TlsUnavailable, OSError."""
    try:
        authority, identity = _credentials(keys)
    except Exception as error:  # an old version, a broken installation and a restricted OpenSSL each raise their own
        broken = f"TLS needs the package cryptography, which fails with {type(error).__name__}: {error}; {_INSTALL}"
        raise TlsUnavailable(missing_package() or broken) from error
    if is_server:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.num_tickets = 0
    else:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False  # the certificate identifies the job, and not a host
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_verify_locations(cadata=authority.decode())
    # `ssl` loads a private key only from a path. This file is in no directory.
    with open(memfd_create("perdure-tls"), "wb") as file:
        file.write(identity)
        file.flush()
        context.load_cert_chain(f"/proc/self/fd/{file.fileno()}")
    return context


def _credentials(keys: JobKeys) -> tuple[bytes, bytes]:
    """Return the authority's certificate, and this process's certificate followed by its private key, in PEM."""
    # Imported here, because most processes never transfer a shard.
    from cryptography import x509
    from cryptography.hazmat.primitives.asymmetric.ec import SECP256R1, derive_private_key
    from cryptography.hazmat.primitives.hashes import SHA256
    from cryptography.hazmat.primitives.kdf.hkdf import HKDF
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

    seed = HKDF(SHA256(), length=32, salt=None, info=b"perdure shard transfer").derive(keys.client_secret.encode())
    key = derive_private_key(int.from_bytes(seed) // 2 + 1, SECP256R1())  # positive, and below the curve's order
    issuer = "CN=perdure job"

    def certificate(subject: str, serial_number: int) -> bytes:
        return (
            x509.CertificateBuilder()
            .subject_name(x509.Name.from_rfc4514_string(subject))
            .issuer_name(x509.Name.from_rfc4514_string(issuer))
            .public_key(key.public_key())
            .serial_number(serial_number)
            .not_valid_before(datetime(1970, 1, 1, tzinfo=UTC))
            .not_valid_after(datetime(9999, 12, 31, tzinfo=UTC))
            .add_extension(x509.BasicConstraints(ca=subject == issuer, path_length=None), critical=True)
            .sign(key, SHA256())
            .public_bytes(Encoding.PEM)
        )

    private_key = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    return certificate(issuer, 1), certificate("CN=perdure process", 2) + private_key
