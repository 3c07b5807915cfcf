"""BucketStore against SeaweedFS, and against a scripted server for the responses that SeaweedFS never gives."""

from __future__ import annotations

import contextlib
import datetime
import http.server
import ipaddress
import json
import multiprocessing
import os
import secrets
import shlex
import ssl
import sys
import threading
import time
import traceback
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from support.seaweed import SeaweedFS
from tsugi_kpool.comm.errors import SyncError
from tsugi_kpool.runlog import aws, bucket, obstore_loader
from tsugi_kpool.runlog.bucket import BucketStore
from tsugi_kpool.runlog.store import InvalidObject, check_conditional_writes

pytestmark = pytest.mark.skipif(sys.version_info < (3, 11), reason="obstore needs Python 3.11")
real_store = pytest.mark.long("starts SeaweedFS")

SECRET, TOKEN = "hidden-secret", "hidden-token"
KEYS = {"AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": SECRET}
CALLS = {
    "put": lambda store: store.put("log/0", b"data", exclusive=True),
    "get": lambda store: store.get("log/0", 100),
    "list": lambda store: store.list("log"),
    "delete": lambda store: store.delete("log/0"),
}
each_call = pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)


@pytest.fixture(autouse=True)
def configure(monkeypatch, tmp_path):
    """Hide the user's AWS settings, and return a function that sets variables and writes the shared files."""
    for name in list(os.environ):
        if name.startswith("AWS_") or name == aws.INSTANCE_CREDENTIALS:
            monkeypatch.delenv(name)
    (tmp_path / ".aws").mkdir()

    def apply(config: str | None = None, credentials: str | None = None, **variables: str) -> None:
        for name, text in (("config", config), ("credentials", credentials)):
            if text is not None:
                (tmp_path / ".aws" / name).write_text(text)
        for name, value in variables.items():
            monkeypatch.setenv(name, value)

    # Even if a guard breaks, no request goes to a real metadata service.
    apply(HOME=str(tmp_path), NO_PROXY="127.0.0.1", AWS_METADATA_ENDPOINT="http://127.0.0.1:1")
    return apply


def failure(kind: type[Exception], match: str, call, *arguments) -> None:
    """Check that a call fails, and that its traceback shows no secret."""
    with pytest.raises(kind, match=match) as raised:
        call(*arguments)
    assert "hidden" not in "".join(traceback.format_exception(raised.value))


# ---- settings --------------------------------------------------------------------------------------------------------


@pytest.fixture
def constructed(monkeypatch) -> list[dict]:
    """Record the arguments of obstore's clients instead of creating them."""
    calls = []
    monkeypatch.setattr(bucket, "s3_store_class", lambda: lambda name, **options: calls.append(options))
    return calls


def test_variables_override_files(configure):
    configure(
        config="[default]\nregion = eu-west-1\naws_session_token = stale\n[profile  other]\nendpoint_url = http://b:9/\n"
        "[profile nested]\nendpoint_url = http://b\nservices = own\n[services own]\ns3 =\n  endpoint_url = https://c/me\n",
        credentials="".join(
            f"[{name}]\naws_access_key_id = {name}\naws_secret_access_key = 1%\n"
            for name in ("default", "other", "nested")
        ),
    )
    default = aws.Credentials("default", "1%", None)
    assert aws.read_settings() == aws.Settings("https://s3.eu-west-1.amazonaws.com", "eu-west-1", default)
    configure(AWS_PROFILE="other", AWS_ACCESS_KEY_ID="", AWS_ENDPOINT_URL="")
    assert aws.read_settings() == aws.Settings("http://b:9", "us-east-1", aws.Credentials("other", "1%", None))
    configure(AWS_PROFILE="nested")
    assert aws.read_settings().endpoint == "https://c/me"
    configure(**KEYS, AWS_SESSION_TOKEN=TOKEN, AWS_DEFAULT_REGION="a", AWS_ENDPOINT_URL="https://d")
    assert aws.read_settings() == aws.Settings("https://d", "a", aws.Credentials("id", SECRET, TOKEN))
    configure(AWS_REGION="auto", AWS_ENDPOINT_URL_S3="https://e")
    assert repr(aws.read_settings()) == (
        "Settings(endpoint='https://e', region='auto', credentials=Credentials(access_key_id='id'), "
        "is_virtual_hosted=False)"
    )


