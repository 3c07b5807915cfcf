"""The storage calls on an S3-compatible bucket.

Credentials that never worked fail at once. Later, refused access, a redirect or an untrusted certificate is an outage:
the worker keeps training and retries. It rereads refused credentials from its profile, but keys in environment
variables need a restart. Joining and flushing give up only when no transfer has advanced for ``sync_timeout_s``, and
uploads need at least 8 kbit/s.
"""

import contextlib
import dataclasses
import logging
import os
import re
import threading
from collections.abc import Iterator
from datetime import timedelta
from typing import Any

from ..comm.errors import SyncError
from .aws import Settings, read_settings
from .obstore_loader import s3_store_class
from .store import CONDITIONAL_WRITES_FIX, Buffer, InvalidObject, Store, check_size

_log = logging.getLogger(__name__)
#: A call fails if the store sends nothing for this long.
STALL_SECONDS = 30.0

_URL = re.compile(r"s3://(?P<bucket>\w[\w.-]*)(?P<prefix>(/(?!\.\.?(/|$))[\w.=+@-]+)*)/?", re.ASCII)
#: Error codes that are transient although their HTTP status is 4xx.
_TRANSIENT_CODES = {"RequestTimeout", "IncompleteBody", "BadDigest", "SlowDown", "Throttling", "ThrottlingException"}
_CREDENTIAL_CODES = {"ExpiredToken", "InvalidToken", "TokenRefreshRequired"}
_REGION_CODES = {"AuthorizationHeaderMalformed", "IllegalLocationConstraintException", "InvalidRegionName"}
_CREDENTIALS_FIX = (
    "Check that the AWS credentials are valid, and that they may list the bucket and get, put and delete its objects. "
    "Renew expired keys in the AWS profile or its credential_process; new keys in environment variables need a restart"
)


