"""Creates obstore's clients, and turns their errors into OSError.

Rules:
- obstore is imported with the first request, so jobs that save to a directory do not need it.
- The user's variables, such as AWS_ENDPOINT_URL or AWS_TIMEOUT, take precedence over the defaults here.
- obstore repeats a request after throttling, a server error or a lost connection, with a growing random delay.
- A failure gets an error number of the matching class in `protocol/host/files.py`. An unknown one counts as an outage.
- obstore renews the credentials of roles. After a refusal the clients are created again, which rereads the key files.
- No text from the store or from obstore is passed on, because it can quote the signed request, with a key's ID, a
  session token or a SAS token. A message consists of the HTTP status, the service's error code, the host and fixed
  phrases.
"""

import configparser
import errno
import os
import re
from collections.abc import Callable, Mapping
from datetime import timedelta
from enum import Enum
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from ...protocol.host.limited_reads import FileTooLarge

ENDPOINT_VARIABLES = ("AWS_ENDPOINT", "AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3")


class Purpose(Enum):
    """What a client is for. The value is how long it repeats a request, and the timeout of each try, in seconds."""

    REQUEST = 10, 120
    """Reads, listings and small writes. Their callers have deadlines, and try again by themselves."""
    UPLOAD = 120, 600
    """Parts of a large file, whose upload would otherwise start again from its first byte."""
    FAST_UPLOAD = 120, 30
    """The same, but a part that gets no answer is sent again. On a slow connection no part arrives in time."""
    ONCE = 0, 30
    """Conditional writes, which the caller repeats after it has checked that they are still allowed."""


_SILENCE = "30s"
"""How long the reply to a `Purpose.REQUEST` may make no progress."""
_PROFILE_TTL = timedelta(minutes=5)
_PREFIXES = {"s3": "AWS", "s3a": "AWS", "gs": "GOOGLE"}
_OPTIONS = (
    *("allow_http", "allow_invalid_certificates", "connect_timeout", "read_timeout", "timeout", "http1_only"),
    *("http2_only", "pool_idle_timeout", "pool_max_idle_per_host", "proxy_url", "proxy_ca_certificate"),
    *("proxy_excludes", "randomize_addresses", "user_agent"),
)
_AWS_CREDENTIALS = ("AWS_ACCESS_KEY_ID", "AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_SKIP_SIGNATURE")
_AWS_SIGNING = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN", "AWS_REGION")
_AWS_CONTAINER = ("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", "AWS_CONTAINER_CREDENTIALS_FULL_URI")
_NO_CREDENTIALS = "no credentials were found; set the provider's variables, such as AWS_ACCESS_KEY_ID, on every node"
_REFUSED = "check the credentials, and that they may list, read, write and delete there"
_UNSUPPORTED = "the store does not support this request"
_STATUS = re.compile(r"status(?: code)?: (\d{3})\b")
_CODE = re.compile(r"(?:<Code>|\(code: )([A-Za-z]{1,60})[<)]")
"""The second form is that of a key which a successful request has failed to delete."""
_HOST = re.compile(r"Error performing [A-Z]+ https?://([\w.:-]+)/")
_URL_PATH = re.compile(r"(://[^/\s]*)/\S*")
"""The path has the user's own words, which must not be taken for those of the error."""
_NO_BUCKET = ("NoSuchBucket", "ContainerNotFound")
_ARCHIVED = ("InvalidObjectState", "BlobArchived", "BlobBeingRehydrated")
_MISCONFIGURED = {
    "169.254.169.254": _NO_CREDENTIALS,
    "metadata.google.internal": _NO_CREDENTIALS,
    "account must be specified": "the storage account is unknown; set AZURE_STORAGE_ACCOUNT_NAME",
    "missing secretaccesskey": "AWS_ACCESS_KEY_ID is set, and AWS_SECRET_ACCESS_KEY is not",
    "missing accesskeyid": "AWS_SECRET_ACCESS_KEY is set, and AWS_ACCESS_KEY_ID is not",
    "service account": "the credentials file cannot be used; it must be that of a service account's key or of a user",
    "redirect": "the bucket is in another region; set AWS_REGION",
    "certificate": "the store's TLS certificate is not trusted",
    "badscheme": "the endpoint must be an https:// URL, unless AWS_ALLOW_HTTP is true",
}
"""What to report if the text of an error without a code contains the key. The user must correct these."""
_OUTAGES = {
    "token request": "the credentials could not be exchanged for a token",
    "connection refused": "the connection was refused",
    "dns error": "the store's host name cannot be resolved",
    "unreachable": "the network is unreachable",
    "timedout": "the store has not answered in time",
    "timed out": "the store has not answered in time",
    "error sending request": "the connection failed",
    "body": "the reply was cut off",
}
"""The same for the errors that may pass."""

_clients: dict[tuple[object, ...], Any] = {}
_first_pid = 0
"""The process that has started obstore's threads, which a fork does not copy."""