def test_default_profile_variable_yields_to_the_profile_variable(configure):
    configure(config="[profile a]\nregion = first\n[profile b]\nregion = second\n", AWS_DEFAULT_PROFILE="a", **KEYS)
    assert aws.read_settings().region == "first"
    configure(AWS_PROFILE="b")
    assert aws.read_settings().region == "second"


def process_profile(source: str) -> str:
    """Return a config file whose ``credential_process`` runs this Python source."""
    return f"[default]\ncredential_process = {shlex.join([sys.executable, '-c', source])}\n"


def test_shared_files_can_be_moved(configure, tmp_path):
    (tmp_path / "a").write_text("[default]\nregion = moved\n")
    (tmp_path / "b").write_text("[default]\naws_access_key_id = a\naws_secret_access_key = b\naws_session_token = c\n")
    configure(AWS_CONFIG_FILE="~/a", AWS_SHARED_CREDENTIALS_FILE=str(tmp_path / "b"))
    settings = aws.read_settings()
    assert (settings.region, settings.credentials) == ("moved", aws.Credentials("a", "b", "c"))


@pytest.mark.parametrize(
    "settings, message",
    [
        ({}, "found no AWS access key. Set AWS_ACCESS_KEY_ID"),
        ({aws.INSTANCE_CREDENTIALS: "0"}, "found no AWS access key"),
        ({"AWS_CONTAINER_CREDENTIALS_FULL_URI": "http://127.0.0.1:1"}, f"set {aws.INSTANCE_CREDENTIALS}=1"),
        ({"config": "[default]\ncredential_source = Ec2InstanceMetadata\n"}, "found no AWS access key"),
        ({"AWS_SECRET_ACCESS_KEY": SECRET}, "Set AWS_ACCESS_KEY_ID too"),
        ({"credentials": "[default]\naws_access_key_id = a\n"}, "Set aws_secret_access_key too"),
        ({"credentials": f"aws_secret_access_key = {SECRET}\n"}, "credentials is malformed"),
        ({"AWS_CONFIG_FILE": "/"}, "cannot read the AWS settings in /: Is a directory"),
        (KEYS | {"AWS_PROFILE": "typo"}, "AWS_PROFILE is 'typo'"),
        (KEYS | {"AWS_SESSION_TOKEN": f"{TOKEN}\n2"}, "AWS_SESSION_TOKEN in the environment contains"),
        (KEYS | {"AWS_DEFAULT_PROFILE": "typo"}, "AWS_DEFAULT_PROFILE is 'typo'"),
        (KEYS | {"AWS_CA_BUNDLE": "/missing.pem"}, "cannot load the CA bundle /missing.pem"),
        (KEYS | {"config": "[default]\nca_bundle = ~/.aws/config\n"}, "config: .* Set AWS_CA_BUNDLE to a PEM file"),
        ({"config": f"[default]\ncredential_process = /missing {SECRET}\n"}, "'/missing' gave no keys"),
        ({"config": f"[default]\ncredential_process = ' {SECRET}\n"}, "gave no keys"),
        ({"config": process_profile(f"exit('{SECRET}')")}, "gave no keys .* Run it in a shell"),
        ({"config": process_profile(f"print('{SECRET}')")}, "gave no keys"),
        ({"config": process_profile("print([])")}, "gave no keys"),
        ({"config": process_profile("print({})")}, "credential_process are incomplete. Set AccessKeyId"),
        (KEYS | {"AWS_REGION": "us east"}, "region is 'us east'"),
        (KEYS | {"AWS_ENDPOINT_URL": "host:9000"}, "endpoint 'host:9000' is invalid"),
        (KEYS | {"AWS_ENDPOINT_URL": "http://host:99999"}, "is invalid"),
        (KEYS | {"AWS_ENDPOINT_URL": f"https://id:{SECRET}@host"}, "without a user name"),
    ],
)
def test_bad_settings_fail_before_a_client_exists(configure, constructed, settings, message):
    configure(**settings)
    failure(SyncError, message, BucketStore, "s3://runs/a")
    assert not constructed


