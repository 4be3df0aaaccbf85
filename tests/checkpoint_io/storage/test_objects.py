"""Requests to a real S3 server, through a proxy that fails like the real service."""

import errno
import os
import traceback

import pytest

from perdure.checkpoint_io.storage import client, objects
from perdure.checkpoint_io.storage.commits.marker import sweep
from perdure.checkpoint_io.storage.location import location_of, storage
from perdure.protocol.host.files import TRANSIENT
from perdure.protocol.host.memory import AvailableMemory

from ...s3.server import KEY, SECRET

LARGE = os.urandom(1 << 20) * 33


@pytest.fixture
def root(s3, monkeypatch):
    monkeypatch.setattr(objects, "FIRST_PAUSE_S", 0.001)
    return location_of(f"{s3.url}/run")


def chunks():
    return (LARGE[at : at + objects.PART] for at in range(0, len(LARGE), objects.PART))


@pytest.mark.parametrize("kind", ["directory", "bucket"])
def test_both_kinds_of_storage_behave_alike(root, tmp_path, kind):
    folder = (root if kind == "bucket" else tmp_path) / "a b%20ü#"
    assert storage(folder).check() is None
    storage(folder / "one").write(b"0123456789", replace=False)
    with pytest.raises(FileExistsError):
        storage(folder / "one").write(b"other", replace=False)
    with pytest.raises(ZeroDivisionError):
        storage(folder / "one").write(b"other", guard=lambda: 1 / 0)
    with storage(folder / "two").new_file() as file:
        file.write(b"new")
        assert not (folder / "two").exists()
    opened = storage(folder / "one").open()
    assert (opened.size, opened.read_at(3, 2), opened.read_at(9, 8), opened.read_at(1, 10)) == (10, b"234", b"89", b"")
    assert (storage(folder).names(), (folder / "two").read_bytes()) == (["one", "two"], b"new")
    storage(folder / "two").remove()
    with pytest.raises(FileNotFoundError):
        storage(folder / "two").stat()
    assert storage(folder).check_space(1) is None
    storage(folder / "note").write_note("/new home")
    assert storage(folder / "note").read_note() == "/new home"
    assert storage(folder).changed_at(witness="one") >= storage(folder / "one").stat().modified
    assert (folder.exists(), storage(folder).delete(), folder.exists()) == (True, [], False)


def test_a_url_never_becomes_a_directory():
    with pytest.raises(TypeError):
        os.makedirs(location_of("s3://bucket/run"))


def test_listings_have_all_pages_and_no_neighbours(s3, root):
    for key in ("run/a", "run/b/1", "run/b/2", "run/c", "run/d/1", "run2/e"):
        s3.put(key, b"")
    pages = s3.proxy.limit_pages(1)
    assert (root.names(), sorted(root.files())) == (["a", "b", "c", "d"], ["a", "b/1", "b/2", "c", "d/1"])
    assert pages.hits >= 9


@pytest.mark.parametrize("fault", ["SlowDown", "InternalError", "ConditionalRequestConflict", "lost"])
def test_a_conditional_write_is_repeated_and_does_not_lose_against_itself(s3, root, fault):
    for data in (b"created", b"replaced"):
        version = (root / "commit").read_versioned()[1] if data == b"replaced" else None
        rule = s3.proxy.lose_reply() if fault == "lost" else s3.proxy.refuse(fault, "PUT", times=2)
        (root / "commit").swap(data, version)
        assert (s3.get("run/commit"), rule.hits > 0) == (data, True)
    with pytest.raises(FileExistsError):
        (root / "commit").swap(b"late", version)


def test_the_guard_is_asked_before_each_try(s3, root):
    refused = s3.proxy.refuse("SlowDown", "PUT", times=1)
    tries_before_guard = []

    class Replaced(Exception):
        pass

    def allow_only_the_first_try():
        tries_before_guard.append(refused.hits)
        if refused.hits:
            raise Replaced

    with pytest.raises(Replaced):
        (root / "commit").swap(b"data", None, allow_only_the_first_try)
    assert tries_before_guard == [0, 1]
    assert s3.keys() == []


def test_parts_are_uploaded_in_parallel_through_throttling_and_lost_replies(s3, root):
    first = s3.proxy.hold("PUT", "partNumber=1")
    faults = [s3.proxy.refuse("SlowDown", "PUT", "partNumber=2", times=2), s3.proxy.lose_reply("POST", "uploadId")]

    def feed():
        yield from chunks()
        faults[0].wait(2)  # the second part is under way while the first is held
        first.release()

    (root / "large").upload(feed(), len(LARGE), is_new=True)
    assert (s3.get("run/large") == LARGE, faults[1].hits) == (True, 1)


def test_a_cancelled_upload_leaves_nothing(s3, root):
    def feed():
        yield LARGE[: objects.PART]
        raise InterruptedError("cancelled")

    with pytest.raises(InterruptedError, match="cancelled"):
        (root / "large").upload(feed(), len(LARGE))
    assert (s3.keys(), s3.unfinished_uploads()) == ([], [])


@pytest.mark.parametrize(("free", "transfers"), [(0, 1), (1 << 30, 3), (1 << 40, 8)])
def test_the_free_memory_limits_the_parallel_requests(monkeypatch, free, transfers):
    monkeypatch.setattr(objects, "room", lambda: AvailableMemory(free, "the test"))
    assert objects.transfers_at_once() == transfers


