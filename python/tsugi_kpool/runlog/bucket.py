"""The storage calls on an S3-compatible bucket."""

from __future__ import annotations

import contextlib
import dataclasses
import os
import re
from collections.abc import Iterator
from datetime import timedelta
from typing import Any

from ..comm.errors import SyncError
from .aws import Settings, read_settings
from .obstore_loader import s3_store_class
from .store import Buffer, InvalidObject, Store, check_size

#: A call fails if the store sends nothing for this long.
STALL_SECONDS = 30.0
#: The client cannot observe an upload's progress, so an upload gets the time that it would take at 1 Mbit/s.
MIN_UPLOAD_BYTES_PER_SECOND = 125_000

_URL = re.compile(r"s3://(?P<bucket>\w[\w.-]*)(?P<prefix>(/(?!\.\.?(/|$))[\w.=+@-]+)*)/?", re.ASCII)
#: Error codes that are transient although their HTTP status is 4xx.
_TRANSIENT_CODES = {"RequestTimeout", "IncompleteBody", "BadDigest", "SlowDown", "Throttling", "ThrottlingException"}
_CREDENTIAL_CODES = {"ExpiredToken", "InvalidToken", "TokenRefreshRequired"}
_REGION_CODES = {"AuthorizationHeaderMalformed", "IllegalLocationConstraintException", "InvalidRegionName"}


class BucketStore(Store):
    """Stores objects under ``s3://bucket/prefix``. Calls are not retried, and the constructor makes no request.

    Credentials, region and endpoint come from the AWS environment variables and shared files.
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
        self._unanswered: set[str] = set()  # names whose last exclusive write got no response
        self._client()

    def __str__(self) -> str:
        return f"s3://{self.bucket}/{self.prefix}".rstrip("/")

    def put(self, name: str, data: Buffer, exclusive: bool = False) -> bool:
        view = memoryview(data).cast("B")
        client = self._client(view.nbytes)
        with self._errors("write", name):
            # A store may refuse a large upload by closing the connection, which would fail every retry the same way.
            exists = exclusive and name in self._unanswered and self._exists(name)
            self._unanswered.discard(name)
            if exists:
                return False
            try:
                client.put(name, view, mode="create" if exclusive else "overwrite", use_multipart=False)
            except Exception as error:
                status, _ = _response(error)
                if exclusive and status is None:
                    self._unanswered.add(name)
                # 409 reports a concurrent write, which may have failed too.
                if exclusive and (status in (304, 412) or status == 409 and self._exists(name)):
                    return False
                raise
        return True

    def get(self, name: str, max_bytes: int) -> Buffer | None:
        client = self._client()
        with self._errors("read", name), _ignore_missing():
            result = client.get(name)  # returns after the headers
            check_size(result.meta["size"], max_bytes)
            return memoryview(result.bytes())
        return None

    def list(self, folder: str) -> list[str]:
        client = self._client()
        with self._errors("list", folder):
            return [entry["path"].rpartition("/")[2] for entry in client.list_with_delimiter(folder)["objects"]]

    def delete(self, name: str) -> None:
        client = self._client()
        with self._errors("delete", name), _ignore_missing():
            client.delete(name)

    def close(self) -> None:
        self._clients = {}

    def _exists(self, name: str) -> bool:
        with _ignore_missing():
            self._client().get(name)  # unlike HEAD, this reports error codes; the body is not read
            return True
        return False

    def _client(self, upload_bytes: int = 0) -> Any:
        """Return a client for an upload of this size. Timeouts are fixed per client, so there is one per power of 2."""
        seconds = STALL_SECONDS
        while seconds < STALL_SECONDS / 2 + upload_bytes / MIN_UPLOAD_BYTES_PER_SECOND:
            seconds *= 2
        key, clients = (os.getpid(), seconds), self._clients
        if key not in clients:
            clients.setdefault(key, self._new_client(seconds))
        return clients[key]

    def _new_client(self, seconds: float) -> Any:
        settings = self._settings
        # An explicit provider replaces obstore's own search for credentials, which ends at the metadata service.
        credentials = settings.credentials and dataclasses.asdict(settings.credentials) | {"expires_at": None}
        return s3_store_class()(
            self.bucket,
            prefix=self.prefix or None,
            credential_provider=(lambda: credentials) if credentials else None,
            config={  # each entry overrides a variable that obstore would read by itself
                "aws_endpoint_url_s3": settings.endpoint,
                "region": settings.region,
                "virtual_hosted_style_request": False,
                "conditional_put": "etag",
                "disable_bulk_delete": True,  # not all stores implement it
            },
            client_options={
                "allow_http": settings.endpoint.lower().startswith("http://"),
                "connect_timeout": timedelta(seconds=STALL_SECONDS),
                "read_timeout": timedelta(seconds=seconds),  # until the response starts, and then for each read
                "timeout": timedelta(days=1),
            },
            retry_config={"max_retries": 0},
        )

    @contextlib.contextmanager
    def _errors(self, action: str, name: str) -> Iterator[None]:
        """Translate obstore's errors. They quote the response, which can contain the session token, so none is chained."""
        used = self._settings
        try:
            yield
        except InvalidObject:
            raise
        except Exception as error:
            raise self._translate(error, used, f"cannot {action} {self}/{name} at {used.endpoint}") from None

    def _translate(self, error: Exception, used: Settings, failure: str) -> Exception:
        text, (status, code) = str(error), _response(error)
        region_fix = f"Check the endpoint, and set AWS_REGION to the bucket's region (it is {used.region})"
        if status is None:
            if "BareRedirect" in text:
                return SyncError(f"{failure}: the store answered with a redirect. {region_fix}")
            if "InvalidCertificate" in text:
                return SyncError(
                    f"{failure}: its TLS certificate is not trusted. Check the endpoint, or set SSL_CERT_FILE to the "
                    "certificate of its authority"
                )
            summary = text.partition("\n")[0].rpartition(" - ")[2]
            *_, cause = summary, *re.findall(r'(?:message|error): "(.*)"', text)  # the innermost one
            return OSError(f"{failure}: {'timed out' if 'TimedOut' in text else cause}")
        failure = f"{failure}: HTTP {status} {code}".rstrip()
        if status in (408, 409, 429, 499) or status >= 500 and status != 501 or code in _TRANSIENT_CODES:
            return OSError(failure)
        if code == "RequestTimeTooSkewed":
            return SyncError(f"{failure}. Set this machine's clock")
        if status in (401, 403) or code in _CREDENTIAL_CODES:
            if self._reload_credentials(used):
                return OSError(f"{failure}. The next attempt uses the renewed credentials")
            return SyncError(
                f"{failure}. Check that the bucket exists, that the AWS credentials are valid, and that they may list "
                "the bucket and get, put and delete its objects"
            )
        if status == 404:
            return SyncError(f"{failure}. Create the bucket {self.bucket!r}, or correct its name or the endpoint")
        if status < 400 or code in _REGION_CODES:
            return SyncError(f"{failure}. {region_fix}")
        return SyncError(f"{failure}. Use an S3-compatible store that supports conditional writes (If-None-Match)")

    def _reload_credentials(self, used: Settings) -> bool:
        """Switch to newer credentials if there are any. Temporary ones are often renewed in the shared file."""
        with contextlib.suppress(SyncError):
            credentials = read_settings().credentials
            if credentials not in (None, used.credentials):
                self._settings = dataclasses.replace(used, credentials=credentials)
                self.close()
                return True
        return False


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
