"""The sideband: a heartbeat monitor that measures how far other nodes are ahead or behind.

One agent per host runs in a native thread without the GIL. Its measurements are advisory: triggers use them only
through records that all ranks have exchanged. src/sideband/PROTOCOL.md has the wire format and threat model.
"""

from __future__ import annotations

import hashlib
import json
import numbers
import os
import re
import secrets
import socket
import time
from collections import Counter
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
import torch.distributed as dist

from . import ops
from .comm import key_exchange
from .comm.errors import SyncError, format_ranks
from .comm.interfaces import reachable_from
from .comm.ranks import process_group
from .comm.rendezvous import Rendezvous, RendezvousError, own_address, restarts

if TYPE_CHECKING or ops.available():
    from ._native import SidebandAgent, read_sideband_key, sideband_constants


#: State names, indexed by ``snapshot()["state"]``.
STATES = ("unknown", "alive", "suspect", "dead")
#: A live node becomes suspect when its ``snapshot()["phi"]`` exceeds this threshold.
PHI_SUSPECT: float = float(sideband_constants()["phi_suspect"]) if ops.available() else float("nan")
_COLUMNS = dict(node=np.uint16, state=np.uint8, boot=np.uint64, step=np.int64, lag=np.int64, fill=np.float32)
_COLUMNS |= dict.fromkeys("silence_ms phi drift_ms bound_ms offset_ms skew_ppm step_ms".split(), np.float64)
_COLUMNS |= dict(fires=np.uint32, holds=np.uint32)
#: ``host:port`` or ``[ip]:port``, with an optional ``tcp://`` prefix.
_ADDRESS = re.compile(r"(tcp://)?(\[(?P<ip>[^\[\]/\s]+)\]|(?P<name>[^\[\]/\s]+)):(?P<port>[0-9]{1,5})")


