//! The decisions of a K-of-N pool, as pure functions.
//!
//! | module | contents |
//! | --- | --- |
//! | [`router`] | deterministic K-of-N adapter selection |
//! | [`statistics`] | variance and power of a gradient buffer, per rank and across ranks |
//! | [`trigger`] | the HOLD or FIRE decision, its reason and the next window length |
//! | [`simulation`] | goodput simulation of multi-node jobs |
//!
//! A new trigger is a variant of `Statistic` in `src/pool/trigger.rs`, an entry in `TRIGGERS` in `pool/config.py`, and a row in
//! `docs/pool.md`. It should beat fixed windows at equal traffic in `python -m benches ablation`.

pub mod router;
pub mod simulation;
pub mod statistics;
pub mod trigger;
