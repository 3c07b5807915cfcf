//! The other operators of a transformer layer: attention, norms, activations and recurrences.

pub mod activation;
pub mod attention;
pub mod causal_conv;
pub mod dropout;
pub mod gated;
pub mod rms_norm;
pub mod rope;
pub mod scan;