@pytest.mark.parametrize(
    "url",
    ["runs/a", "s3://", "s3:///a", "s3://runs/a//b", "s3://runs/../a", "s3://runs/a b"]
    + [f"s3://runs/a#{SECRET}", f"s3://id:{SECRET}@runs/a", f"s3://id:a/{SECRET}@runs/a", f"s3://runs/a?key={SECRET}"],
)
def test_bad_url_is_refused(configure, constructed, url):
    configure(**KEYS)
    failure(SyncError, "expected s3://BUCKET/PREFIX", BucketStore, url)


def test_instance_credentials_need_the_opt_in_and_yield_to_a_key(configure, constructed):
    configure(**{aws.INSTANCE_CREDENTIALS: "1"})
    BucketStore("s3://runs")
    configure(**KEYS)
    assert str(BucketStore("s3://runs/a/b/")) == "s3://runs/a/b"
    instance, static = constructed
    assert instance["credential_provider"] is None
    assert static["credential_provider"]()["secret_access_key"] == SECRET
    assert not static["client_options"]["allow_http"]


def test_missing_obstore_names_the_extra(configure, monkeypatch):
    configure(**KEYS)
    monkeypatch.setattr(obstore_loader, "_classes", {})
    for name in ("obstore", "obstore.store"):
        monkeypatch.setitem(sys.modules, name, None)
    failure(SyncError, r"pip install 'tsugi-kpool\[s3\]'` with Python 3.11", BucketStore, "s3://runs/a")


def test_loaded_obstore_is_not_copied_without_fork(monkeypatch):
    from obstore.store import S3Store

    monkeypatch.setattr(obstore_loader, "_classes", {})
    monkeypatch.delattr(os, "fork", raising=False)
    assert obstore_loader.s3_store_class() is S3Store


# ---- a scripted server -----------------------------------------------------------------------------------------------


class Handler(http.server.BaseHTTPRequestHandler):
    def handle_request(self) -> None:
        self.body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.requests.append(self)
        self.server.respond(self)

    do_GET = do_PUT = do_DELETE = handle_request

    def reply(self, status: int, body: bytes = b"", length: int | None = None, version: str = "") -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(len(body) if length is None else length))
        self.send_header("ETag", '"0"')
        if version:
            self.send_header("x-amz-version-id", version)
        self.end_headers()
        self.wfile.write(body)

    def refuse(self, status: int, code: str) -> None:
        """Send an error that quotes the session token, as Amazon S3 does."""
        self.reply(status, f"<Error><Code>{code}</Code><Token-0>{TOKEN}</Token-0></Error>".encode())

    def log_message(self, *arguments) -> None:
        pass


@pytest.fixture
def scripted(configure):
    """Return a function that connects a store to a server which answers with ``respond(request)``."""
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    server.requests, server.finished = [], threading.Event()
    threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
    configure(**KEYS, AWS_SESSION_TOKEN=TOKEN, AWS_ENDPOINT_URL=f"http://127.0.0.1:{server.server_port}")

    def connect(respond) -> BucketStore:
        server.respond = respond
        return BucketStore("s3://runs/a")

    connect.requests, connect.server = server.requests, server
    yield connect
    server.finished.set()
    server.shutdown()
    server.server_close()


