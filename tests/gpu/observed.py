"""What the GPU was asked to do. The stand-in counts that itself, and a real device is watched by torch's profiler."""

from collections import Counter

import torch
from torch.profiler import ProfilerActivity, profile

from support import stand_in
from support.stand_in import computing, launches, values
from tsugi_kpool import _native

IS_STAND_IN = stand_in.is_loaded()
_DTYPES = {"c10::BFloat16": torch.bfloat16, "c10::Half": torch.float16, "float": torch.float32, "double": torch.float64}
_WAITS = ("cudaStreamSynchronize", "cudaEventSynchronize")


class Observer:
    """Counts the operators that launch kernels, the matmuls by dtype, and this package's kernels."""

    def start(self):
        self.cudnn_plans().clear()
        self.clear()

    def stop(self):
        pass

    def clear(self):
        self._earlier_launches = Counter(_native.launch_counts())
        self._operators().clear()

    def counts(self):
        return self._operators() + (Counter(_native.launch_counts()) - self._earlier_launches)

    def waits_in_mid_step(self):
        """Return how often the host has waited for the device since the first matmul after :meth:`clear`."""
        return self.waits() - self._operators()[launches.EARLIER_WAITS]


class OnStandIn(Observer):
    def _operators(self):
        return launches.calls

    def waits(self):
        return values.variable("waits").value

    def cudnn_plans(self):
        return computing.cudnn_plans


class OnDevice(Observer):
    def __init__(self):
        self._calls = Counter()
        self._waits = 0
        self._cudnn_plans = set()
        self._profiler = None

    def start(self):
        self._resume()
        super().start()

    def stop(self):
        profiler, self._profiler = self._profiler, None
        if profiler:
            profiler.stop()
            self._read(profiler.profiler.kineto_results.events())

    def _resume(self):
        self._profiler = profile(activities=[ProfilerActivity.CPU, ProfilerActivity.CUDA], record_shapes=True)
        self._profiler.start()

    def catch_up(self):
        """The profiler gives its events only when it stops."""
        if self._profiler:
            self.stop()
            self._resume()

    def _read(self, events):
        on_device = torch.autograd.DeviceType.CUDA
        launching = {event.linked_correlation_id() for event in events if event.device_type() == on_device}

        for event in sorted(events, key=lambda event: event.start_ns()):
            if event.device_type() == on_device:
                continue
            namespace, _, name = event.name().partition("::")
            self._waits += namespace in _WAITS
            if name == "_scaled_dot_product_cudnn_attention":
                self._cudnn_plans.add(str(event.shapes()[:2]))
            if namespace in ("aten", "bitsandbytes") and event.correlation_id() in launching:
                self._calls[name] += 1
                if name in computing.MATMULS:
                    self._calls.setdefault(launches.EARLIER_WAITS, self._waits)
                    self._calls[f"matmul in {_DTYPES.get(event.dtypes()[1])}"] += 1

    def _operators(self):
        self.catch_up()
        return self._calls

    def waits(self):
        self.catch_up()
        return self._waits

    def cudnn_plans(self):
        self.catch_up()
        return self._cudnn_plans


calls = OnStandIn() if IS_STAND_IN else OnDevice()


def has_called(text):
    return any(text in name for name in calls.counts())
