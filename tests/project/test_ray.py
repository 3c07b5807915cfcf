"""The Ray Train example, on two workers.

Ray probes cloud metadata addresses when it starts, so it runs only in a network namespace that has nothing but loopback.
The test runs this file as a script in such a namespace.
"""

from __future__ import annotations

import fcntl
import json
import os
import socket
import struct
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from released.examples import released_examples

ROOT = Path(__file__).resolve().parents[2]
RAY = ROOT / "build" / "ray"
#: The example, and its released version if that differs.
VERSIONS = {"current": (ROOT / "examples" / "ray_train.py").read_bytes()}
if (released := released_examples()["ray_train"]) != VERSIONS["current"]:
    VERSIONS["released"] = released
# From netdevice(7). Using them directly saves a dependency on iproute2.
SIOCGIFFLAGS, SIOCSIFFLAGS, IFF_UP = 0x8913, 0x8914, 1
INTERFACE_FLAGS = struct.Struct("16sH22x")


def unshare_command() -> list[str]:
    """Return a command prefix that isolates the network. The PID namespace ends all of Ray's processes with the script."""
    user = [] if os.geteuid() == 0 else ["--map-root-user"]
    command = ["unshare", *user, "--net", "--pid", "--mount-proc", "--kill-child"]
    try:
        subprocess.run([*command, "true"], capture_output=True, text=True, check=True)
    except (OSError, subprocess.CalledProcessError) as error:
        pytest.skip(f"Ray needs a network namespace, and none can be created: {getattr(error, 'stderr', error)}")
    return command


@pytest.mark.long("starts a Ray cluster")
@pytest.mark.skipif(sys.version_info < (3, 11), reason="Ray's dependencies are pinned for Python 3.11 and newer")
@pytest.mark.sample(1, of="Liger and Ray")
@pytest.mark.timeout(1500)
@pytest.mark.parametrize("version", VERSIONS.values(), ids=VERSIONS.keys())
def test_loop_and_trainer_learn_and_agree_under_ray(version, tmp_path):
    (tmp_path / "ray_train.py").write_bytes(version)
    command = [*unshare_command(), sys.executable, __file__]
    assert (RAY / "ray").is_dir(), "Ray is not installed: run `make build/ray`"
    environment = {
        "PATH": os.environ["PATH"],
        "HOME": str(tmp_path),
        "PYTHONPATH": os.pathsep.join(map(str, (ROOT / "python", ROOT / "tests", tmp_path, RAY))),
        "CUDA_VISIBLE_DEVICES": "",
        "GLOO_SOCKET_IFNAME": "lo",
        "HF_HUB_OFFLINE": "1",
        "OMP_NUM_THREADS": "1",
        "RAY_USAGE_STATS_ENABLED": "0",
        # On a busy machine, Ray's defaults starve its workers and then time out.
        "RAY_worker_niceness": "0",
        "RAY_memory_monitor_refresh_ms": "0",
        "RAY_health_check_failure_threshold": "1000",
        "RAY_agent_register_timeout_ms": "600000",
        "RAY_gcs_server_request_timeout_seconds": "600",
        "RAY_gcs_server_port_wait_time_s": "600",
        "RAY_DASHBOARD_STARTUP_TIMEOUT_S": "600",
        "RAY_raylet_start_wait_time_s": "600",
        "RAY_worker_register_timeout_seconds": "600",
        "RAY_TRAIN_WORKER_GROUP_START_TIMEOUT_S": "600",
    }
    with tempfile.TemporaryDirectory(dir="/tmp") as sockets:  # tmp_path is too long for a socket's address
        done = subprocess.run(
            [*command, sockets], cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=1200
        )
    assert done.returncode == 0, done.stdout[-5000:] + done.stderr[-5000:]
    losses, checkpoint = json.loads((tmp_path / "result.json").read_text())
    assert set(losses) == {"train_in_loop", "train_with_trainer"}
    for loss in losses.values():
        first, second = loss["after"]
        assert first == second, "the workers train on different data, so only synchronization makes them equal"
        assert first < loss["before"] - 0.1
    saved = {file.name for file in Path(checkpoint, "checkpoint").iterdir()}
    assert saved >= {"adapter_model.safetensors", "kpool_state_rank0.pt", "kpool_state_rank1.pt"}


def is_up(control: socket.socket, interface: str) -> bool:
    reply = fcntl.ioctl(control, SIOCGIFFLAGS, INTERFACE_FLAGS.pack(interface.encode(), 0))
    return bool(INTERFACE_FLAGS.unpack(reply)[1] & IFF_UP)


def run_example(temporary: str) -> None:
    with socket.socket() as control:
        interfaces_up = [name for _, name in socket.if_nameindex() if is_up(control, name)]
        if interfaces_up not in ([], ["lo"]):
            sys.exit(f"Refusing to start Ray outside a new network namespace: {interfaces_up} are up.")
        fcntl.ioctl(control, SIOCSIFFLAGS, INTERFACE_FLAGS.pack(b"lo", IFF_UP))
    Path.home().joinpath("ray_bootstrap_config.yaml").write_text("provider:\n  type: local\n")  # skips the probes

    import ray
    import ray_train

    ray.init(
        "local",
        num_cpus=2,
        include_dashboard=False,
        object_store_memory=100 << 20,
        _node_ip_address="127.0.0.1",
        _temp_dir=temporary,
    )
    result = ray_train.main(str(Path("storage").absolute()))
    Path("result.json").write_text(json.dumps([result.return_value, result.checkpoint.path]))


if __name__ == "__main__":
    run_example(sys.argv[1])