def test_the_start_detects_a_store_that_ignores_conditions(s3, root):
    for skip, what in ((0, "had to be absent"), (2, "version had changed")):
        rule = s3.proxy.drop_conditions(skip=skip)
        assert what in root.check()
        rule.release()
    assert (root.check(), s3.keys()) == (None, [])


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ({"AWS_SECRET_ACCESS_KEY": "wrong-secret"}, "403 SignatureDoesNotMatch; check the credentials"),
        ({"AWS_ACCESS_KEY_ID": "wrong-id"}, "403 InvalidAccessKeyId"),
        ({"AWS_ACCESS_KEY_ID": "wrong-id\n"}, "AWS_ACCESS_KEY_ID begins or ends with a line break"),
        ({"AWS_ENDPOINT_URL": "127.0.0.1:1"}, "AWS_ENDPOINT_URL must begin with https://"),
        ({"AWS_SESSION_TOKEN": "wrong-token"}, "check the credentials"),
        ({"AWS_ACCESS_KEY_ID": None, "AWS_SECRET_ACCESS_KEY": None}, "no credentials were found"),
        ({"AWS_SECRET_ACCESS_KEY": None}, "AWS_SECRET_ACCESS_KEY is not"),
        ({"AWS_ACCESS_KEY_ID": None, "AWS_PROFILE": "absent"}, "AWS_PROFILE names absent"),
    ],
)
def test_wrong_credentials_give_one_line_without_them(root, monkeypatch, variables, expected):
    for name, value in variables.items():
        monkeypatch.setenv(name, value) if value else monkeypatch.delenv(name)
    assert expected in root.check()
    with pytest.raises(OSError, match=str(root)) as raised:
        (root / "file").write(b"")
    shown = root.check() + "".join(traceback.format_exception(raised.value, limit=0))
    assert [each for each in (KEY, SECRET, "wrong-") if each in shown] == []
    assert ("\n" in root.check(), raised.value.__context__) == (False, None)


def test_a_missing_bucket_is_not_an_empty_one(s3):
    root = location_of("s3://no-such-bucket/run")
    host = s3.proxy.endpoint.removeprefix("http://")
    assert root.check() == f"cannot list {root}: the bucket does not exist (NoSuchBucket) (host: {host})"
    with pytest.raises(client.StoreError):
        (root / "file").read_bytes()


def test_renewed_credentials_are_read_from_the_profile(s3, root, monkeypatch, tmp_path):
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    monkeypatch.delenv("AWS_ALLOW_HTTP")
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(file := tmp_path / "credentials"))
    file.write_text(f"[default]\naws_access_key_id = {KEY}\naws_secret_access_key = expired\n")
    with pytest.raises(OSError, match="403") as raised:
        (root / "file").write(b"1")
    file.write_text(file.read_text().replace("expired", SECRET))
    (root / "file").write(b"1")
    s3.proxy.refuse("ExpiredToken", times=1)
    with pytest.raises(OSError, match="ExpiredToken") as expired:
        (root / "file").read_bytes()
    assert raised.value.errno == expired.value.errno == errno.EKEYREJECTED in TRANSIENT
    (root / "file").stat()
    file.write_text(file.read_text().replace(KEY, "renewed"))
    s3.proxy.refuse("ExpiredToken", "HEAD", times=1)  # that reply has no body, and an upload begins with such a request
    for status in ("400", "403"):
        with pytest.raises(OSError, match=status):
            (root / "file").stat()


@pytest.mark.parametrize("url", ["gs://bucket/run", "az://container/run"])
def test_other_services_get_requests_and_their_errors_hide_the_token(s3, monkeypatch, tmp_path, url):
    account = f'{{"gcs_base_url": "{s3.proxy.endpoint}", "disable_oauth": true, "client_email": "", '
    variables = {"GOOGLE_SERVICE_ACCOUNT_KEY": account + '"private_key": "", "private_key_id": ""}'}
    variables |= {"GOOGLE_ALLOW_HTTP": "true", "AZURE_STORAGE_ACCOUNT_NAME": "account", "HOME": str(tmp_path)}
    variables |= {"AZURE_STORAGE_ENDPOINT": s3.proxy.endpoint, "AZURE_STORAGE_SAS_KEY": "sv=1&sig=dummy-signature"}
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    refused = s3.proxy.refuse("AccessDenied")
    problem = location_of(url).check()
    assert (refused.hits, "403 AccessDenied" in problem, "dummy" in problem) == (1, True, False), problem


def test_two_schemes_of_one_service_name_the_same_place(tmp_path):
    place = location_of("s3://bucket/run")
    assert place.is_same(location_of("s3a://bucket/run"))
    for other in ("s3://bucket/run2", "gs://bucket/run", str(tmp_path)):
        assert not place.is_same(storage(location_of(other)))


def test_a_sweep_removes_a_test_object_only_when_it_is_old(root, monkeypatch):
    for name in (f"{objects.TRIAL}1", "other"):
        (root / name).write(b"")
    sweep.sweep(root, None)
    assert len(root.names()) == 2
    monkeypatch.setattr(sweep, "TRIAL_KEPT_S", -600.0)
    sweep.sweep(root, None)
    assert root.names() == ["other"]