class Sideband:
    """Monitor the liveness and step timing of the other nodes in a job.

    In a forked child, such as a DataLoader worker, the agent's sockets are closed and a started sideband behaves as if
    stopped. The child can start its own.

    Args:
        address: This node's ``[tcp://]host:port`` (``[::1]:port`` for IPv6), spelled as in the other nodes' ``peers``.
        peers: The other nodes' addresses. Together with ``address`` they must form the same set on every node. If
            empty, they are exchanged through the torch.distributed store: every rank of ``group`` must call
            :meth:`start`, and the lowest rank on each host runs the agent.
        psk_file: File with the shared key (64 hex digits, mode 600). Default: ``KPOOL_PSK_FILE``. Required with
            ``peers``; otherwise, if unset, rank 0 generates a key and encrypts it for each of the other hosts.
        group: Process group. Default: all ranks.
        heartbeat_ms: Heartbeat interval, from 1 to 10000 ms.
        dead_after_ms: Time without a heartbeat after which a node is considered dead.
        expire_after_ms: Time without a heartbeat after which a dead node's data is discarded.
        job: Job name. Nodes of other jobs are rejected. A random suffix is added when the store is used.
        timeout_s: How long :meth:`start` waits for the other ranks.

    Examples:
        >>> with Sideband() as sideband:  # on every rank, after init_process_group()
        ...     sideband.report_step(0)
        ...     drift = sideband.max_drift_ms_across_peers()
    """

    def __init__(
        self,
        address: str = "127.0.0.1:51820",
        peers: Sequence[str] = (),
        *,
        psk_file: str | None = None,
        group: dist.ProcessGroup | None = None,
        heartbeat_ms: int = 50,
        dead_after_ms: int = 5000,
        expire_after_ms: int = 60000,
        job: str = "",
        timeout_s: float = 600.0,
    ) -> None:
        ops.require_native("Sideband")
        self._address = _parse_address("address", address)
        if isinstance(peers, str):
            raise ValueError(f"peers is {peers!r}, but must be a list of addresses: [{peers!r}]")
        self._peers = [_format_address(*_parse_address("peers", peer)) for peer in peers]
        self._psk_file = psk_file or os.environ.get("KPOOL_PSK_FILE") or None
        self._group = group
        times = {"heartbeat_ms": heartbeat_ms, "dead_after_ms": dead_after_ms, "expire_after_ms": expire_after_ms}
        self._times = {name: _positive_int(name, value) for name, value in times.items()}
        self._job = job
        if not timeout_s > 0:
            raise ValueError(f"timeout_s is {timeout_s!r}, but must be a positive number of seconds")
        self._timeout_s = float(timeout_s)
        self._agent: SidebandAgent | None = None
        self._ended = False
        self.node: int | None = None
        """This host's node index, or None before :meth:`start`."""
        self.hosts = 0
        """The number of nodes in the job, or 0 before :meth:`start`."""

    @classmethod
    def from_config(cls, config: Any, group: dist.ProcessGroup | None = None) -> Sideband:
        """Create a sideband from the ``sideband_*`` fields of a configuration, without starting it."""
        heartbeat_ms = config.sideband_heartbeat_ms
        return cls(
            config.sideband_addr,
            config.sideband_peers,
            psk_file=getattr(config, "sideband_psk_file", None),
            group=group,
            heartbeat_ms=heartbeat_ms,
            dead_after_ms=max(5000, 8 * heartbeat_ms),
            expire_after_ms=max(60000, 16 * heartbeat_ms),
            timeout_s=config.sync_timeout_s,
        )

    def start(self) -> Sideband:
        """Start the agent. Without ``peers``, first wait up to ``timeout_s`` for all ranks. Failures close the port.

        Raises:
            ValueError: If an address, interval or key file is invalid.
            SyncError: If a rank does not join in time. Its ``missing`` attribute lists the ranks.
            RuntimeError: If already started, or if there are no peers and torch.distributed is not initialized.
        """
        if self.node is not None:
            raise RuntimeError("the sideband has already been started; create a new Sideband")
        if self._peers:
            self._start_from_addresses()
        elif dist.is_available() and dist.is_initialized():
            self._start_from_store()
        else:
            raise RuntimeError("the sideband has no peers: pass peers=[...] or initialize torch.distributed")
        return self

    def _start_from_addresses(self) -> None:
        own = _format_address(*self._address)
        for name, address in [("address", own), *(("peers", peer) for peer in self._peers)]:
            if address.endswith(":0"):
                raise ValueError(f"{name} has {address!r}, but a fixed, nonzero port is required when peers is set")
        if self._psk_file is None:
            raise ValueError("a shared key is required when peers is set: set KPOOL_PSK_FILE or psk_file")
        nodes = sorted({own, *self._peers})
        key, node = read_sideband_key(self._psk_file), nodes.index(own)
        try:
            agent = SidebandAgent(own)
        except ValueError as error:
            if os.environ.get("LOCAL_WORLD_SIZE", "1") == "1" or "in use" not in str(error):
                raise
        else:  # if local ranks share this address, the first to bind it runs the agent
            self._run(agent, node, nodes, key, self._job, restarts())
        self.hosts = len(nodes)
        self.node = node

    def _start_from_store(self) -> None:
        ranks = dist.get_process_group_ranks(process_group(self._group))
        rank, first = dist.get_rank(), ranks[0]
        if rank not in ranks:
            raise ValueError(f"this process (rank {rank}) is not in group, which has ranks {ranks}")
        rendezvous = _Rendezvous(ranks, rank, self._timeout_s)
        hello: dict[str, Any] = {"host": _host_identity(), "has_key_file": self._psk_file is not None, **self._times}
        hello["address"] = own_address(dist.distributed_c10d._get_default_store())
        hello["public_key"] = key_exchange.public_key()
        if rank == first:
            hello["epoch"] = restarts()  # restart counts can differ between hosts, so use the first rank's
            hello["job"] = secrets.token_hex(16)
        hellos = {other: json.loads(text) for other, text in rendezvous.exchange("hello", json.dumps(hello)).items()}
        _starts[tuple(ranks)] += 1  # only now, so that all ranks can retry if one did not join

        leaders: dict[str, int] = {}  # lowest rank per host, in rank order
        for other in ranks:
            leaders.setdefault(hellos[other]["host"], other)
        hellos[rank] = hello  # the store's entry for this rank may differ from what it sent
        for leader in leaders.values():
            _check_compatible(first, hellos[first], leader, hellos[leader], self._times)
        node = list(leaders).index(hello["host"])
        if leaders[hello["host"]] == rank:
            job, epoch = self._job + hellos[first]["job"], hellos[first]["epoch"]
            public_keys = {leader: hellos[leader].get("public_key", "") for leader in leaders.values()}
            key = None if self._psk_file else _agree_on_key(rendezvous, rank, public_keys)
            addresses = [each["address"] for each in hellos.values() if "address" in each]  # earlier releases send none
            reachable = reachable_from(addresses, hello["address"])
            self._start_as_leader(rendezvous, node, list(leaders.values()), key, job, epoch, reachable)
        self.hosts = len(leaders)
        self.node = node

    def _start_as_leader(
        self,
        rendezvous: _Rendezvous,
        node: int,
        leaders: list[int],
        key: str | None,
        job: str,
        epoch: int,
        reachable: str,
    ) -> None:
        """Start this host's agent, and publish its address or its error so that the other hosts do not hang."""
        try:
            if self._psk_file is not None:  # a key file always overrides a key from the store
                key = read_sideband_key(self._psk_file)
            agent, address = self._listen(reachable, alone=len(leaders) == 1)
        except (ValueError, OSError) as error:
            rendezvous.exchange("address", json.dumps({"address": "", "failure": str(error)}), leaders)
            raise
        try:
            values = rendezvous.exchange("address", json.dumps({"address": address, "failure": ""}), leaders)
            answers = [json.loads(values[leader]) for leader in leaders]
            for leader, answer in zip(leaders, answers, strict=True):
                if answer["failure"]:
                    raise ValueError(f"the sideband of rank {leader} could not start: {answer['failure']}")
        except BaseException:
            agent.stop()  # a retained traceback would otherwise keep the port open
            raise
        if key is not None:  # always true here; narrows the type
            self._run(agent, node, [answer["address"] for answer in answers], key, job, epoch)

    def _listen(self, reachable: str, alone: bool) -> tuple[SidebandAgent, str]:
        """Listen on an address that other hosts can reach, using a free port if the requested one is taken."""
        host, port = self._address
        if host in ("127.0.0.1", "localhost", "::1", "0.0.0.0", "::") and not alone:
            host = reachable
        try:
            agent = SidebandAgent(_format_address(host, port))
        except ValueError:
            agent = SidebandAgent(_format_address(host, 0))
        return agent, _format_address(host, agent.port)

    def _run(self, agent: SidebandAgent, node: int, nodes: list[str], key: str, job: str, epoch: int) -> None:
        digest = int.from_bytes(hashlib.blake2b(job.encode(errors="surrogateescape"), digest_size=8).digest(), "little")
        try:
            agent.start(node=node, peers=nodes, key=key, job=digest, epoch=epoch, **self._times)
        except BaseException:
            agent.stop()
            raise
        self._agent, self._ended = agent, False

    @property
    def _running(self) -> SidebandAgent | None:
        """The agent, or None before :meth:`start`, after :meth:`stop`, and in a forked child."""
        return None if self._agent is None or self._ended or self._agent.forked else self._agent

    def report_step(
        self, step: int, duration_ms: float = 0.0, fill: float = 0.0, fires: int = 0, holds: int = 0
    ) -> None:
        """Report that this node has reached ``step`` (zero-based). Non-blocking; takes about a microsecond.

        ``fill`` is the gradient buffer's fill level from 0 to 1. ``fires`` and ``holds`` are cumulative counts.
        """
        if (agent := self._running) is not None:
            agent.report_step(step, duration_ms, fill, fires, holds)

    def snapshot(self) -> dict[str, Any]:
        """Return per-peer arrays in node order, as of the last heartbeat, and connection counters.

        The arrays are ``node``, ``state`` (index into :data:`STATES`), ``boot``, ``silence_ms``, ``phi`` (see
        :data:`PHI_SUSPECT`), ``step`` (-1 if none), ``lag`` (local step minus peer step), ``drift_ms`` (live peers only;
        positive if the peer reached the step later), ``bound_ms``, ``offset_ms`` (peer clock minus local clock),
        ``skew_ppm``, ``step_ms``, ``fill``, ``fires`` and ``holds``. Unknown values are NaN. The arrays are empty on
        ranks without an agent, after :meth:`stop`, and in a forked child. ``refused`` and ``closed`` count connections
        by reason; ``bytes_sent`` and ``bytes_received`` are totals.
        """
        agent = self._running
        found = agent.snapshot() if agent else {"refused": {}, "closed": {}, "bytes_sent": 0, "bytes_received": 0}
        arrays = {name: np.asarray(found.get(name, ()), dtype) for name, dtype in _COLUMNS.items()}
        return {**found, **arrays}

    def drift_ms(self, peer: int) -> float | None:
        """Return the drift relative to node ``peer`` in ms, or None if unknown."""
        found = self.snapshot()
        drift = found["drift_ms"][found["node"] == peer]
        return float(drift[0]) if drift.size and np.isfinite(drift[0]) else None

    def max_drift_ms_across_peers(self) -> float | None:
        """Return the largest absolute drift among live peers in ms, or None if unknown."""
        furthest = self.furthest()
        return None if furthest is None else abs(furthest[0])

    def furthest(self) -> tuple[float, float] | None:
        """Return ``(drift, error bound)`` in ms of the live peer with the largest absolute drift, or None."""
        found = self.snapshot()
        drift = np.where(np.isfinite(found["drift_ms"]), found["drift_ms"], 0.0)
        if not np.isfinite(found["drift_ms"]).any():
            return None
        node = np.abs(drift).argmax()
        return float(drift[node]), float(found["bound_ms"][node])

    def stop(self) -> bool:
        """Notify the peers and stop the agent. Return whether its port and connections closed within one second.

        Repeated calls, and calls in a forked child, do nothing and return True.
        """
        self._ended = True
        return self._agent is None or self._agent.stop()

    def __enter__(self) -> Sideband:
        return self.start()

    def __exit__(self, *_: object) -> None:
        self.stop()