@pytest.mark.parametrize(
    "status, code, kind, message",
    [
        (500, "InternalError", OSError, "cannot .* s3://runs/a/log.* at http://127.0.0.1:.*: HTTP 500 InternalError"),
        (503, "SlowDown", OSError, "HTTP 503 SlowDown"),
        (429, "TooManyRequests", OSError, "HTTP 429"),
        (400, "RequestTimeout", OSError, "HTTP 400 RequestTimeout"),
        (400, "ExpiredToken", SyncError, "credentials are valid"),
        (403, "RequestTimeTooSkewed", SyncError, "clock"),
        (301, "PermanentRedirect", SyncError, r"set AWS_REGION .*\(it is us-east-1\)"),
        (400, "AuthorizationHeaderMalformed", SyncError, "set AWS_REGION"),
        (404, "NoSuchBucket", SyncError, "Create the bucket 'runs'"),
        (501, "NotImplemented", SyncError, "supports conditional writes.* Google Cloud Storage and Backblaze B2"),
    ],
)
def test_errors_are_classified_and_not_retried(scripted, status, code, kind, message):
    store = scripted(lambda request: request.refuse(status, code))
    for call in CALLS.values():
        failure(kind, message, call, store)
    assert len(scripted.requests) == len(CALLS)


def test_conflict_means_that_the_object_exists_only_if_it_does(scripted):
    def conflict(read_status: int) -> BucketStore:
        return scripted(lambda r: r.reply(read_status) if r.command == "GET" else r.refuse(409, "Conflict"))

    assert CALLS["put"](conflict(200)) is False
    failure(OSError, "HTTP 409", CALLS["put"], conflict(404))


def test_store_that_ignores_the_condition_is_refused(scripted):
    objects = {}

    def respond(request: Handler) -> None:
        if request.command == "PUT":
            assert request.headers["If-None-Match"] == "*"
            objects[request.path] = request.body
        request.reply(200, objects[request.path] if request.command == "GET" else b"")

    message = "s3://runs/a ignores conditional writes.* Google Cloud Storage and Backblaze B2"
    failure(SyncError, message, check_conditional_writes, scripted(respond))
    assert scripted.requests[-1].command == "DELETE"


class Bucket(dict):
    """Answers requests from memory. With ``is_limited``, a key accepts no second write or delete before :meth:`wait`."""

    def __init__(self, is_limited: bool = False):
        self.is_limited, self.written, self.waits = is_limited, set(), []

    def wait(self, name: str, max_bytes: int, seconds: float) -> None:
        self.waits.append(seconds)
        self.written.clear()

    def __call__(self, request: Handler) -> None:
        if request.command == "GET":
            return request.reply(200, self[request.path]) if request.path in self else request.reply(404)
        if self.is_limited and request.path in self.written:
            return request.refuse(429, "TooManyRequests")
        self.written.add(request.path)
        if request.command == "DELETE":
            self.pop(request.path, None)
        elif self.setdefault(request.path, request.body) is not request.body:
            return request.refuse(412, "PreconditionFailed")
        request.reply(200)


@pytest.mark.parametrize("is_limited", [False, True])
def test_probe_waits_only_for_a_limit_per_key(scripted, is_limited):
    store = scripted(objects := Bucket(is_limited))
    store.wait = objects.wait
    check_conditional_writes(store)
    assert not objects
    assert len(objects.waits) == 2 * is_limited and all(seconds > 1 for seconds in objects.waits)


@pytest.mark.parametrize("answered", range(4))
def test_repeated_probe_deletes_what_an_outage_left(scripted, answered):
    def respond(request: Handler) -> None:
        if len(scripted.requests) <= answered:
            return objects(request)
        if request.command == "PUT":
            objects.setdefault(request.path, request.body)
        request.refuse(503, "ServiceUnavailable")

    objects, store = Bucket(), scripted(respond)
    store.wait = objects.wait
    failure(OSError, "HTTP 503", check_conditional_writes, store)
    assert objects
    scripted(objects)
    check_conditional_writes(store)
    assert not objects


@pytest.mark.parametrize("version, count", [("", 0), ("null", 0), ("3HL4kq", 1)])
def test_versioned_bucket_is_reported_once(scripted, caplog, version, count):
    store = scripted(lambda request: request.reply(200, version=version))
    assert CALLS["put"](store) and CALLS["put"](store)
    assert caplog.text.count("Add a lifecycle rule that expires noncurrent versions") == count


