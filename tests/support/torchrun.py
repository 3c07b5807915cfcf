"""A job under ``torchrun``, with a launcher and a working directory for each host. As a script, it is one rank.

The ranks run ``tsugi-kpool`` unchanged, except that they measure given speeds and are less patient.
"""

import contextlib
import json
import os
import signal
import sys
import time
from pathlib import Path

import psutil

_LAUNCHER = "import os, sys; from torch.distributed import run; os.chdir(sys.argv[1]); run.main(sys.argv[2:])"


class Job:
    """Starts a command on the hosts. All its processes have ended when the ``with`` block has.

    Args:
        forks: Whether torchrun forks its ranks, which saves their imports.
        setup: The arguments of :func:`_rank_main`.
    """

    def __init__(self, hosts, ranks_per_host, arguments, forks=True, options=(), **setup):
        from support import forked
        from support.ports import free_ports

        self.hosts, self._ranks_per_host = hosts, ranks_per_host
        for file in (file for host in hosts for file in host.glob("rank*.*")):
            file.unlink()

        options = [*options, "--nnodes", len(hosts), "--nproc-per-node", ranks_per_host]
        options += ["--master-addr", "127.0.0.1", "--master-port", *free_ports(1)]
        options += ["--start-method", "fork", "--run-path"] * forks
        program = [__file__, json.dumps(setup), *arguments]
        self.launchers = [
            forked.Python("-c", _LAUNCHER, host, "--node-rank", index, *options, *program, GLOO_SOCKET_IFNAME="lo")
            for index, host in enumerate(hosts)
        ]

    def _file(self, rank, suffix):
        return self.hosts[rank // self._ranks_per_host] / f"rank{rank}.{suffix}"

    def signal_rank(self, rank, number):
        os.kill(int(self._file(rank, "pid").read_text()), number)

    @property
    def output(self):
        return "\n".join(launcher.output for launcher in self.launchers)

    def wait_until(self, condition):
        while not condition():
            assert all(launcher.is_alive for launcher in self.launchers), self.output
            time.sleep(0.05)

    @contextlib.contextmanager
    def paused(self, rank):
        """Run the block while this rank waits at the beginning of its ``pause_step``."""
        self.wait_until(self._file(rank, "paused").exists)
        yield
        self._file(rank, "paused").unlink()

    def wait(self):
        return [launcher.wait().returncode for launcher in self.launchers]

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for launcher in self.launchers:
            with launcher, contextlib.suppress(psutil.NoSuchProcess):
                for rank in psutil.Process(launcher.pid).children() if launcher.is_alive else ():
                    rank.kill()


def _rank_main(row_s, link_s=0.0, victim=None, pause_step=None, nan_steps=(), holds=None):
    """``row_s`` has the seconds of a row on each rank. The rank ``victim`` pauses, or gets NaN gradients.

    ``holds`` has another rank that pauses, and its step. With it, the ranks always measure equal speeds.
    """
    from tsugi_kpool.__main__ import main
    from tsugi_kpool.comm import waiting
    from tsugi_kpool.finetuning.training import report, signals, trainer
    from tsugi_kpool.finetuning.training.parallel import data_parallel, sync_method, timing
    from tsugi_kpool.sync import division

    rank, ranks_per_host = int(os.environ["RANK"]), int(os.environ["LOCAL_WORLD_SIZE"])
    Path(f"rank{rank}.pid").write_text(str(os.getpid()))
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a fork has the handlers of torchrun
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.signal(signal.SIGHUP, signal.SIG_DFL)

    waiting._FIRST_NOTICE_S, signals._GRACE_S = 2.0, 5.0
    report.plot_loss = lambda *_: None
    timing.PassTimer.speed = lambda *_, **__: timing.Speed(row_s[rank])
    sync_method.time_all_reduce = lambda *_: 0.0
    sync_method.all_reduce_seconds = lambda _, group: 0.0 if group.size == ranks_per_host else link_s

    def training_step(self, *arguments, plain=trainer.AdapterTrainer.training_step):
        step = self.state.global_step + 1
        if [rank, step] in ([victim, pause_step], holds) and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
            (marker := Path(f"rank{rank}.paused")).touch()
            while marker.exists():
                time.sleep(0.02)
        factor = float("nan") if rank == victim and step in nan_steps else 1.0
        with trainer.trained_parameters(self.model)[1].register_hook(lambda gradient: gradient * factor):
            return plain(self, *arguments)

    trainer.AdapterTrainer.training_step = training_step
    if holds:
        division.RankDivision._own_rate = lambda self: (1.0, self.growth.least_share, False)
    # Every rank of a worker gets rows, however busy this machine is.
    data_parallel.ExactSteps._own_slowdown = lambda self: [1 / self.size] * self.size
    if status := main(sys.argv[2:]):
        sys.exit(status)


if __name__ == "__main__":
    _rank_main(**json.loads(sys.argv[1]))