#: Number of starts per set of ranks. It is equal on all of them, so it makes each start's store keys unique.
_starts: Counter[tuple[int, ...]] = Counter()


class _Rendezvous:
    """Exchanges startup data between ranks through the job's store, under a single deadline."""

    def __init__(self, ranks: Sequence[int], rank: int, timeout_s: float):
        self._ranks, self._rank, self._timeout_s = tuple(ranks), rank, timeout_s
        self._end = time.monotonic() + timeout_s
        self._name = f"tsugi_kpool/sideband/{'-'.join(map(str, ranks))}/{_starts[self._ranks]}"

    def exchange(self, topic: str, value: str, ranks: Sequence[int] | None = None) -> dict[int, str]:
        """Publish ``value`` under ``topic`` and return the values of ``ranks`` (default: all ranks).

        Raises SyncError if a rank or the store times out.
        """
        store = dist.distributed_c10d._get_default_store()
        rendezvous = Rendezvous(store, f"{self._name}/{topic}", ranks or self._ranks, self._rank, again=True)
        try:
            return rendezvous.hold(value, max(self._end - time.monotonic(), 0.0))
        except RendezvousError as absence:
            raise self._timeout_error(absence) from absence.__cause__

    def _timeout_error(self, absence: RendezvousError) -> SyncError:
        limit, start = f"within {self._timeout_s:g} s (sync_timeout_s)", "the sideband could not start:"
        if absence.__cause__ is not None:
            return SyncError(f"{start} the job's store failed: {absence.__cause__}")
        if absence.store_is_gone:
            return SyncError(
                f"{start} the job's store did not respond {limit}. Check that the rank hosting it, usually rank 0, is "
                "running and reachable"
            )
        return SyncError(
            f"{start} {format_ranks(absence.missing)} did not join {limit}. Check that every rank sets "
            "sideband_enabled=True (or calls Sideband.start()) and that none failed earlier.",
            absence.missing,
        )


