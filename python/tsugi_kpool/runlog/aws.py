"""Reads the credentials, region and endpoint of an S3 store from the AWS environment variables and shared files."""

from __future__ import annotations

import configparser
import os
import re
from dataclasses import dataclass, field

from ..comm.errors import SyncError

#: Set this variable to 1 to let a worker without an access key use the role of its instance or container.
INSTANCE_CREDENTIALS = "TSUGI_KPOOL_INSTANCE_CREDENTIALS"

_KEYS = ("aws_access_key_id", "aws_secret_access_key", "aws_session_token")
_ENDPOINT = re.compile(r"https?://([\w.-]+|\[[0-9a-f:.]+\])(:(?P<port>\d+))?(/[\w./~-]*)?", re.ASCII | re.IGNORECASE)


@dataclass(frozen=True)
class Credentials:
    access_key_id: str
    secret_access_key: str = field(repr=False)
    token: str | None = field(repr=False)


@dataclass(frozen=True)
class Settings:
    endpoint: str
    region: str
    #: None only if the user has opted in to instance credentials.
    credentials: Credentials | None


def read_settings() -> Settings:
    """Return the settings without using the network. Variables take precedence over files, and empty ones are unset."""
    profile = _read_profile()
    region = _variable("AWS_REGION", "AWS_DEFAULT_REGION") or profile.get("region") or "us-east-1"
    if not re.fullmatch(r"[\w-]+", region, re.ASCII):
        raise SyncError(f"the AWS region is {region!r}. Set AWS_REGION to a name such as us-east-1")
    endpoint = _variable("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL") or profile.get("endpoint_url")
    endpoint = endpoint or f"https://s3.{region}.amazonaws.com{'.cn' if region.startswith('cn-') else ''}"
    match = _ENDPOINT.fullmatch(endpoint)
    if match is None or int(match["port"] or 0) > 65535:
        shown = re.sub(r"[?#].*", "", endpoint.rpartition("@")[2])
        raise SyncError(
            f"the S3 endpoint {shown!r} is invalid. Set AWS_ENDPOINT_URL_S3 to https://HOST[:PORT][/PATH], without a "
            "user name, password or query"
        )
    return Settings(endpoint.rstrip("/"), region, _credentials(profile))


def _variable(*names: str) -> str:
    return next(filter(None, (os.environ.get(name, "").strip() for name in names)), "")


def _credentials(profile: dict[str, str]) -> Credentials | None:
    sources = {
        "the environment": {key.upper(): _variable(key.upper()) for key in _KEYS},
        "the AWS profile": {key: profile.get(key, "") for key in _KEYS},
    }
    for source, values in sources.items():
        key_id, secret, token = values.values()
        if not key_id and not secret:
            continue
        for name, value in values.items():
            if not value and name.lower() != "aws_session_token":
                raise SyncError(f"the AWS credentials in {source} are incomplete. Set {name} too")
            if not (value.isascii() and value.isprintable()):
                raise SyncError(f"{name} in {source} contains a control or non-ASCII character. Copy it again")
        return Credentials(key_id, secret, token or None)
    if _variable(INSTANCE_CREDENTIALS) == "1":
        return None
    raise SyncError(
        "found no AWS access key. Set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE to a profile that has "
        f"them. To use the role of this instance or container, set {INSTANCE_CREDENTIALS}=1"
    )


def _read_profile() -> dict[str, str]:
    """Return the selected profile's entries from both shared files."""
    name = _variable("AWS_PROFILE") or "default"
    config_path = _variable("AWS_CONFIG_FILE") or "~/.aws/config"
    credentials_path = _variable("AWS_SHARED_CREDENTIALS_FILE") or "~/.aws/credentials"
    config, credentials = _read_sections(config_path), _read_sections(credentials_path)
    if name != "default" and f"profile {name}" not in config and name not in credentials:
        raise SyncError(
            f"AWS_PROFILE is {name!r}, but neither {config_path} nor {credentials_path} has that profile. Add it or "
            "unset the variable"
        )
    profile = config.get(f"profile {name}") or config.get(name, {})
    if "aws_access_key_id" in credentials.get(name, {}):  # never combine keys from both files
        profile = {key: value for key, value in profile.items() if key not in _KEYS}
    profile |= credentials.get(name, {})
    s3 = config.get(f"services {profile.get('services')}", {}).get("s3", "")
    if match := re.search(r"^endpoint_url *= *(\S+)", s3, re.MULTILINE):
        profile["endpoint_url"] = match[1]
    return profile


def _read_sections(path: str) -> dict[str, dict[str, str]]:
    parser = configparser.ConfigParser(interpolation=None, strict=False)
    try:
        with open(os.path.expanduser(path), encoding="utf-8-sig") as stream:
            parser.read_file(stream)
    except (FileNotFoundError, NotADirectoryError):
        return {}
    except OSError as error:
        raise SyncError(f"cannot read the AWS settings in {path}: {error.strerror}") from None
    except (configparser.Error, UnicodeError):  # their messages quote the file, which may hold a secret
        raise SyncError(f"{path} is malformed: expected [sections] with lines of the form `name = value`") from None
    return {" ".join(name.split()): dict(parser[name]) for name in parser.sections()}
