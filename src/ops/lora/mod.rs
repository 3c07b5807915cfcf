//! The operators of a LoRA layer and of its frozen matmul. Shared modules:
//!
//! - [`row_weights`]: per-row adapter weights
//! - `frozen`: the frozen matmul, on `cpu::integer` where possible ([`quantized_linear`] adds `cpu::quantized`)
//! - [`kernel_check`]: timing its candidates for `doctor`
//! - `zero_rows`: skipping all-zero gradient rows
//! - `torch_products`: the adapters' matmuls through torch, where that is faster

pub mod balance;
mod few_rows;
pub(crate) mod frozen;
pub mod kernel_check;
pub mod lora_backward;
pub mod lora_expand;
pub mod lora_experts;
pub mod lora_linear;
pub mod lora_shrink;
pub mod quantize;
pub mod quantized_linear;
pub mod row_weights;
mod torch_products;
mod zero_rows;
