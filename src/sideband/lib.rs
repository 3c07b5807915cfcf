//! The sideband: a heartbeat monitor with one agent thread per host that measures step drift and detects failures.
//!
//! The agent is off the critical path: [`node::Agent::report_step`] only pushes to a queue under a brief lock, and the
//! measurements are advisory. A client without the pre-shared key learns only that the port is open.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`frame`] | wire format encoding and decoding |
//! | [`clock`] | clock offset and skew estimation, with error bounds |
//! | [`session`] | the handshake (Noise `NNpsk0`) and record encryption |
//! | [`link`] | per-connection state, rate limit and close reasons |
//! | [`peer`] | per-peer state and failure detection |
//! | [`table`] | the protocol state machine, without I/O; time is an argument |
//! | `probe` | SWIM-style probing of non-neighbours in large jobs |
//! | [`phase`] | per-peer snapshots: state, suspicion, drift |
//! | [`node`] | the agent thread: event loop, sockets, shutdown |
//! | [`keyfile`] | key file loading and validation |
//! | [`error`] | the error type |
//! | [`fork`] | fork safety |
//! | [`system`] | what differs between Unix and Windows |
//!
//! `PROTOCOL.md` specifies the wire format and threat model; `tests/document.rs` checks it against the code.

#![cfg_attr(
    not(test),
    deny(clippy::unwrap_used, clippy::expect_used, clippy::panic)
)]

pub mod clock;
pub mod error;
#[cfg(unix)]
pub mod fork;
pub mod frame;
pub mod keyfile;
pub mod link;
pub mod node;
pub mod peer;
pub mod phase;
mod probe;
pub mod session;
pub mod system;
pub mod table;

/// Nanoseconds per millisecond. Times in this crate are in ns.
const MS: i64 = 1_000_000;
