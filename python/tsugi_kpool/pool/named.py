"""Lets ``PeftModel.set_adapter`` activate one adapter of a pool. PEFT knows only the names of whole pools."""

import functools

from peft import PeftModel

from .members import PoolTuner


@functools.cache
def patch_set_adapter() -> None:
    set_pool = PeftModel.set_adapter

    @functools.wraps(set_pool)
    def set_adapter(self: PeftModel, adapter_name: str, *args: bool, **kwargs: bool) -> None:
        tuner = self.base_model
        pool = tuner.pool_of(adapter_name) if isinstance(tuner, PoolTuner) else None
        if pool is None or adapter_name in self.peft_config:
            return set_pool(self, adapter_name, *args, **kwargs)

        set_pool(self, pool, *args, **kwargs)
        tuner.set_adapter(adapter_name, *args, **kwargs)

    PeftModel.set_adapter = set_adapter
