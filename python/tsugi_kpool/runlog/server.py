"""The embedded coordinator: serves a folder per run name over TCP, and aggregates the runs in it."""

import contextlib
import logging
import os
import re
import shutil
import socket
import threading
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import filelock

from ..comm.errors import SyncError
from .address import RUN_NAME, default_state_folder
from .clock import Clock
from .connection import Connection
from .service import AggregationService
from .store import Buffer, FolderStore, InvalidObject

_log = logging.getLogger(__name__)
#: Timeouts of the whole handshake and of an idle connection, and the longest wait for an object.
_HANDSHAKE_S, _SILENCE_S, _MAX_WAIT_S = 10.0, 60.0, 5.0
#: Limit of concurrent unauthenticated connections. A further one evicts the oldest from the busiest peer address.
_MAX_HANDSHAKES = 64
_NAME = re.compile(r"[0-9a-z][0-9a-z.]*(/[0-9a-z][0-9a-z.]*){0,2}")


class ServedFolder(FolderStore):
    """A folder whose only aggregator is in this process, and which wakes the threads that wait for an object."""

    aggregates = True

    def __init__(self, path: Path, clock: Clock):
        super().__init__(path)
        self.clock = clock

    def put_chunks(self, name: str, chunks: Iterable[Buffer], exclusive: bool) -> bool:
        is_written = super().put_chunks(name, chunks, exclusive)
        self.clock.notify()
        return is_written


class Server:
    """Starts listening at once, in background threads.

    Args:
        port: 0 picks a free port.
        log: Receives a line when a worker joins or leaves, and about errors.
        state: The folder for the runs; by default one in the user's state directory.

    Raises:
        OSError: If the port is not available.
        SyncError: If the folder is not available.
    """

    def __init__(
        self,
        host: str,
        port: int,
        key: bytes,
        log: Callable[[str], None] = lambda line: None,
        state: str | os.PathLike | None = None,
    ):
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self._socket = socket.create_server((host, port), family=family, backlog=64)
        self.port: int = self._socket.getsockname()[1]
        self.folder = default_state_folder(self.port, key) if state is None else Path(state)
        try:
            self._folder_lock = _lock_folder(self.folder)
        except SyncError:
            self._socket.close()
            raise
        #: By run name, for those that have been accessed.
        self.services: dict[str, AggregationService] = {}
        self._key, self._announce, self._lock = key, log, threading.Lock()
        self._folders: dict[str, ServedFolder] = {}
        self._connections: set[Connection] = set()
        self._handshakes: dict[Connection, str] = {}  # the peer address of each unauthenticated one, oldest first
        self._is_closed = False
        threading.Thread(target=self._accept, name="tsugi_kpool coordinator", daemon=True).start()

    def _accept(self) -> None:
        while True:
            try:
                client, peer = self._socket.accept()
            except OSError as error:
                if self._is_closed:
                    return
                _log.warning("cannot accept a connection: %s", error)  # for example, too many open files
                time.sleep(1.0)
                continue
            if len(pending := self._handshakes.copy()) >= _MAX_HANDSHAKES:
                hosts = list(pending.values())
                evicted = max(pending, key=lambda each: hosts.count(pending[each]))
                self._handshakes.pop(evicted, None)
                with contextlib.suppress(OSError):  # its thread wakes and closes it
                    evicted.socket.shutdown(socket.SHUT_RDWR)
            self._connections.add(connection := Connection(client))
            self._handshakes[connection] = peer[0]
            threading.Thread(target=self._serve, args=(connection,), name="tsugi_kpool connection", daemon=True).start()

    def _serve(self, connection: Connection) -> None:
        try:
            connection.accept(self._key, _HANDSHAKE_S)
            self._handshakes.pop(connection, None)
            connection.socket.settimeout(_SILENCE_S)
            while not self._is_closed:
                self._reply(connection, connection.receive())
        except (OSError, ValueError) as error:  # a disconnect, or not a worker
            _log.debug("connection closed: %r", error)
        finally:
            self._handshakes.pop(connection, None)
            self._connections.discard(connection)
            connection.socket.close()

    def _reply(self, connection: Connection, request: dict[str, Any]) -> None:
        """Run one storage call. Objects are streamed from and to their files, so memory does not grow with the workers."""
        with contextlib.ExitStack() as stack:
            try:
                result, file = self._call(request, connection, stack)
                reply = {"result": result}
            except (OSError, KeyError, TypeError, ValueError) as error:
                kind = "invalid" if isinstance(error, InvalidObject) else "refused"
                reply, file = {"error": str(error), "kind": "transient" if isinstance(error, OSError) else kind}, None
            connection.skip_body()
            connection.send(reply, file or b"")

    def _call(self, request: dict[str, Any], connection: Connection, stack: contextlib.ExitStack) -> tuple[Any, Any]:
        call, run, name = request["call"], request["run"], request["name"]
        if not (re.fullmatch(RUN_NAME, run) and _NAME.fullmatch(name)) or call not in ("put", "get", "list", "delete"):
            raise ValueError(f"invalid request: {call!r} of {name!r} in run {run!r}")
        with self._lock:
            if self._is_closed:
                raise ConnectionError("the coordinator is stopping")
            if run not in self.services:
                self._folders[run] = folder = ServedFolder(self.folder / "runs" / run, Clock())
                self.services[run] = AggregationService(folder, self._key, folder.clock, self._announce)
        folder = self._folders[run]
        if call == "put":
            stack.callback(self.services[run].wake)
            return folder.put_chunks(name, connection.body(), request["exclusive"]), None
        if call == "get":
            folder.clock.wait((folder.path / name).exists, min(request["wait_s"], _MAX_WAIT_S))
            file = folder.open(name, request["max_bytes"])
            return file is not None, file and stack.enter_context(file)
        if call == "list":
            return folder.list(name), None
        folder.delete(name)
        return None, None

    def close(self) -> None:
        """Close all connections. Workers continue alone and keep trying to reconnect."""
        with self._lock:
            self._is_closed = True
        with contextlib.suppress(OSError):  # only shutdown wakes the accepting thread
            self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()
        for connection in self._connections.copy():
            connection.close()
        for service in self.services.values():
            service.close()
        self._folder_lock.release()


def _lock_folder(folder: Path) -> filelock.BaseFileLock:
    """Take the folder for this process, and remove what an interrupted write has left."""
    lock = filelock.FileLock(folder / "lock", timeout=2.0, thread_local=False)
    try:
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        lock.acquire()
    except filelock.Timeout:
        raise SyncError(f"the state folder {folder} is in use by another coordinator") from None
    except OSError as error:
        raise SyncError(f"the state folder {folder} cannot be used: {error.strerror or error}") from error
    for partial in folder.glob("runs/*/partial"):
        shutil.rmtree(partial, ignore_errors=True)
    return lock
