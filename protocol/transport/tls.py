"""TLS 1.3 for the transfer of shards, with both ends authenticated by the job's keys.

Each process derives the same Ed25519 key and self-signed certificate from the job's keys, presents that certificate,
and trusts no other. So nothing else has to be distributed or stored. The certificate is valid at all times, so the
nodes' clocks do not matter.
"""

import ssl
from datetime import UTC, datetime
from functools import lru_cache

from ..host.syscalls import memfd_create
from ..run_files.keys import JobKeys


@lru_cache(maxsize=4)
def tls_context(keys: JobKeys, *, is_server: bool) -> ssl.SSLContext:
    """Return a context that connects only with peers that have `keys`."""
    if is_server:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.num_tickets = 0
    else:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False  # the certificate identifies the job, and not a host
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.verify_mode = ssl.CERT_REQUIRED
    certificate, private_key = _credentials(keys)
    context.load_verify_locations(cadata=certificate.decode())
    # `ssl` loads a private key only from a path. This file is in no directory.
    with open(memfd_create("perdure-tls"), "wb") as file:
        file.write(certificate + private_key)
        file.flush()
        context.load_cert_chain(f"/proc/self/fd/{file.fileno()}")
    return context


def _credentials(keys: JobKeys) -> tuple[bytes, bytes]:
    """Return the job's certificate and its private key, in PEM."""
    # Imported here, because most processes never transfer a shard.
    from cryptography import x509
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
    from cryptography.hazmat.primitives.hashes import SHA256
    from cryptography.hazmat.primitives.kdf.hkdf import HKDF
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

    seed = HKDF(SHA256(), length=32, salt=None, info=b"perdure shard transfer").derive(keys.client_secret.encode())
    key = Ed25519PrivateKey.from_private_bytes(seed)
    name = x509.Name.from_rfc4514_string("CN=perdure job")
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(1)
        .not_valid_before(datetime(1970, 1, 1, tzinfo=UTC))
        .not_valid_after(datetime(9999, 12, 31, tzinfo=UTC))
        .sign(key, algorithm=None)
    )
    return certificate.public_bytes(Encoding.PEM), key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