class StoreError(OSError):
    """A request to an object store has failed. `errno` is in `TRANSIENT` if a later one may succeed."""

    def __str__(self) -> str:
        return f"{self.filename}: {self.strerror}" if self.filename else str(self.strerror)


def request[T](root: str, url: str, send: Callable[[Any], T], purpose: Purpose = Purpose.REQUEST) -> T:
    """Call `send` with the client of the bucket `root`. url: the subject of an error message.

    Raises:
        FileNotFoundError: The object does not exist.
        FileExistsError: The condition of a write does not hold.
        StoreError: Any other failure.
    """
    client = None
    try:
        client = _client(root, purpose)
        return send(client)
    except FileTooLarge:
        raise
    except StoreError as error:
        failure: OSError = StoreError(error.errno, error.strerror, url)
    except BaseException as error:
        if not isinstance(error, Exception) and type(error).__name__ != "PanicException":
            raise
        failure = _translated(error, url)
        if client is None and failure.errno == errno.EIO:
            failure = StoreError(errno.EINVAL, f"the store's settings are invalid ({type(error).__name__})", url)
    if failure.errno in (errno.EKEYREJECTED, errno.ENXIO):
        _clients.clear()
    raise failure  # outside the handler, so that no traceback shows the original error


def _translated(error: BaseException, url: str) -> OSError:
    kind = type(error).__name__
    text = str(error)
    status, code, host = (found[1] if (found := pattern.search(text)) else "" for pattern in (_STATUS, _CODE, _HOST))
    if isinstance(error, FileNotFoundError) and code not in _NO_BUCKET:
        return FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), url)
    if kind in ("AlreadyExistsError", "PreconditionError") and status != "409":  # a conflict has many causes
        return FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), url)
    if status or code:
        number, problem = _classify_answer(status, code)
    else:
        number, problem = _classify_text(_URL_PATH.sub(r"\1", text).lower(), kind)
    if host and number in (errno.EKEYREJECTED, errno.ENXIO):
        problem = _MISCONFIGURED.get(host, f"{problem} (host: {host})")
    return StoreError(number, problem, url)


def _classify_answer(status: str, code: str) -> tuple[int, str]:
    """Return the error number and the message for an HTTP status and a service's error code. One may be empty."""
    answer = " ".join(filter(None, ("the store answered", status, code)))
    if code in _NO_BUCKET:
        return errno.ENXIO, f"the bucket does not exist ({code})"
    if code in _ARCHIVED:
        return errno.ENOMEDIUM, f"it is archived ({code}), and must be restored in the store"
    is_expired = "Token" in code or (status == "400" and not code)  # the reply to a HEAD request has no code
    if status in ("401", "403") or code == "AccessDenied" or is_expired:
        return errno.EKEYREJECTED, f"{answer}; {_REFUSED}"
    if status == "501":
        return errno.EOPNOTSUPP, _UNSUPPORTED
    if status.startswith(("3", "4")) and status not in ("408", "409", "429", "499") and code != "RequestTimeout":
        return errno.ENXIO, answer
    return errno.EIO, answer


def _classify_text(text: str, kind: str) -> tuple[int, str]:
    """Return the error number and the message for a failure without an answer. kind: the exception's class."""
    if kind in ("NotImplementedError", "NotSupportedError"):
        return errno.EOPNOTSUPP, _UNSUPPORTED
    for number, phrases in ((errno.ENXIO, _MISCONFIGURED), (errno.EIO, _OUTAGES)):
        for part, phrase in phrases.items():
            if part in text:
                return number, phrase
    return errno.EIO, f"the request failed ({kind})"


def _client(root: str, purpose: Purpose) -> Any:
    global _first_pid
    _first_pid = _first_pid or os.getpid()
    if _first_pid != os.getpid():
        raise StoreError(errno.EDEADLK, "obstore cannot be used after a fork; start this process with spawn")
    prefix = _PREFIXES.get(root.partition(":")[0], "AZURE")
    variables = {name: value for name, value in os.environ.items() if name.startswith(prefix)}
    key = (root, purpose, *variables.items())
    if (client := _clients.get(key)) is None:
        client = _clients[key] = _new_client(root, purpose, prefix, variables)
    return client


def _new_client(root: str, purpose: Purpose, prefix: str, variables: dict[str, str]) -> Any:
    if find_spec("obstore") is None:
        raise StoreError(errno.ENOPKG, "object stores need the package obstore: pip install 'perdure[obstore]'")
    _check_variables(variables)
    retry_s, timeout_s = purpose.value
    defaults = {"timeout": f"{timeout_s}s"} | ({"read_timeout": _SILENCE} if purpose is Purpose.REQUEST else {})
    if any(value.startswith("http://") for name, value in variables.items() if "ENDPOINT" in name):
        defaults["allow_http"] = "true"
    # These options replace all that obstore would take from the environment.
    given = {name: value for name in _OPTIONS if (value := variables.get(f"{prefix}_{name.upper()}"))}
    backoff = {"init_backoff": timedelta(seconds=0.1), "max_backoff": timedelta(seconds=5), "base": 2}
    retries = {"backoff": backoff, "max_retries": 2 * retry_s, "retry_timeout": timedelta(seconds=retry_s)}
    options: dict[str, Any] = {"config": {}, "client_options": defaults | given, "retry_config": retries}
    if prefix == "AWS":
        _add_aws_profile(options, root.partition("://")[2], variables)
    return import_module("obstore.store").from_url(root, **options)


