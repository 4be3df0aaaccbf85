"""Secrets leave a text, and all else stays."""

import pytest

from perdure.controller.core.state.script_errors import is_file_server_error
from perdure.protocol.faults import DeviceError, Fault, FaultKind
from perdure.protocol.host.credentials import masked_text, secret_variables
from perdure.protocol.messages.masking import masked

TOKEN = "hf_0123456789abcdef"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("for url: https://host/a.tar?X-Amz-Signature=5f0e&b=1", "for url: https://host/a.tar?***"),
        ("'https://host/a?se=2027-01-01T00:00:00Z&sig=ab': denied", "'https://host/a?***': denied"),
        ("(see s3://bucket/a?token).", "(see s3://bucket/a?***)."),
        ("with url: /a.tar?Signature=5f0e (Caused by", "with url: /a.tar?*** (Caused by"),
        ("postgresql://me:p@ss@db:5432/runs failed", "postgresql://me:***@db:5432/runs failed"),
        ("redis://:word@cache", "redis://:***@cache"),
        ("s3://id:se/cret@bucket/a", "s3://id:***@bucket/a"),
        (f"Invalid header value b'Bearer {TOKEN}\\n'", "Invalid header value b'Bearer ***\\n'"),
    ],
)
def test_a_secret_is_masked(text, expected):
    assert masked_text(text, [TOKEN]) == expected
    assert masked_text(expected, [TOKEN]) == expected


@pytest.mark.parametrize(
    "text",
    [
        "tcp://10.0.0.1:29500 has timed out, mail me@host",
        "https://host:8080/model@main",
        "no file matches /data/shard-??.tar",
        "is https://host/page down? It was",
    ],
)
def test_other_text_stays(text):
    assert masked_text(text, [TOKEN]) == text


def test_only_long_values_that_are_no_paths_are_secrets(tmp_path):
    secrets = dict.fromkeys(("HF_TOKEN", "CLIENT_SECRET", "PGPASSWORD", "wandb_api_key"), TOKEN)
    others = {"SORT_KEY": "length", "SSH_KEY": str(tmp_path), "TOKENIZER": TOKEN}
    assert secret_variables(secrets | others | {"MOUNTED_KEY": f"{TOKEN}\n"}) == secrets | {"MOUNTED_KEY": TOKEN}


def test_a_fault_is_classified_by_its_whole_text():
    text = "OSError: https://host/a?sig=1:Input/output error; CUDA error: misaligned address"
    fault = Fault("n0/0", 1, 0, FaultKind.EXCEPTION, text, detail=text, place=f"/{TOKEN}/train.py:3")
    sent = masked(fault, ["CUDA error: misaligned address", TOKEN])
    assert sent.message == sent.detail == "OSError: https://host/a?*** error; ***"
    assert sent.signature == fault.signature
    assert sent.device_error is DeviceError.FAILED
    assert is_file_server_error(sent)
