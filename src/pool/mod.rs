//! The decisions of a K-of-N pool, as pure functions.
//!
//! | module | contents |
//! | --- | --- |
//! | [`router`] | deterministic K-of-N adapter selection |
//! | [`statistics`] | variance and power of a gradient buffer, per rank and across ranks |
//! | [`trigger`] | the HOLD or FIRE decision, its reason and the next window length |
//! | [`simulation`] | goodput simulation of multi-node jobs |

pub mod router;
pub mod simulation;
pub mod statistics;
pub mod trigger;
