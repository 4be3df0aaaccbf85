"""The ways in which real stores differ and fail: classes of errors, ETags, stalled parts, and the AWS CLI's files."""

import errno
import os

import pytest

from perdure.checkpoint_io.storage import client, objects
from perdure.checkpoint_io.storage.client import Purpose, StoreError
from perdure.checkpoint_io.storage.commits.marker import shard
from perdure.checkpoint_io.storage.commits.shard import ByteMemory, ShardRequest
from perdure.checkpoint_io.storage.location import location_of, storage
from perdure.protocol.host.directory_trial import Outage
from perdure.protocol.host.files import TRANSIENT


@pytest.fixture
def root(s3, monkeypatch):
    monkeypatch.setattr(objects, "FIRST_PAUSE_S", 0.001)
    return location_of(f"{s3.url}/run")


def test_the_test_at_a_start_separates_outages_from_refusals(s3, root):
    outages = ["SlowDown", "InternalError", "RequestTimeout", "ConditionalRequestConflict"]
    for code in [*outages, "AccessDenied", "ExpiredToken", "InvalidRequest", "PreconditionFailed"]:
        rule = s3.proxy.refuse(code, "PUT")
        problem = root.check()
        rule.release()
        assert (bool(problem), isinstance(problem, Outage)) == (True, code in outages), problem
    assert not isinstance(location_of("s3://no-such-bucket/run").check(), Outage)


def test_a_refused_connection_is_an_outage_whatever_the_path_is_called(s3, root, monkeypatch):
    monkeypatch.setattr(Purpose.REQUEST, "_value_", (0, 120))
    s3.proxy.down()
    problem = (root / "certificate-redirect").check()
    assert (isinstance(problem, Outage), problem.endswith("the connection was refused")) == (True, True), problem


@pytest.mark.parametrize(("number", "is_outage"), [(errno.ESTALE, True), (errno.ESHUTDOWN, True), (errno.EROFS, False)])
def test_the_test_of_a_directory_does_the_same(tmp_path, monkeypatch, number, is_outage):
    def fail(descriptor):
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(os, "fsync", fail)
    problem = storage(tmp_path).check()
    assert (os.strerror(number) in problem, isinstance(problem, Outage)) == (True, is_outage)


@pytest.mark.parametrize("code", ["InvalidObjectState", "BlobArchived"])
def test_an_archived_object_is_named_and_not_awaited(s3, root, code):
    s3.proxy.refuse(code)
    with pytest.raises(StoreError, match=rf"archived \({code}\)") as raised:
        (root / "old").read_bytes()
    assert raised.value.errno not in TRANSIENT


def test_a_denied_deletion_inside_a_successful_reply_is_named(s3, root):
    error = b"<Error><Key>run/a</Key><Code>AccessDenied</Code><Message>Denied</Message></Error>"
    s3.proxy.answer(b"<DeleteResult>" + error + b"</DeleteResult>", "POST", "delete")
    with pytest.raises(StoreError, match="AccessDenied; check the credentials"):
        root.unlink_all(["a", "b"])


def test_a_store_that_wants_unquoted_etags_is_used_and_still_enforces_conditions(s3, root):
    s3.proxy.refuse_quoted_etags()
    assert root.check() is None
    s3.proxy.requests.clear()
    s3.put("run/record", b"first")
    version = (root / "record").read_versioned()[1]
    (root / "record").swap(b"second", version)
    with pytest.raises(FileExistsError):
        (root / "record").swap(b"late", version)
    assert [request.status for request in s3.proxy.requests if request.method == "PUT"] == [200, 412]


@pytest.mark.parametrize("retry_s", [120, 0], ids=["stalled", "slow"])
def test_a_part_without_an_answer_is_sent_again(s3, root, monkeypatch, retry_s):
    """With no time to repeat the part, the short timeout fails the upload, as on a slow connection."""
    window_s, timeout_s = Purpose.FAST_UPLOAD.value
    assert 3 * timeout_s < window_s
    monkeypatch.setattr(Purpose.FAST_UPLOAD, "_value_", (retry_s, 2))
    monkeypatch.setattr(objects, "PART", 5 << 20)
    monkeypatch.setattr(shard, "_slow_files", set())
    monkeypatch.setattr(shard, "FAST_S", 600.0)
    held = s3.proxy.hold("PUT", "partNumber=2", times=1)
    data = os.urandom(1 << 20) * 6
    shard.write_shard(root, ShardRequest(0, [ByteMemory(data)], lambda files: b"sidecar", lambda: None, bool, False))
    assert (held.hits, s3.get("run/__0_0.distcp") == data) == (1, True)
    assert shard._slow_files == set(), "the next upload has the short timeout again"


# ---- ~/.aws/config ----------------------------------------------------------------------------------------------


@pytest.fixture
def profile(s3, monkeypatch, tmp_path):
    """Return a function that writes the file. The keys stay in the environment, and the endpoint leaves it."""
    for name in ("AWS_ENDPOINT_URL", "AWS_ALLOW_HTTP", "AWS_REGION"):
        monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_STS_REGIONAL_ENDPOINTS", "regional")
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
    return lambda text: (tmp_path / "config").write_text(text.replace("URL", s3.proxy.endpoint))


def config_of(root):
    """Return the settings of the bucket's client, without sending a request."""
    return client.request(root.root, str(root), lambda store: store.config)


@pytest.mark.parametrize(
    "text",
    [
        "endpoint_url = URL",
        "endpoint_url = http://127.0.0.1:1\nservices = own\n[services own]\ns3 =\n  endpoint_url = URL",
    ],
)
def test_the_profile_gives_the_endpoint_and_region_beside_keys_in_the_environment(s3, root, profile, text):
    profile(f"[default]\nregion = us-east-1\n{text}\n")
    assert (config_of(root).get("endpoint"), config_of(root).get("region")) == (s3.proxy.endpoint, "us-east-1")
    assert root.check() is None


def test_a_variable_overrides_the_profile(s3, root, profile, monkeypatch):
    profile("[profile own]\nendpoint_url = https://localhost:1\ns3 =\n  addressing_style = virtual\n")
    monkeypatch.setenv("AWS_PROFILE", "own")
    assert config_of(root)["endpoint"] == f"https://{s3.name}.localhost:1"
    monkeypatch.setenv("AWS_ENDPOINT_URL", s3.proxy.endpoint)
    assert root.check() is None


def test_a_profile_that_cannot_be_used_is_no_outage(root, profile, tmp_path):
    for text, expected in (("no section", "settings are invalid"), (f"[default]\nca_bundle = {tmp_path}", "no file")):
        profile(f"{text}\nendpoint_url = URL\n")
        with pytest.raises(StoreError, match=expected) as raised:
            config_of(root)
        assert raised.value.errno not in TRANSIENT