def _agree_on_key(rendezvous: _Rendezvous, rank: int, public_keys: dict[int, str]) -> str:
    """Return a new key that the ranks of ``public_keys`` share. The first generates it, and encrypts it for the others."""
    if earlier := [other for other, public in public_keys.items() if not public]:
        raise ValueError(
            f"the release on {format_ranks(earlier)} would share the sideband's key in plain text: install the same "
            "release on every host, or set KPOOL_PSK_FILE on all"
        )

    first, *others = public_keys
    if rank != first:
        messages = json.loads(rendezvous.exchange("key", "{}", list(public_keys))[first])
        return key_exchange.decrypt(messages[str(rank)], public_keys[first])

    key = secrets.token_hex(32)
    messages = {other: key_exchange.encrypt(key, public_keys[other]) for other in others}
    rendezvous.exchange("key", json.dumps(messages), list(public_keys))
    return key


def _check_compatible(
    first: int, theirs: dict[str, Any], rank: int, ours: dict[str, Any], times: dict[str, int]
) -> None:
    if ours["has_key_file"] != theirs["has_key_file"]:
        with_file, without = (first, rank) if theirs["has_key_file"] else (rank, first)
        raise ValueError(
            f"rank {with_file} has a key file, but rank {without} does not: set KPOOL_PSK_FILE on every host"
        )
    for name in times:
        if ours[name] != theirs[name]:
            raise ValueError(
                f"{name} is {theirs[name]} on rank {first} and {ours[name]} on rank {rank}: use the same value on all ranks"
            )


def _parse_address(name: str, address: str) -> tuple[str, int]:
    match = _ADDRESS.fullmatch(address) if isinstance(address, str) else None
    if match is None or int(match["port"]) > 65535:
        raise ValueError(f"{name} has {address!r}, but addresses must be host:port, or [::1]:port for IPv6")
    return match["name"] or match["ip"], int(match["port"])


def _positive_int(name: str, value: int) -> int:
    if isinstance(value, bool) or not isinstance(value, numbers.Integral) or not 0 < value < 2**63:
        raise ValueError(f"{name} is {value!r}, but must be a positive integer number of milliseconds")
    return value


def _format_address(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _host_identity() -> str:
    """Return an identifier that two ranks share if and only if they share a host and network namespace."""
    parts = [socket.gethostname()]
    if os.path.exists("/proc/sys/kernel/random/boot_id"):
        with open("/proc/sys/kernel/random/boot_id") as file:
            parts.append(file.read().strip())
        parts.append(str(os.stat("/proc/self/ns/net").st_ino))
    return "/".join(parts)
