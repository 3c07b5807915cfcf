"""What the bare line gives in each setup. test_setups.py and test_gptqmodel.py check this, and the manual shows it."""

#: Each column, and the count in a report that stands for it.
COLUMNS = {
    "LoRA kernels": "LoRA",
    "grouped projections": "grouped projections",
    "packing": "packing into one row",
    "chunked loss": "chunked head",
    "int8 forward pass": "int8",
}
#: The title of each setup, and the columns that it lacks.
GAINS = {
    "DDP": ("DDP", ()),
    "FlashAttention": ('`attn_implementation="flash_attention_2"`', ()),
    "torch_compile": ("`torch_compile=True`", ()),
    "FP8": ("FP8 layers", ("grouped projections", "int8 forward pass")),
    "GPTQModel": ("GPTQ and AWQ", ("grouped projections", "int8 forward pass")),
    "FSDP2": ("FSDP2 through `TrainingArguments`", ()),
    "FSDP2 with QLoRA": ("the same in NF4", ()),
    "FSDP2 at load": ("FSDP2 through `from_pretrained`", ()),
    "ZeRO-1": ("DeepSpeed ZeRO-1", ()),
    "ZeRO-2": ("DeepSpeed ZeRO-2", ()),
    "ZeRO-3": ("DeepSpeed ZeRO-3", ("int8 forward pass",)),
}
