"""The S3 fixture isolates its clients, and the proxy injects the faults that it claims to."""

import socket
import sys
from concurrent.futures import ThreadPoolExecutor

import obstore
import pytest
from obstore.exceptions import AlreadyExistsError, BaseError

from ..warm import run_warm


@pytest.fixture
def store(s3):
    return obstore.store.from_url(s3.url, retry_config={"max_retries": 0})


@pytest.mark.netns
def test_the_test_and_its_warm_processes_have_only_loopback(request):
    command = [sys.executable, "-c", "import os; print(os.readlink('/proc/self/ns/net'))"]
    outside = run_warm(command, torch=False).stdout
    request.getfixturevalue("s3")
    assert [name for _, name in socket.if_nameindex()] == ["lo"]
    assert run_warm(command, torch=False).stdout not in ("", outside)


def test_errors_lost_replies_and_outages(s3, store):
    for code in ("SlowDown", "ExpiredToken"):
        s3.proxy.refuse(code, times=1)
        with pytest.raises(BaseError, match=code):
            store.put("refused", b"1")
    s3.proxy.lose_reply()
    with pytest.raises(BaseError):
        store.put("lost", b"2")
    s3.proxy.down()
    with pytest.raises(BaseError):
        store.put("down", b"3")
    s3.proxy.up()
    s3.proxy.throttle(1 << 20)
    store.put("slow", bytes(100_000))
    assert (s3.keys(), s3.get("lost"), s3.get("slow")) == (["lost", "slow"], b"2", bytes(100_000))


def test_held_uploads(s3, store):
    held = s3.proxy.hold("PUT", "partNumber=2")
    with ThreadPoolExecutor() as pool:
        upload = pool.submit(store.put, "a/large", bytes(11 << 20))
        held.wait()
        seen = s3.keys(), s3.unfinished_uploads()
        held.release()
        upload.result()
    assert (seen, s3.keys(), store.head("a/large")["size"]) == (([], ["a/large"]), ["a/large"], 11 << 20)


def test_conditions_and_pages(s3, store):
    for key in "abc":
        s3.put(key, b"old")
    with pytest.raises(AlreadyExistsError):
        store.put("a", b"new", mode="create")
    s3.proxy.drop_conditions()
    store.put("a", b"new", mode="create")
    assert s3.get("a") == b"new"
    pages = s3.proxy.limit_pages(1)
    assert [each["path"] for each in store.list().collect()] == ["a", "b", "c"]
    assert pages.hits >= 3