class BucketStore(Store):
    """Stores objects under ``s3://bucket/prefix``. Calls are not retried, and the constructor makes no request.

    Credentials, region and endpoint come from the AWS environment variables and shared files. Once the store has worked,
    expired credentials, refused access, a redirect and an untrusted certificate count as an outage.
    """

    concurrency = 8

    def __init__(self, url: str):
        match = _URL.fullmatch(url)
        if match is None:
            shown = re.sub(r"//.*@", "//", re.sub(r"[?#].*", "", url, flags=re.DOTALL))
            raise SyncError(
                f"the bucket address {shown!r} is invalid: expected s3://BUCKET/PREFIX with letters, digits and "
                "._- in each part, and without credentials, query or key"
            )
        self.bucket, self.prefix = match["bucket"], match["prefix"].lstrip("/")
        self._settings = read_settings()
        self._clients: dict[tuple[int, float], Any] = {}  # by process ID and timeout
        self._unanswered = ""  # the name of the last exclusive write that got no response
        self._succeeded: set[str] = set()  # the kinds of call that have worked
        self._renewal = threading.Lock()
        self._warns_of_versions = ".r2.cloudflarestorage.com" not in self._settings.endpoint  # R2 keeps no versions
        self._client()

    def __str__(self) -> str:
        return f"s3://{self.bucket}/{self.prefix}".rstrip("/")

    def put(self, name: str, data: Buffer, exclusive: bool = False) -> bool:
        view, mode = memoryview(data).cast("B"), "create" if exclusive else "overwrite"
        with self._errors("write", name):
            # A store may refuse a large upload by closing the connection, which would fail every retry the same way.
            if exclusive and name == self._unanswered and self._exists(name):
                return False
            try:
                with self._upload(view.nbytes, STALL_SECONDS) as seconds:  # obstore reports no progress
                    result = self._client(seconds).put(name, view, mode=mode, use_multipart=False)
            except Exception as error:
                status, _ = _response(error)
                if exclusive and status is None:
                    self._unanswered = name
                # 409 reports a concurrent write, which may have failed too.
                if exclusive and (status in (304, 412) or status == 409 and self._exists(name)):
                    return False
                raise
        self._count(view.nbytes)
        if self._warns_of_versions and result["version"] not in (None, "", "null"):
            self._warns_of_versions = False
            _log.warning(
                f"the bucket {self.bucket!r} is versioned, so it keeps every delta that a run deletes. Add a lifecycle "
                "rule that expires noncurrent versions and removes expired delete markers"
            )
        return True

    def get(self, name: str, max_bytes: int) -> Buffer | None:
        with self._errors("read", name), _ignore_missing():
            result, data = self._client().get(name), bytearray()  # returns after the headers
            check_size(result.meta["size"], max_bytes)
            for chunk in result.stream(min_chunk_size=1 << 18):
                data += chunk
                self._count(len(chunk))
            return data
        return None

    def list(self, folder: str) -> list[str]:
        with self._errors("list", folder):
            return [entry["path"].rpartition("/")[2] for entry in self._client().list_with_delimiter(folder)["objects"]]

    def delete(self, name: str) -> None:
        with self._errors("delete", name), _ignore_missing():
            self._client().delete(name)

    def close(self) -> None:
        self._clients = {}

    def _exists(self, name: str) -> bool:
        with _ignore_missing():
            self._client().get(name)  # unlike HEAD, this reports error codes; the body is not read
            return True
        return False

    def _client(self, seconds: float | None = None) -> Any:
        """Return a client with this timeout, which is fixed per client."""
        key, clients = (os.getpid(), seconds or STALL_SECONDS), self._clients
        if key in clients:
            return clients[key]
        settings, endpoint = self._settings, self._settings.endpoint
        if settings.is_virtual_hosted and f"://{self.bucket}." not in endpoint:
            endpoint = endpoint.replace("://", f"://{self.bucket}.")
        # An explicit provider replaces obstore's own search for credentials, which ends at the metadata service.
        credentials = settings.credentials and dataclasses.asdict(settings.credentials) | {"expires_at": None}
        clients[key] = s3_store_class()(
            self.bucket,
            prefix=self.prefix or None,
            credential_provider=(lambda: credentials) if credentials else None,
            config={  # each entry overrides a variable that obstore would read by itself
                "aws_endpoint_url_s3": endpoint,
                "region": settings.region,
                "virtual_hosted_style_request": settings.is_virtual_hosted,
                "conditional_put": "etag",
                "disable_bulk_delete": True,  # not all stores implement it
            },
            client_options={
                "allow_http": endpoint.lower().startswith("http://"),
                "connect_timeout": timedelta(seconds=STALL_SECONDS),
                "read_timeout": timedelta(seconds=key[1]),  # until the response starts, and then for each read
                "timeout": timedelta(days=1),
                **({"root_certificate": settings.certificates} if settings.certificates else {}),
            },
            retry_config={"max_retries": 0},
        )
        return clients[key]

    @contextlib.contextmanager
    def _errors(self, action: str, name: str) -> Iterator[None]:
        """Translate obstore's errors. They quote the response, which can contain the session token, so none is chained."""
        used = self._settings
        try:
            yield
        except InvalidObject:
            raise
        except Exception as error:
            raise self._translate(error, used, action, f"cannot {action} {self}/{name} at {used.endpoint}") from None
        self._succeeded.add(action)

    def _translate(self, error: Exception, used: Settings, action: str, failure: str) -> Exception:
        text, (status, code) = str(error), _response(error)
        kind = OSError if self._succeeded else SyncError
        if status is None and "InvalidCertificate" in text:
            fix = "Check the network and the endpoint, or set AWS_CA_BUNDLE to the certificate of its authority"
            return kind(f"{failure}: its TLS certificate is not trusted. {fix}")
        if "BareRedirect" in text or status in range(400) or code in _REGION_CODES:
            fix = f"Check the network and the endpoint, and set AWS_REGION to the bucket's (it is {used.region})"
            return kind(f"{failure}: the request was redirected or went to the wrong region. {fix}")
        if status is None:
            summary = text.partition("\n")[0].rpartition(" - ")[2]
            *_, cause = summary, *re.findall(r'(?:message|error): "(.*)"', text)  # the innermost one
            return OSError(f"{failure}: {'timed out' if 'TimedOut' in text else cause}")
        failure = f"{failure}: HTTP {status} {code}".rstrip()
        if status in (408, 409, 429, 499) or status >= 500 and status != 501 or code in _TRANSIENT_CODES:
            return OSError(failure)
        if code == "RequestTimeTooSkewed":
            return kind(f"{failure}. Set this machine's clock")
        if status in (401, 403) or code in _CREDENTIAL_CODES:
            # If only other kinds of call have worked, a refusal means that a permission is missing.
            if action in self._succeeded or self._succeeded and code in _CREDENTIAL_CODES:
                return OSError(f"{failure}. {self._renew_credentials(used)}")
            return SyncError(f"{failure}. Check that the bucket exists. {_CREDENTIALS_FIX}")
        if status == 404:
            return SyncError(f"{failure}. Create the bucket {self.bucket!r}, or correct its name or the endpoint")
        return SyncError(f"{failure}. {CONDITIONAL_WRITES_FIX}")

    def _renew_credentials(self, used: Settings) -> str:
        """Read the credentials again for the next attempt, and return what the user should do if that fails too."""
        try:
            with self._renewal:
                if self._settings is used and (new := read_settings().credentials) not in (None, used.credentials):
                    self._settings = dataclasses.replace(used, credentials=new)
                    self.close()
        except SyncError as error:
            return f"The credentials cannot be renewed: {error}"
        return _CREDENTIALS_FIX


def _response(error: Exception) -> tuple[int | None, str]:
    """Return the HTTP status and the S3 error code of a failure, which obstore reports only in its message."""
    status, code = re.search(r"status code: (\d{3})", str(error)), re.search(r"<Code>(\w+)</Code>", str(error))
    return int(status[1]) if status else None, code[1] if code else ""


@contextlib.contextmanager
def _ignore_missing() -> Iterator[None]:
    """Suppress the error for a missing object, but not for a missing bucket."""
    try:
        yield
    except FileNotFoundError as error:
        if _response(error)[1] == "NoSuchBucket":
            raise