@pytest.mark.parametrize(
    "host, settings",
    [
        ("s3.localhost", {"config": "[default]\ns3 =\n  addressing_style = virtual\n"}),
        ("s3.localhost", {"AWS_VIRTUAL_HOSTED_STYLE_REQUEST": "True"}),
        ("runs.s3.localhost", {"AWS_VIRTUAL_HOSTED_STYLE_REQUEST": "true"}),
    ],
)
def test_virtual_hosted_addressing(scripted, configure, host, settings):
    address = f"127.0.0.1:{scripted.server.server_port}"
    configure(**settings)
    CALLS["put"](scripted(lambda request: request.reply(200)))
    assert scripted.requests[-1].path == "/runs/a/log/0", "an IP address has no subdomains"
    # As a proxy, the server receives the whole URL, and no name has to be resolved.
    configure(AWS_ENDPOINT_URL=f"http://{host}", HTTP_PROXY=f"http://{address}")
    CALLS["put"](scripted(lambda request: request.reply(200)))
    assert scripted.requests[-1].path == "http://runs.s3.localhost/a/log/0"


def test_oversized_object_is_refused_before_its_body_arrives(scripted):
    store = scripted(lambda request: (request.reply(200, length=10**12), request.server.finished.wait()))
    failure(InvalidObject, "1,000,000,000,000 bytes, expected at most 100", CALLS["get"], store)


@pytest.mark.parametrize("exists", [True, False])
def test_retry_after_a_lost_reply_uploads_only_a_missing_object(scripted, exists):
    store = scripted(lambda request: None)
    failure(OSError, "cannot write", CALLS["put"], store)
    scripted(lambda request: request.reply(200 if exists or request.command == "PUT" else 404))
    assert CALLS["put"](store) is not exists
    assert [request.command for request in scripted.requests] == ["PUT", "GET"] + ["PUT"] * (not exists)


def test_truncated_reply_is_transient(scripted):
    failure(OSError, "cannot read", CALLS["get"], scripted(lambda request: request.reply(200, b"half", length=8)))


def test_stalled_download_times_out(scripted, monkeypatch):
    monkeypatch.setattr(bucket, "STALL_SECONDS", 0.2)
    store = scripted(lambda request: (request.reply(200, b"half", length=8), request.server.finished.wait()))
    failure(OSError, "timed out", CALLS["get"], store)


def test_download_reports_progress_before_it_ends(scripted):
    def respond(request: Handler) -> None:
        request.reply(200, data[:-1], length=len(data))
        while not store.transferred and not request.server.finished.wait(0.01):
            pass
        request.wfile.write(data[-1:])

    data, store = os.urandom(1_000_000), scripted(respond)
    assert store.get("snapshot/0", len(data)) == data
    assert store.transferred == len(data)


def test_stalled_upload_times_out(scripted, monkeypatch):
    monkeypatch.setattr(bucket, "STALL_SECONDS", 0.2)
    failure(OSError, "timed out", CALLS["put"], scripted(lambda request: request.server.finished.wait()))


def test_slow_upload_succeeds_after_its_timeout_has_grown(scripted, monkeypatch):
    def respond(request: Handler) -> None:
        flags.append(store.is_uploading)
        time.sleep(0.7)
        with contextlib.suppress(OSError):
            request.reply(200)

    monkeypatch.setattr(bucket, "STALL_SECONDS", 0.2)
    flags, store = [], scripted(respond)
    for _ in range(8):
        with contextlib.suppress(OSError):
            store.put("snapshot/0", bytes(12_000))
            break
    assert store.transferred == 12_000
    assert any(flags) and not store.is_uploading


def accept_only(key_id: str):
    return lambda r: r.reply(200) if f"={key_id}/" in r.headers["Authorization"] else r.refuse(400, "ExpiredToken")


