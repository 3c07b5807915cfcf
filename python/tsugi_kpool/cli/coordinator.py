"""``tsugi-kpool coordinator``: run the coordinator for elastic training."""

import argparse
import contextlib
import ipaddress
import json
import socket
import time
from collections.abc import Callable, Collection
from pathlib import Path
from typing import NoReturn

from ..comm.errors import SyncError
from ..runlog import COORDINATOR_VARIABLE
from ..runlog.address import BucketAddress, load_key, parse_address
from ..runlog.clock import Clock
from ..runlog.ledger import Ledger
from ..runlog.server import Server
from ..runlog.service import AggregationService
from ..runlog.status import metrics_of
from ..runlog.store import check_conditional_writes
from .common import CommandError, shell_assignment

#: Interval between lines of --log.
LOG_S = 5.0
#: Documentation addresses. Connecting a UDP socket to them selects a route without sending anything.
_UNROUTED = "192.0.2.1", "2001:db8::1"
Services = Callable[[], Collection[AggregationService]]


def main(options: argparse.Namespace) -> NoReturn:
    with contextlib.ExitStack() as stack:
        services = (_serve_folder if options.bucket is None else _serve_bucket)(options, stack)
        seen: dict[str, tuple[int, float]] = {}
        while True:
            time.sleep(LOG_S)
            ledgers = [ledger for service in list(services()) if (ledger := service.ledger) and ledger.steps]
            if options.log is not None and ledgers:
                try:
                    _append_rows(options.log, ledgers, seen)
                except OSError as error:  # a full disk must not stop the coordinator
                    _announce(f"--log {options.log} cannot be written ({error.strerror}): logging is turned off")
                    options.log = None


def _say(line: str) -> None:
    with contextlib.suppress(OSError):  # a full disk under the output must not stop the coordinator
        print(line, flush=True)


def _announce(line: str) -> None:
    _say(f"{time.strftime('%H:%M:%S')}  {line}")


def _append_rows(file: Path, ledgers: Collection[Ledger], seen: dict[str, tuple[int, float]]) -> None:
    """Log each run that has or just had workers. ``seen`` holds each run's version, and when it was first seen."""
    with file.open("a", encoding="utf-8") as stream:
        for ledger in ledgers:
            if is_new := ledger.id not in seen or seen[ledger.id][0] != ledger.version:
                seen[ledger.id] = ledger.version, time.monotonic()
            now = ledger.run_time + time.monotonic() - seen[ledger.id][1]
            if is_new or ledger.present(now - 2 * LOG_S):
                added = {w.name: w.steps for w in ledger.workers.values() if w.steps}
                row = metrics_of(ledger._replace(run_time=now)) | {"time": round(time.time(), 1), "added": added}
                stream.write(json.dumps(row | {"run": ledger.id}) + "\n")


def _serve_folder(options: argparse.Namespace, stack: contextlib.ExitStack) -> Services:
    try:
        key = load_key(options.key_file)
    except SyncError as error:
        raise CommandError(str(error)) from error
    try:
        server = Server(options.host, options.port, bytes.fromhex(key), _announce, options.state)
    except SyncError as error:
        raise CommandError(f"{error}. Choose another with --state.") from error
    except OSError as error:
        raise CommandError(
            f"--host {options.host} --port {options.port} is not available: {error.strerror or error}."
        ) from error
    stack.callback(server.close)
    host, where = advertised_host(options.host)
    _say(f"The coordinator is running. Before starting a training script, run this on {where}:\n")
    address = f"{f'[{host}]' if ':' in host else host}:{server.port}#{key}"
    _say(f"    {shell_assignment(COORDINATOR_VARIABLE, address)}\n")
    _say("The part after # is the key; anyone who has it can join and read the adapter.")
    _say(f"Runs are stored in {server.folder}.")
    return server.services.values


def _serve_bucket(options: argparse.Namespace, stack: contextlib.ExitStack) -> Services:
    if options.state is not None:
        raise CommandError(f"--state is {options.state}, but the run is stored in the bucket. Leave it out.")
    try:
        has_key = "#" in options.bucket
        address = parse_address(options.bucket + ("" if has_key else f"#{load_key(options.key_file)}"), "BUCKET")
        if not isinstance(address, BucketAddress):
            raise ValueError(f"BUCKET is {address}, expected s3://bucket/run#key; to listen, use --host and --port")
        store = address.open()
        check_conditional_writes(store)
    except (ValueError, OSError, SyncError) as error:
        raise CommandError(str(error)) from error
    service = AggregationService(store, address.key, Clock(), _announce)
    stack.callback(service.close)
    _say("Aggregating for the workers that have this setting. If this process stops, one of them takes over.\n")
    _say(f"    {shell_assignment('TSUGI_KPOOL_COORDINATOR', f'{address}#{address.key.hex()}')}\n")
    return lambda: [service]


def advertised_host(host: str) -> tuple[str, str]:
    """Return the address that workers should connect to, and a description of which workers can."""
    found = str(socket.getaddrinfo(host, None, proto=socket.IPPROTO_TCP)[0][4][0])
    address = ipaddress.ip_address(found.partition("%")[0])
    if address.is_loopback:
        return host, "this host (use --host 0.0.0.0 to accept other hosts)"
    if not address.is_unspecified:
        return host, "each worker"
    six = address.version == 6
    with socket.socket(socket.AF_INET6 if six else socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.connect((_UNROUTED[six], 9))
            return probe.getsockname()[0], "each worker"
        except OSError:
            return socket.gethostname(), "each worker"
