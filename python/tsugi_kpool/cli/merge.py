"""``python -m tsugi_kpool merge``: sum LoRA adapters without loading the base model."""

import argparse

from ..adapters.merge import merge
from .common import CommandError, first_line
from .export import print_result


def main(options: argparse.Namespace) -> int:
    if any(options.into.resolve() == adapter.resolve() for adapter in options.adapters):
        raise CommandError(f"{options.into} is one of the adapters: choose another folder with --into")
    try:
        merged = merge(options.adapters, options.weights, r=options.r, base=options.base)
        merged.save_pretrained(options.into)
    except (OSError, ValueError) as error:
        raise CommandError(first_line(error).removeprefix("merge: ")) from error
    config = merged.configs["default"]
    print_result(merged, options.into, options.json, r=config.r, lora_alpha=config.lora_alpha)
    return 0