def test_expired_token_is_an_outage_until_the_profile_is_renewed(scripted, configure):
    def renew(key_id: str) -> None:
        configure(credentials=f"[default]\naws_access_key_id = {key_id}\naws_secret_access_key = {SECRET}\n")

    configure(AWS_ACCESS_KEY_ID="", AWS_SECRET_ACCESS_KEY="")
    renew("old")
    assert CALLS["put"](store := scripted(accept_only("old")))
    scripted(accept_only("new"))
    for call in CALLS.values():
        failure(OSError, "ExpiredToken.* Renew expired keys in the AWS profile", call, store)
    renew("new")
    failure(OSError, "ExpiredToken", CALLS["put"], store)
    assert CALLS["put"](store)
    assert "x-amz-security-token" not in scripted.requests[-1].headers, "that token belongs to another key"


def test_credential_process_runs_again_after_expiry(scripted, configure, tmp_path):
    def issue(key_id: str) -> None:
        keys = {"Version": 1, "AccessKeyId": key_id, "SecretAccessKey": SECRET, "SessionToken": f"{TOKEN}-{key_id}"}
        file.write_text(json.dumps(keys))

    file = tmp_path / "issued keys"
    configure(config=process_profile(f"print(open({str(file)!r}).read())"), **dict.fromkeys(KEYS, ""))
    issue("old")
    store = scripted(accept_only("old"))
    file.unlink()
    assert CALLS["put"](store), "the process does not run for each call"
    scripted.server.respond = accept_only("new")
    failure(OSError, "cannot be renewed: .* `aws sso login`", CALLS["put"], store)
    issue("new")
    failure(OSError, "ExpiredToken", CALLS["put"], store)
    assert CALLS["put"](store)
    assert scripted.requests[-1].headers["x-amz-security-token"] == f"{TOKEN}-new"


@pytest.mark.parametrize(
    "status, code", [(401, "Unauthorized"), (403, "AccessDenied"), (403, "RequestTimeTooSkewed"), (302, "Found")]
)
def test_refusal_is_an_outage_only_after_the_store_has_worked(scripted, status, code):
    assert CALLS["put"](store := scripted(lambda request: request.reply(200)))
    unused = scripted(lambda request: request.refuse(status, code))
    failure(SyncError, "cannot write", CALLS["put"], unused)
    failure(OSError, "cannot write", CALLS["put"], store)


def test_missing_permission_is_permanent(scripted):
    store = scripted(lambda r: r.refuse(403, "AccessDenied") if r.command == "DELETE" else objects(r))
    objects = Bucket()
    failure(SyncError, "cannot delete .* get, put and delete", check_conditional_writes, store)


def write_certificate(file: Path) -> Path:
    """Write a key and its self-signed certificate for 127.0.0.1."""
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.datetime.now(datetime.timezone.utc)
    name, day = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, file.stem)]), datetime.timedelta(days=1)
    builder = x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number(), now - day, now + day)
    hosts = x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address("127.0.0.1"))])
    pem, form = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8
    file.write_bytes(builder.add_extension(hosts, critical=False).sign(key, hashes.SHA256()).public_bytes(pem))
    file.with_suffix(".key").write_bytes(key.private_bytes(pem, form, serialization.NoEncryption()))
    return file


def test_ca_bundle_is_trusted_and_a_captive_portal_is_an_outage(scripted, configure, tmp_path):
    def get_request():
        context, (client, peer) = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), server.socket.accept()
        context.load_cert_chain(presented, presented.with_suffix(".key"))
        return context.wrap_socket(client, server_side=True), peer

    server, presented = scripted.server, write_certificate(tmp_path / "store.pem")
    server.get_request = get_request
    configure(AWS_ENDPOINT_URL=f"https://127.0.0.1:{server.server_port}")
    failure(SyncError, "not trusted.* AWS_CA_BUNDLE", CALLS["put"], scripted(lambda request: request.reply(200)))
    configure(AWS_CA_BUNDLE=str(presented))
    assert CALLS["put"](store := scripted(lambda request: request.reply(200)))
    presented = write_certificate(tmp_path / "portal.pem")
    failure(OSError, "not trusted", CALLS["put"], store)
    presented = tmp_path / "store.pem"
    assert store.put("log/1", b"data")


# ---- SeaweedFS -------------------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def server(tmp_path_factory) -> Iterator[SeaweedFS]:
    with SeaweedFS(tmp_path_factory.mktemp("seaweedfs")) as server:
        yield server


