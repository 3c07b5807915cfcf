//! The operators of distributed training. [`sparse_format`] defines the message of the variance trigger.

pub mod buffer_variance;
pub mod sideband_accumulate;
pub mod sideband_drain;
pub mod sideband_stats;
pub mod sparse_add;
pub mod sparse_format;
pub mod sparse_pack;
pub mod wire_pack;
pub mod wire_unpack;
