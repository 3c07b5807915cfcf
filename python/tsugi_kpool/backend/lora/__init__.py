"""The forward passes of PEFT's LoRA layers. ``kinds.py`` lists them."""