@pytest.fixture
def store(server, configure) -> BucketStore:
    server.start()
    configure(**server.environment)
    return BucketStore(server.url(f"tests/{secrets.token_hex(4)}"))


@pytest.mark.long("waits for the store's probe and retries")
@real_store
def test_objects_round_trip(store):
    check_conditional_writes(store)
    assert store.get("log/0", 10) is None and store.list("log") == []
    store.delete("log/0")
    for data in (b"bytes", bytearray(b"array"), memoryview(b"a view")[2:], b"", os.urandom(20_000_000)):
        assert store.put("log/0", data)
        assert bytes(store.get("log/0", len(data))) == data
    failure(InvalidObject, "20,000,000 bytes, expected at most 19,999,999", store.get, "log/0", 19_999_999)
    assert not store.put("log/0", b"again", exclusive=True)
    assert store.put("log/0", b"") and not store.put("log/0", b"again", exclusive=True), "empty objects exist too"
    store.delete("log/0")
    assert store.get("log/0", 10) is None


@pytest.mark.long("waits for the store's probe and retries")
@real_store
def test_racing_creates_have_one_winner(store):
    def race(name: str) -> None:
        barrier = threading.Barrier(4)

        def create(writer: int) -> bool:
            barrier.wait(timeout=120)
            return store.put(name, bytes([writer]) * 10_000, exclusive=True)

        with ThreadPoolExecutor(4) as writers:
            created = list(writers.map(create, range(4)))
        assert sum(created) == 1
        assert bytes(store.get(name, 10_000)) == bytes([created.index(True)]) * 10_000

    with ThreadPoolExecutor(10) as races:  # concurrently, because SeaweedFS delays each loser by 1 s
        list(races.map(race, [f"log/{version}" for version in range(30)]))


@real_store
def test_listing_has_all_pages_and_only_direct_children(store):
    names = [f"{number:04}" for number in range(1100)]
    with ThreadPoolExecutor(4) as threads:
        assert all(threads.map(lambda name: store.put(f"log/{name}", b""), [*names, "nested/0"]))
    store.put("logs/0", b"")
    assert sorted(store.list("log")) == names


@real_store
@each_call
@pytest.mark.parametrize("variable", KEYS)
def test_wrong_credentials_are_permanent(store, configure, variable, call):
    configure(**{variable: SECRET})
    failure(SyncError, "HTTP 403 .* credentials are valid", call, BucketStore(str(store)))


@real_store
@each_call
def test_missing_bucket_is_permanent(store, call):
    failure(SyncError, "Create the bucket 'missing'|Check that the bucket exists", call, BucketStore("s3://missing/a"))


@real_store
@pytest.mark.filterwarnings("ignore:.*fork")
def test_forked_child_can_use_the_store(store):
    def child() -> None:
        assert BucketStore(str(store)).put("log/own", b"") and store.put("log/inherited", b"")

    store.put("log/parent", b"")
    process = multiprocessing.get_context("fork").Process(target=child, daemon=True)
    process.start()
    process.join(120)
    assert process.exitcode == 0
    assert sorted(store.list("log")) == ["inherited", "own", "parent"]


@pytest.mark.long("waits for the store's probe and retries")
@real_store
def test_outage_is_transient_and_loses_nothing(server, store, monkeypatch):
    assert store.put("kept/0", b"kept", exclusive=True)
    server.pause()
    with monkeypatch.context() as patch:
        patch.setattr(bucket, "STALL_SECONDS", 0.3)
        try:
            for call in CALLS.values():
                failure(OSError, "timed out", call, store)
        finally:
            server.resume()
    assert store.put("kept/1", b"last", exclusive=True)
    server.kill()
    for call in CALLS.values():
        failure(OSError, "cannot", call, store)
    server.start()
    assert [bytes(store.get(f"kept/{number}", 4)) for number in range(2)] == [b"kept", b"last"]
    assert not store.put("kept/1", b"late", exclusive=True) and store.put("kept/2", b"next", exclusive=True)
