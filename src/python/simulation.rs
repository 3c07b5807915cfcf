//! Python bindings for [`crate::pool::simulation`]. Takes dicts keyed by its field names and returns a named tuple.

use super::record::Record;
use crate::pool::simulation::{self, Fleet, Method, Pool};
use pyo3::prelude::*;

static OUTCOME: Record = Record::new(
    "Outcome",
    &["goodput", "pace", "availability", "bytes", "merged"],
);

/// Simulates one method on one fleet. Interruptible with Ctrl-C.
#[pyfunction]
fn simulate(
    py: Python<'_>,
    fleet: Fleet,
    pool: Pool,
    method: Method,
    seed: u64,
) -> PyResult<Bound<'_, PyAny>> {
    let found = simulation::simulate(&fleet, &pool, &method, seed, || py.check_signals())?;
    OUTCOME.make(
        py,
        (
            found.goodput,
            found.pace,
            found.availability,
            found.bytes,
            found.merged,
        ),
    )
}

pub fn register(module: &Bound<'_, PyModule>) -> PyResult<()> {
    OUTCOME.register(module)?;
    module.add_function(wrap_pyfunction!(simulate, module)?)
}
