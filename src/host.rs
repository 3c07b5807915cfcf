//! Parallel loops on the host process's threads.
//!
//! Inside Python they run on torch's pool, so `torch.set_num_threads` applies and no second pool competes with it.
//! Scoped threads are used without the `extension` feature, as in `cargo test`, and in a forked child, where waiting
//! for torch's OpenMP pool would deadlock.

use crate::error::{Error, Result};
use std::cell::Cell;
use std::ops::Range;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

/// Runs `body` over `0..n` in contiguous chunks of at least `grain`, on the host's threads.
///
/// A panic in `body` is reported as an error after all chunks have ended; it does not cross the
/// foreign frames of the thread pool.
pub fn parallel_for(
    op: &'static str,
    n: usize,
    grain: usize,
    body: &(dyn Fn(Range<usize>) + Sync),
) -> Result<()> {
    if n == 0 {
        return Ok(());
    }
    let failed = AtomicBool::new(false);
    let guarded = |range: Range<usize>| {
        if std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| body(range))).is_err() {
            failed.store(true, Ordering::Relaxed);
        }
    };
    if n <= grain || threads() == 1 {
        guarded(0..n);
    } else {
        run(op, n, grain.max(1), &|range| {
            IS_WORKER.set(true);
            guarded(range);
            IS_WORKER.set(false);
        })?;
    }
    if failed.load(Ordering::Relaxed) {
        return Err(Error::Internal {
            op,
            what: "a worker thread panicked".into(),
        });
    }
    Ok(())
}

/// Like [`parallel_for`], but each thread takes its next chunk when it is free, so a slow core does not set the pace.
///
/// The chunks shrink towards the end. They end at a multiple of `unit` wherever they contain one.
pub fn parallel_queue(
    op: &'static str,
    n: usize,
    grain: usize,
    unit: usize,
    body: &(dyn Fn(Range<usize>) + Sync),
) -> Result<()> {
    let threads = threads().min(n.div_ceil(grain.max(1)));
    if threads <= 1 {
        return parallel_for(op, n, n, body);
    }

    let end_of = |start: usize| {
        let end = start + ((n - start) / (2 * threads)).max(grain).max(1);
        let aligned = end - end % unit;
        n.min(if aligned > start { aligned } else { end })
    };
    let next = AtomicUsize::new(0);
    parallel_for(op, threads, 1, &|_| {
        let advance = |start| (start < n).then(|| end_of(start));
        while let Ok(start) = next.try_update(Ordering::Relaxed, Ordering::Relaxed, advance) {
            body(start..end_of(start));
        }
    })
}

/// Calls `body(workspace, task)` for `count` tasks that may fail. Each thread has one workspace, and takes the next task when it
/// is free.
pub(crate) fn parallel_tasks<W>(
    op: &'static str,
    count: usize,
    workspace: impl Fn() -> Result<W> + Sync,
    body: impl Fn(&mut W, usize) -> Result<()> + Sync,
) -> Result<()> {
    let next = AtomicUsize::new(0);
    let work = || -> Result<()> {
        let mut workspace = workspace()?;
        loop {
            let task = next.fetch_add(1, Ordering::Relaxed);
            if task >= count {
                return Ok(());
            }
            body(&mut workspace, task)?;
        }
    };

    let failure = OnceLock::new();
    // One task must not ask for torch's threads: a self-test runs while the package is imported.
    let workers = if count > 1 {
        threads().min(count)
    } else {
        count
    };
    parallel_for(op, workers, 1, &|_| {
        if let Err(error) = work() {
            failure.get_or_init(|| error);
        }
    })?;
    failure.into_inner().map_or(Ok(()), Err)
}

thread_local! {
    /// Whether this thread is running a chunk of a parallel loop.
    static IS_WORKER: Cell<bool> = const { Cell::new(false) };
}

/// The threads that a loop may use. A loop inside another has one, and must not ask torch, which would set up the calling thread.
pub fn threads() -> usize {
    if IS_WORKER.get() { 1 } else { host_threads() }
}

#[cfg(feature = "extension")]
use crate::torch::threads as host_threads;

#[cfg(not(feature = "extension"))]
fn host_threads() -> usize {
    std::thread::available_parallelism().map_or(1, |n| n.get())
}

#[cfg(feature = "extension")]
pub use crate::torch::float32_precision;

/// The reduced precision that float32 matmuls may run with, if any.
#[cfg(not(feature = "extension"))]
pub fn float32_precision() -> Option<crate::tensor::Precision> {
    None
}

type Body<'a> = &'a (dyn Fn(Range<usize>) + Sync);

fn run(op: &'static str, n: usize, grain: usize, body: Body<'_>) -> Result<()> {
    #[cfg(feature = "extension")]
    if !crate::torch::forked() {
        return crate::torch::run(op, n, grain, body);
    }
    let _ = op;
    run_scoped(n, grain, body);
    Ok(())
}

/// The fallback for when torch's threads are unavailable.
fn run_scoped(n: usize, grain: usize, body: Body<'_>) {
    let pieces = threads().min(n.div_ceil(grain));
    let step = n.div_ceil(pieces.max(1));
    std::thread::scope(|scope| {
        for start in (0..n).step_by(step) {
            let piece = move || body(start..(start + step).min(n));
            // This thread runs the last chunk, and any chunk whose thread cannot be spawned.
            let is_last = start + step >= n;
            let builder = std::thread::Builder::new();
            if is_last || builder.spawn_scoped(scope, piece).is_err() {
                piece();
            }
        }
    });
}

/// The elements of a list of tensors, split into chunks for parallel processing.
///
/// The chunks do not depend on the thread count, so partial sums added in their order are reproducible.
pub(crate) struct Pieces(Vec<(usize, Range<usize>)>);

impl Pieces {
    pub const LENGTH: usize = 16 * 1024;

    pub fn new(lengths: impl Iterator<Item = usize>) -> Self {
        let pieces = lengths.enumerate().flat_map(|(tensor, length)| {
            (0..length)
                .step_by(Self::LENGTH)
                .map(move |start| (tensor, start..(start + Self::LENGTH).min(length)))
        });
        Pieces(pieces.collect())
    }

    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// Calls `body` with each chunk's index, tensor and element range.
    pub fn each(
        &self,
        op: &'static str,
        body: &(dyn Fn(usize, usize, Range<usize>) + Sync),
    ) -> Result<()> {
        parallel_for(op, self.0.len(), 2, &|range| {
            for piece in range {
                let (tensor, span) = &self.0[piece];
                body(piece, *tensor, span.clone());
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Mutex;

    #[test]
    fn nested_loop_stays_on_its_thread() {
        let check = |_: Range<usize>| {
            let outer = std::thread::current().id();
            parallel_for("test", 64, 1, &|_| {
                assert_eq!(std::thread::current().id(), outer)
            })
            .unwrap();
        };
        parallel_for("test", 8, 1, &check).unwrap();
        assert_eq!(threads(), host_threads());
    }

    #[test]
    fn queue_hands_out_every_index_once() {
        for (n, grain, unit) in [(0, 1, 1), (1, 4, 3), (97, 1, 1), (97, 5, 8), (640, 0, 32)] {
            let seen = Mutex::new(Vec::new());
            parallel_queue("test", n, grain, unit, &|chunk| {
                seen.lock().unwrap().extend(chunk);
            })
            .unwrap();
            let mut seen = seen.into_inner().unwrap();
            seen.sort_unstable();
            assert!(seen.into_iter().eq(0..n));
        }
    }
}
