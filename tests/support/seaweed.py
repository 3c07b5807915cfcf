"""A SeaweedFS server on loopback, as the S3 store of tests and benchmarks. `make build/seaweedfs` installs it."""

from __future__ import annotations

import json
import os
import secrets
import signal
import socket
import subprocess
import time
import urllib.request
from pathlib import Path

from support.ports import free_ports

#: The program. SEAWEEDFS names another installation folder.
PROGRAM = Path(os.environ.get("SEAWEEDFS") or Path(__file__).parents[2] / "build" / "seaweedfs").absolute() / "bin/weed"
BUCKET = "runs"
_SERVICES = ("master", "volume", "filer", "s3")
_START_SECONDS = 180


class SeaweedFS:
    """One server process with the bucket ``runs``. Its ports, credentials and data in ``folder`` survive restarts.

    Example:
        >>> with SeaweedFS(folder) as server:
        ...     os.environ.update(server.environment)
        ...     store = BucketStore(server.url("prefix"))
    """

    def __init__(self, folder: Path):
        if not PROGRAM.exists():
            raise FileNotFoundError(f"SeaweedFS is not installed at {PROGRAM}: run `make build/seaweedfs`")
        self.folder = Path(folder).absolute()
        self.folder.mkdir(parents=True, exist_ok=True)
        names = [f"{service}.{kind}" for service in _SERVICES for kind in ("port", "port.grpc")]
        self.ports = dict(zip(names, free_ports(len(names))))
        self.endpoint = f"http://127.0.0.1:{self.ports['s3.port']}"
        #: Variables that point S3 clients at this server, and override the user's own settings.
        self.environment = {
            "AWS_ACCESS_KEY_ID": "tests",
            "AWS_SECRET_ACCESS_KEY": secrets.token_hex(16),
            "AWS_SESSION_TOKEN": "",
            "AWS_PROFILE": "",
            "AWS_REGION": "us-east-1",
            "AWS_ENDPOINT_URL_S3": self.endpoint,
            "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
            "AWS_CONFIG_FILE": os.devnull,
            "NO_PROXY": "127.0.0.1",
        }
        self.process: subprocess.Popen | None = None

    def __enter__(self) -> SeaweedFS:
        self.start()
        return self

    def __exit__(self, *exception: object) -> None:
        self.kill()

    def url(self, prefix: str) -> str:
        return f"s3://{BUCKET}/{prefix}"

    def start(self) -> None:
        """Start the server unless it runs, and wait until it accepts writes."""
        if self.process is not None:
            return
        keys = {"accessKey": "tests", "secretKey": self.environment["AWS_SECRET_ACCESS_KEY"]}
        identity = {"name": "tests", "credentials": [keys], "actions": ["Read", "Write", "List"]}
        (self.folder / "s3.json").write_text(json.dumps({"identities": [identity]}))
        options = {
            "ip": "127.0.0.1",
            "dir": self.folder,
            "master.peers": "none",
            "master.telemetry": "false",
            "volume.max": 100,
            "volume.minFreeSpace": "100MiB",
            "filer.localSocket": "filer.sock",  # relative, because socket paths are limited to 107 bytes
            "s3": "true",
            "s3.config": "s3.json",
            "s3.localSocket": "s3.sock",
            "s3.port.iceberg": 0,
            **self.ports,
        }
        command = [PROGRAM, "server", *(f"-{name}={value}" for name, value in options.items())]
        log = self.folder / "server.log"
        with log.open("a") as stream:
            # Without the caller's environment, it finds no other configuration, credentials or proxy.
            environment = {"HOME": str(self.folder), "TMPDIR": str(self.folder)}
            self.process = subprocess.Popen(command, cwd=self.folder, env=environment, stdout=stream, stderr=stream)
        deadline = time.monotonic() + _START_SECONDS
        while not self._accepts_writes():
            if self.process.poll() is not None or time.monotonic() > deadline:
                self.kill()
                raise RuntimeError(f"SeaweedFS did not start:\n{log.read_text()[-3000:]}")
            time.sleep(0.1)

    def _accepts_writes(self) -> bool:
        """Write a file twice, which creates the bucket. A new server accepts one write and then warms up for 15 s."""
        url = f"http://127.0.0.1:{self.ports['filer.port']}/buckets/{BUCKET}/ready"
        try:
            socket.create_connection(("127.0.0.1", self.ports["s3.port"]), timeout=10).close()
            opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            for _ in range(2):
                opener.open(urllib.request.Request(url, b"ready", method="PUT"), timeout=30).close()
        except OSError:
            return False
        return True

    def kill(self) -> None:
        """Kill the server with SIGKILL. :meth:`start` restarts it."""
        if self.process is not None:
            self.process.kill()
            self.process.wait()
            self.process = None
            for service in _SERVICES:  # no option moves these sockets
                Path(f"/tmp/seaweedfs-{service}-grpc-{self.ports[f'{service}.port.grpc']}.sock").unlink(missing_ok=True)

    def pause(self) -> None:
        """Stop the server with SIGSTOP. It still accepts connections, but does not answer."""
        self.process.send_signal(signal.SIGSTOP)
        os.waitpid(self.process.pid, os.WUNTRACED)

    def resume(self) -> None:
        self.process.send_signal(signal.SIGCONT)