def _check_variables(variables: dict[str, str]) -> None:
    """Refuse the typing errors at which obstore panics. The messages leave out the values, which may be secret."""
    for name, value in variables.items():
        if name in ENDPOINT_VARIABLES and value and not value.lower().startswith(("http://", "https://")):
            raise StoreError(errno.EINVAL, f"{name} must begin with https:// or http://")
        if name in (*ENDPOINT_VARIABLES, *_AWS_SIGNING) and value != value.strip():
            raise StoreError(errno.EINVAL, f"{name} begins or ends with a line break or a space; remove it")


def _add_aws_profile(options: dict[str, Any], bucket: str, variables: dict[str, str]) -> None:
    """Add what the profile of the AWS CLI has and the variables lack: the address, certificates and credentials."""
    name = variables.get("AWS_PROFILE") or "default"
    profile = read_profile(variables)
    config = options["config"] = address_of(bucket, profile, variables)
    if config.get("endpoint", "").startswith("http://"):
        options["client_options"].setdefault("allow_http", "true")
    if bundle := variables.get("AWS_CA_BUNDLE") or profile.get("ca_bundle"):
        if not os.path.isfile(bundle := os.path.expanduser(bundle)):
            raise StoreError(errno.EINVAL, f"AWS_CA_BUNDLE or the profile's ca_bundle names {bundle}, which is no file")
        options["client_options"]["root_certificate"] = Path(bundle).read_bytes()
    if any(map(variables.get, _AWS_CREDENTIALS)):
        return
    if any(key.startswith(("sso_", "role_arn", "credential_process", "login_session")) for key in profile):
        if find_spec("boto3") is None:
            raise StoreError(errno.ENOPKG, f"the AWS profile {name} needs the package boto3: pip install boto3")
        options["credential_provider"] = import_module("obstore.auth.boto3").Boto3CredentialProvider(ttl=_PROFILE_TTL)
    elif "aws_access_key_id" in profile:
        keys = ("aws_access_key_id", "aws_secret_access_key", "aws_session_token")
        config |= {key: profile[key] for key in keys if key in profile}
    elif variables.get("AWS_PROFILE") and not profile:
        raise StoreError(errno.EKEYREJECTED, f"AWS_PROFILE names {name}, which is not in ~/.aws/credentials or config")
    elif variables.get("AWS_EC2_METADATA_DISABLED", "").lower() == "true" and not variables.keys() & _AWS_CONTAINER:
        raise StoreError(errno.EKEYREJECTED, _NO_CREDENTIALS)  # obstore ignores that variable


def read_profile(variables: Mapping[str, str]) -> dict[str, str]:
    """Return the AWS CLI's selected profile, which obstore does not read. Its settings for S3 override the others."""
    name = variables.get("AWS_PROFILE") or "default"
    config = _read_file(variables.get("AWS_CONFIG_FILE", "~/.aws/config"))
    credentials = _read_file(variables.get("AWS_SHARED_CREDENTIALS_FILE", "~/.aws/credentials"))
    profile = config.get(f"profile {name}", {}) | credentials.get(name, {})
    if name == "default":
        profile = config.get(name, {}) | profile
    for section in (profile, config.get(f"services {profile.get('services')}", {})):
        for line in section.get("s3", "").splitlines():
            key, _, value = line.partition("=")
            profile[key.strip()] = value.strip()
    return profile


def _read_file(path: str) -> dict[str, dict[str, str]]:
    parser = configparser.RawConfigParser(strict=False)
    parser.read(os.path.expanduser(path))
    return {name: dict(parser[name]) for name in parser.sections()}


def address_of(bucket: str, profile: Mapping[str, str], variables: Mapping[str, str]) -> dict[str, Any]:
    """Return obstore's settings for the profile's region and endpoint, unless variables give them."""
    config: dict[str, Any] = {}
    if "region" in profile and not {"AWS_REGION", "AWS_DEFAULT_REGION"} & variables.keys():
        config["region"] = profile["region"]
    ignores = variables.get("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS", profile.get("ignore_configured_endpoint_urls", ""))
    if not profile.get("endpoint_url") or ignores.lower() == "true" or any(map(variables.get, ENDPOINT_VARIABLES)):
        return config
    config["endpoint"] = profile["endpoint_url"]
    if profile.get("addressing_style") == "virtual":
        config["endpoint"] = profile["endpoint_url"].replace("://", f"://{bucket}.", 1)
        config["virtual_hosted_style_request"] = True
    return config
