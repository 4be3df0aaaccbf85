"""TLS 1.3 for the transfer of shards, with both ends authenticated by the job's keys.

A process trusts only certificates that derive from those keys (`certificates.py`). Their dates are not checked, so the
nodes' clocks do not matter.
"""

import ssl
from functools import lru_cache

from ..run_files.keys import JobKeys
from . import certificates

WITHOUT_TLS = (
    "this node cannot transfer shards, so its local checkpoints get no copies, and a restart on several nodes may be "
    "unable to use them"
)
_INSTALL = "run `pip install 'cryptography>=41'` on every node"
_NO_CHECK_TIME = 0x200000
"""OpenSSL's X509_V_FLAG_NO_CHECK_TIME."""


class TlsUnavailable(Exception):
    """This process cannot use TLS. The message gives the reason and the fix."""


@lru_cache(maxsize=4)
def tls_context(keys: JobKeys, *, is_server: bool) -> ssl.SSLContext:
    """Return a context that connects only with peers that have `keys`. Raises TlsUnavailable, OSError."""
    if is_server:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.num_tickets = 0
    else:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False  # the certificate identifies the job, and not a host
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags |= _NO_CHECK_TIME
    credentials = _credentials(keys)
    context.load_verify_locations(cadata=credentials.authority.decode())
    with certificates.memory_file(credentials.identity) as descriptor:
        context.load_cert_chain(f"/proc/self/fd/{descriptor}")
    return context


def _credentials(keys: JobKeys) -> certificates.Credentials:
    try:
        return certificates.credentials_of(keys)
    except Exception as error:  # an old version, a broken installation and a restricted OpenSSL each raise their own
        raise TlsUnavailable(f"TLS needs the package cryptography ({error}); {_INSTALL}") from error
