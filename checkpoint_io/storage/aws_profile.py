"""Reads the files of the AWS CLI, which obstore does not read. As in botocore, a variable overrides a profile."""

import configparser
import os
from collections.abc import Mapping
from typing import Any

ENDPOINT_VARIABLES = ("AWS_ENDPOINT", "AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3")


def read_profile(variables: Mapping[str, str]) -> dict[str, str]:
    """Return the settings of the selected profile, overridden by those that it has for S3 alone."""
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
