"""The address of a run: where it is stored, and its key."""

import hashlib
import os
import re
import secrets
from pathlib import Path
from typing import Any, NamedTuple

from ..comm.errors import SyncError
from ..comm.keyfile import read_key
from ..ops.kinds import cache_folder
from .connection import RemoteStore
from .store import Store

#: The environment variable that names a key file.
KEY_FILE = "KPOOL_PSK_FILE"
DEFAULT_RUN = "default"
RUN_NAME = r"[A-Za-z0-9][A-Za-z0-9._-]{0,99}"
_SERVER = re.compile(
    rf"(?:\[(?P<six>[^\[\]]+)\]|(?P<host>[^\[\]:/@#\s]+)):(?P<port>[0-9]{{1,5}})(?:/(?P<run>{RUN_NAME}))?"
)
_BUCKET = re.compile(r"s3://[^/#\s]+(?:/[^#\s]*)?")


class Address(NamedTuple):
    """A run name on a coordinator."""

    host: str
    port: int
    key: bytes
    run: str = DEFAULT_RUN

    def __str__(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{host}:{self.port}{'' if self.run == DEFAULT_RUN else f'/{self.run}'}"

    def open(self) -> Store:
        return RemoteStore(self.host, self.port, self.key, self.run, f"the coordinator at {self}")

    @property
    def advice(self) -> str:
        """What to check if it cannot be reached."""
        return f"Run `tsugi-kpool coordinator --host 0.0.0.0` on that host and check that TCP port {self.port} is reachable"


class BucketAddress(NamedTuple):
    """A prefix in an S3-compatible bucket."""

    url: str
    key: bytes
    advice: str = "Check the network, AWS_ENDPOINT_URL and AWS_REGION"

    def __str__(self) -> str:
        return self.url

    def open(self) -> Store:
        from .bucket import BucketStore

        return BucketStore(self.url)


def parse_address(text: Any, name: str) -> Address | BucketAddress:
    """Parse ``host:port[/run]#key`` or ``s3://bucket/run#key``. Without a key, use the file in ``KPOOL_PSK_FILE``.

    Args:
        name: The source of ``text``, for errors.
    """
    location, _, key = text.strip().partition("#") if isinstance(text, str) else ("", "", "")
    server, is_bucket = _SERVER.fullmatch(location), _BUCKET.fullmatch(location)
    if not (is_bucket or (server and 0 < int(server["port"]) < 65536)) or not re.fullmatch("[0-9a-fA-F]*", key):
        shown = repr(text).partition("#")[0]  # never show the key
        raise ValueError(
            f"{name} is {shown}, expected host:port#key, as `tsugi-kpool coordinator` prints it, host:port/run#key or "
            "s3://bucket/run#key, with a key of hexadecimal digits"
        )
    if not key and os.environ.get(KEY_FILE):
        key = read_key(os.environ[KEY_FILE])
    if len(key) < 32 or len(key) % 2:
        what = f"a key of {len(key)} digits, expected 32 or more" if key else "no key"
        fix = "copy the whole line that `tsugi-kpool coordinator` prints"
        if is_bucket:
            fix = "append # and the output of `openssl rand -hex 32`, the same on all workers"
        raise ValueError(f"{name} is {location} with {what}: {fix}")
    if server is None:
        return BucketAddress(location.rstrip("/"), bytes.fromhex(key))
    host = server["six"] or server["host"]
    return Address(host, int(server["port"]), bytes.fromhex(key), server["run"] or DEFAULT_RUN)


def state_home() -> Path:
    """Return this package's per-user folder for data that must outlive a cache."""
    base = os.environ.get("XDG_STATE_HOME") or os.environ.get("LOCALAPPDATA") or Path("~/.local/state").expanduser()
    return Path(base) / "tsugi-kpool"


def default_state_folder(port: int, key: bytes) -> Path:
    """Return where the coordinator with this port and key keeps its runs, unless it was given ``--state``."""
    return state_home() / f"coordinator-{port}-{hashlib.sha256(b'folder' + key).hexdigest()[:8]}"


def load_key(file: Path | None, create: bool = True) -> str:
    """Return the key in ``file`` or ``KPOOL_PSK_FILE``, or else the user's default key, which is created on first use."""
    path = file or os.environ.get(KEY_FILE)
    if path:
        try:
            return read_key(path)
        except (OSError, ValueError) as error:
            raise SyncError(f"the key file {path} cannot be used: {error}") from error
    # Earlier releases kept it only in the cache, but stored runs must stay readable after the cache is cleared.
    kept, cached = state_home() / "key", cache_folder() / "meet-key"
    source = next((each for each in (cached, kept) if each.exists()), None)
    if source is None and not create:
        raise SyncError(f"the address has no key: append #key, pass --key-file or set {KEY_FILE}")
    try:
        key = secrets.token_hex(32) if source is None else read_key(source)
        if create and not kept.exists():
            kept.parent.mkdir(parents=True, exist_ok=True)
            with open(os.open(kept, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o600), "w") as new:
                new.write(key)
    except (OSError, ValueError) as error:
        raise SyncError(f"the default key {source or kept} cannot be used: {error}") from error
    return key
