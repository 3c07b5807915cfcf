"""Reads the credentials, region and endpoint of an S3 store from the AWS environment variables and shared files.

``AWS_VIRTUAL_HOSTED_STYLE_REQUEST=true`` or the profile's ``addressing_style = virtual`` puts the bucket into the host
name, as Alibaba and Tencent require. ``AWS_CA_BUNDLE`` or ``ca_bundle`` adds certificate authorities. The region of R2
is ``auto``.
"""

import configparser
import json
import os
import re
import ssl
import subprocess
from dataclasses import dataclass, field
from pathlib import Path

from ..comm.errors import SyncError
from ..util import system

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
    credentials: Credentials | None  # None only if the user has opted in to instance credentials
    is_virtual_hosted: bool = False  # whether the bucket's name belongs in the host name instead of the path
    certificates: str = field(default="", repr=False)  # additional authorities, in PEM format


def read_settings() -> Settings:
    """Return the settings. Variables take precedence over files, and empty ones are unset."""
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
    style = _variable("AWS_VIRTUAL_HOSTED_STYLE_REQUEST").lower() or _nested(profile.get("s3", ""), "addressing_style")
    is_virtual = style in ("virtual", "true", "1", "yes", "y", "on") and not re.fullmatch(r"[\d.]+|\[.*", match[1])
    bundle = os.path.expanduser(_variable("AWS_CA_BUNDLE") or profile.get("ca_bundle", ""))
    return Settings(endpoint.rstrip("/"), region, _credentials(profile), is_virtual, bundle and _certificates(bundle))


def _certificates(path: str) -> str:
    try:
        ssl.create_default_context(cafile=path)
        return Path(path).read_text("ascii", errors="ignore")
    except OSError as error:
        raise SyncError(f"cannot load the CA bundle {path}: {error}. Set AWS_CA_BUNDLE to a PEM file") from None


def _variable(*names: str) -> str:
    return next(filter(None, (os.environ.get(name, "").strip() for name in names)), "")


def _credentials(profile: dict[str, str]) -> Credentials | None:
    if _variable("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        source, values = "the environment", {key.upper(): _variable(key.upper()) for key in _KEYS}
    elif profile.get("aws_access_key_id") or profile.get("aws_secret_access_key"):
        source, values = "the AWS profile", {key: profile.get(key, "") for key in _KEYS}
    elif command := profile.get("credential_process"):
        source, values = "the output of credential_process", _run_process(command)
    elif _variable(INSTANCE_CREDENTIALS) == "1":
        return None
    else:
        raise SyncError(
            "found no AWS access key. Set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE to a profile with "
            f"keys or a credential_process. To use the role of this instance or container, set {INSTANCE_CREDENTIALS}=1"
        )
    for name, value in values.items():
        if not value and not name.lower().endswith("token"):
            raise SyncError(f"the AWS credentials in {source} are incomplete. Set {name} too")
        if not (value.isascii() and value.isprintable()):
            raise SyncError(f"{name} in {source} contains a control or non-ASCII character. Copy it again")
    key_id, secret, token = values.values()
    return Credentials(key_id, secret, token or None)


def _run_process(command: str) -> dict[str, str]:
    """Return the keys that a ``credential_process`` prints. Errors omit its arguments and output, which may be secret."""
    try:
        arguments = system.command_arguments(command)
        output = json.loads(subprocess.run(arguments, capture_output=True, check=True, timeout=120).stdout)
        return {key: str(output.get(key) or "") for key in ("AccessKeyId", "SecretAccessKey", "SessionToken")}
    except (OSError, subprocess.SubprocessError, ValueError, AttributeError) as error:
        raise SyncError(
            f"the AWS profile's credential_process {command.split()[0]!r} gave no keys ({type(error).__name__}). Run "
            "it in a shell to see why; an SSO session may need `aws sso login`"
        ) from None


def _nested(text: str, key: str) -> str:
    """Return a value from the indented lines below an entry such as ``s3 =``."""
    return match[1] if (match := re.search(rf"^{key} *= *(\S+)", text, re.MULTILINE)) else ""


def _read_profile() -> dict[str, str]:
    """Return the selected profile's entries from both shared files."""
    variable = "AWS_PROFILE" if _variable("AWS_PROFILE") else "AWS_DEFAULT_PROFILE"
    name = _variable(variable) or "default"
    config_path = _variable("AWS_CONFIG_FILE") or "~/.aws/config"
    credentials_path = _variable("AWS_SHARED_CREDENTIALS_FILE") or "~/.aws/credentials"
    config, credentials = _read_sections(config_path), _read_sections(credentials_path)
    if name != "default" and f"profile {name}" not in config and name not in credentials:
        raise SyncError(
            f"{variable} is {name!r}, but neither {config_path} nor {credentials_path} has that profile. Add it or "
            "unset the variable"
        )
    profile = config.get(f"profile {name}") or config.get(name, {})
    if "aws_access_key_id" in credentials.get(name, {}):  # never combine keys from both files
        profile = {key: value for key, value in profile.items() if key not in _KEYS}
    profile |= credentials.get(name, {})
    s3 = config.get(f"services {profile.get('services')}", {}).get("s3", "")
    return profile | {"endpoint_url": _nested(s3, "endpoint_url") or profile.get("endpoint_url", "")}


def _read_sections(path: str) -> dict[str, dict[str, str]]:
    parser = configparser.ConfigParser(interpolation=None, strict=False)
    try:
        parser.read_string(Path(os.path.expanduser(path)).read_text("utf-8-sig"))
    except (FileNotFoundError, NotADirectoryError):
        return {}
    except OSError as error:
        raise SyncError(f"cannot read the AWS settings in {path}: {error.strerror}") from None
    except (configparser.Error, UnicodeError):  # their messages quote the file, which may hold a secret
        raise SyncError(f"{path} is malformed: expected [sections] with lines of the form `name = value`") from None
    return {" ".join(name.split()): dict(parser[name]) for name in parser.sections()}
