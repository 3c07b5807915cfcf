//! The operators of the output layer and the loss.

pub mod head_backward;
pub mod head_loss;
pub mod softmax_gradient;
