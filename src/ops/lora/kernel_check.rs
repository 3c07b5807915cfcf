//! Times the candidates for a frozen matmul, so that `tsugi-kpool doctor` can say whether `cpu::choice` is right for this machine.

use crate::cpu::choice::{Gemm, fastest};
use crate::cpu::integer::{Format, Kernel};
use crate::cpu::weight::{Matmul, Weight};
use crate::error::Result;
use crate::host::{parallel_for, threads};
use crate::ops::scratch::Scratch;
use crate::tensor::{DType, Precision};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

const OP: &str = "doctor";
const TOKENS: usize = 512;
const FEATURES: usize = 1024;
const ROUNDS: usize = 5;
/// The factor by which another kernel must be faster before the table counts as wrong. Even an idle machine is noisy.
const MARGIN: f64 = 1.25;

/// Describes the speed of each candidate for this dtype, and whether the table has chosen the fastest ones.
pub fn report(dtype: DType) -> Result<String> {
    let was_busy = is_busy()?;
    let speeds = measure(dtype)?;
    let is_reliable = !was_busy && !is_busy()?;

    let chosen = |precision| fastest(dtype, precision);
    Ok(describe(dtype, &speeds, is_reliable, chosen))
}

/// Whether a thread has to wait for its core. That slows the candidates down unequally, since all threads wait for that one.
///
/// The load average would lag behind, and count processes on cores that this one does not use.
fn is_busy() -> Result<bool> {
    const WINDOW: Duration = Duration::from_millis(30);
    const LONGEST_WAIT: Duration = Duration::from_millis(6);

    let start = Instant::now();
    let has_waited = AtomicBool::new(false);
    parallel_for(OP, threads(), 1, &|_| {
        if time_off_core(start, WINDOW) > LONGEST_WAIT {
            has_waited.store(true, Relaxed);
        }
    })?;
    Ok(has_waited.into_inner())
}

/// Reads the clock until `window` has passed since `start`, and adds up the pauses between the readings.
fn time_off_core(start: Instant, window: Duration) -> Duration {
    /// More than an interrupt takes, and less than a time slice of the scheduler.
    const PAUSE: Duration = Duration::from_micros(500);

    let mut last = Duration::ZERO;
    let mut paused = Duration::ZERO;
    while last < window {
        let now = start.elapsed();
        if now - last > PAUSE {
            paused += now - last;
        }
        last = now;
    }
    paused
}

/// The GFLOP/s of each candidate, from its fastest of several interleaved runs.
fn measure(dtype: DType) -> Result<Vec<(Gemm, f64)>> {
    let matrix = |rows| Scratch::new(OP, dtype, rows, FEATURES);
    let (mut x, mut weight, mut out) = (matrix(TOKENS)?, matrix(FEATURES)?, matrix(TOKENS)?);
    // Untouched pages all map to one page of zeros, which would stay in the cache.
    x.fill(0.5);
    weight.fill(0.5);
    let matmul = Matmul::new(
        OP,
        *x.mat().mat(),
        Weight::Dense(*weight.mat().mat()),
        out.mat(),
    );
    let integers = [Format::Int16, Format::Int8]
        .into_iter()
        .filter_map(Kernel::best);
    // torch's emulation of a 16-bit dtype is left out, because it would take seconds.
    let mut speeds = vec![(Gemm::floating(dtype), 0.0)];
    speeds.extend(integers.map(|kernel| (Gemm::Integer(kernel), 0.0)));
    speeds.extend(Gemm::on_matrix_units(dtype).map(|gemm| (gemm, 0.0)));
    for _ in 0..ROUNDS {
        for (gemm, speed) in &mut speeds {
            let start = Instant::now();
            matmul.run_on(*gemm)?;
            let operations = (2 * TOKENS * FEATURES * FEATURES) as f64;
            *speed = (operations / start.elapsed().as_secs_f64() / 1e9).max(*speed);
        }
    }
    Ok(speeds)
}

fn describe(
    dtype: DType,
    speeds: &[(Gemm, f64)],
    is_reliable: bool,
    chosen: impl Fn(Precision) -> Gemm,
) -> String {
    let list: Vec<_> = speeds
        .iter()
        .map(|(gemm, speed)| format!("{gemm} {speed:.0}"))
        .collect();
    let mut text = format!("{} GFLOP/s", list.join(", "));
    for (precision, pass) in [(Precision::High, "forward"), (Precision::Low, "backward")] {
        let used = chosen(precision);
        text += &format!("; {pass}: {used}");
        let allowed = speeds
            .iter()
            .filter(|(gemm, _)| precision == Precision::Low || !gemm.has_low_precision(dtype));
        if is_reliable
            && let Some((best, highest)) = allowed.max_by(|a, b| a.1.total_cmp(&b.1))
            && let Some((_, speed)) = speeds.iter().find(|(gemm, _)| *gemm == used)
            && *highest > MARGIN * speed
        {
            text += &format!(
                ", which is the WRONG choice for this machine: {best} is {:.1}x faster",
                highest / speed
            );
        }
    }

    if !is_reliable {
        text += "; not checked, because the CPU is busy";
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clearly_slower_choice_is_reported() {
        let verdict = |speed| {
            describe(
                DType::F32,
                &[(Gemm::Torch, 100.0), (Gemm::Float32, speed)],
                true,
                |_| Gemm::Torch,
            )
        };
        assert_eq!(
            verdict(110.0),
            "torch 100, float32 GEMM 110 GFLOP/s; forward: torch; backward: torch"
        );
        assert!(
            verdict(200.0).ends_with("WRONG choice for this machine: float32 GEMM is 2.0x faster")
        );
    }

    #[test]
    fn unreliable_speeds_get_no_verdict() {
        let speeds = [(Gemm::Torch, 100.0), (Gemm::Float32, 200.0)];
        assert_eq!(
            describe(DType::F32, &speeds, false, |_| Gemm::Torch),
            "torch 100, float32 GEMM 200 GFLOP/s; forward: torch; backward: torch; not checked, because the CPU is busy"
        );
    }

    #[test]
    fn int8_is_no_candidate_for_the_forward_pass() {
        if let Some(int8) = Kernel::best(Format::Int8).map(Gemm::Integer) {
            let text = describe(
                DType::F32,
                &[(Gemm::Torch, 100.0), (int8, 300.0)],
                true,
                |_| Gemm::Torch,
            );
            assert!(text.contains("forward: torch; backward: torch, which is the WRONG"));
        }
    }
}
