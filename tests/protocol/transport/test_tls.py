"""TLS works under a restrictive policy of OpenSSL, and whatever the nodes' clocks show."""

import os
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime

from cryptography import x509

from perdure.protocol.run_files.keys import new_keys
from perdure.protocol.transport.tls import tls_context

FIPS_LIKE_POLICY = """
openssl_conf = init
[init]
ssl_conf = ssl
[ssl]
system_default = policy
[policy]
SignatureAlgorithms = ECDSA+SHA256:rsa_pss_rsae_sha256
Groups = secp256r1
"""
HANDSHAKE = """
import socket
from concurrent.futures import ThreadPoolExecutor
from perdure.protocol.run_files.keys import new_keys
from perdure.protocol.transport.tls import tls_context

keys = new_keys()
client, server = socket.socketpair()
with ThreadPoolExecutor() as pool:
    accepted = pool.submit(tls_context(keys, is_server=True).wrap_socket, server, server_side=True)
    with tls_context(keys, is_server=False).wrap_socket(client):
        assert accepted.result().getpeercert()
"""


def test_both_ends_authenticate_under_a_fips_policy(tmp_path):
    (tmp_path / "policy.cnf").write_text(FIPS_LIKE_POLICY)
    env = os.environ | {"OPENSSL_CONF": str(tmp_path / "policy.cnf")}
    subprocess.run([sys.executable, "-c", HANDSHAKE], env=env, check=True, timeout=120)


def test_the_dates_of_a_certificate_do_not_matter(monkeypatch):
    valid_from = x509.CertificateBuilder.not_valid_before
    monkeypatch.setattr(
        x509.CertificateBuilder, "not_valid_before", lambda self, _: valid_from(self, datetime(9000, 1, 1))
    )
    keys = new_keys()
    client, server = socket.socketpair()
    with ThreadPoolExecutor() as pool:
        accepted = pool.submit(tls_context(keys, is_server=True).wrap_socket, server, server_side=True)
        with tls_context(keys, is_server=False).wrap_socket(client), accepted.result() as end:
            assert "9000" in end.getpeercert()["notBefore"]
