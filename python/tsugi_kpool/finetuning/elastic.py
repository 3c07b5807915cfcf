"""Train as one of several ranks or workers, or fetch the result of an elastic run that finished without this worker."""

from __future__ import annotations

import contextlib
import io
import tempfile
import threading
from pathlib import Path
from typing import Any

from peft import load_peft_weights, set_peft_model_state_dict
from transformers import TrainerState, TrainingArguments

from ..runlog.clock import Clock
from ..runlog.export import write_adapter
from ..runlog.log import Index, RunLog, Superseded, read_header
from ..runlog.objects import Closed, Objects
from ..sync.config import SyncConfig
from ..trainer import SyncCallback
from ..training import _coordinator_address
from .console import Console
from .errors import FinetuneError
from .folder import note_run


class Synchronized(SyncCallback):
    """Prints its summary through the console, and does not flush for an evaluation."""

    def __init__(self, console: Console, **arguments: Any):
        super().__init__(flush_on_evaluate=False, **arguments)
        self._console = console

    def on_train_end(self, args: TrainingArguments, state: TrainerState, *_: Any, **kwargs: Any) -> None:
        with contextlib.redirect_stdout(io.StringIO()) as summary:
            super().on_train_end(args, state, **kwargs)
        if summary.getvalue():
            self._console.say("sync", summary.getvalue().strip())

    def abandon(self, error: BaseException) -> None:
        """Tell the others that this process has failed, and leave an elastic run open."""
        if self.pool is not None and not self.pool.is_closed:
            self.pool._close(False, error)
        self._release()


class ElasticWorker(Synchronized):
    """Notes the run in the folder ``out``, and leaves the run open if training stops before its end."""

    def __init__(self, console: Console, coordinator: str | None, out: Path):
        super().__init__(console, coordinator=coordinator, balance_batches=True)
        self._out = out

    @property
    def has_full_batch(self) -> bool:
        return bool(self._run.has_full_batch)

    def on_train_begin(self, args: TrainingArguments, state: TrainerState, *_: Any, **kwargs: Any) -> None:
        super().on_train_begin(args, state, **kwargs)
        if self.pool is not None and args.should_save:
            note_run(self._out, self.pool._engine.ledger.id, state.max_steps)

    def on_train_end(self, args: TrainingArguments, state: TrainerState, *_: Any, **kwargs: Any) -> None:
        self._is_interrupted = self._run.step < state.max_steps
        super().on_train_end(args, state, **kwargs)

    def find_result(self, run_id: str) -> RunLog | None:
        """Return the log of this run, or of its successor, if it has finished."""
        address, timeout_s = _coordinator_address(self.coordinator, None, True, None), SyncConfig.sync_timeout_s
        objects = Objects(address.open(), address.key, Clock(), self._console.warn)
        deadline = threading.Timer(timeout_s, objects.close)
        deadline.start()
        try:
            log = _open_run(objects, run_id)
        except Closed:
            raise FinetuneError(
                f"could not read run {run_id} at {address} in {timeout_s:g} s. {address.advice}"
            ) from None
        finally:
            deadline.cancel()
            objects.close()
        return None if log is None or log.state.ledger.status == "training" else log


def _open_run(objects: Objects, run_id: str) -> RunLog | None:
    while True:
        try:
            index = Index.read(objects)
            log = RunLog.open(objects, index)
            if log is None or run_id in (log.id, *log.state.ledger.ancestors):
                return log
            number = next((n for n in range(index.latest, 0, -1) if read_header(objects, n)[0] == run_id), None)
            return None if number is None else RunLog.open(objects, index, number)
        except Superseded:
            continue


def load_result(log: RunLog, model: Any) -> None:
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        write_adapter(log.description, log.state.weights, Path(folder))
        set_peft_model_state_dict(model, load_peft_weights(folder, device="cpu"))
