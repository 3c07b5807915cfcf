//! Selects the part of a sweep that CI runs, by the same variables as `tests/support/sampling.py`.

/// Whether every case runs, as under `make test-all`.
pub fn is_exhaustive() -> bool {
    std::env::var("TSUGI_TEST_ALL").is_ok_and(|value| value == "1")
}

/// Keeps every `stride`th case. Sweeps whose `turn`s cover all remainders of `stride` run every case between them.
pub fn sample<T>(cases: impl IntoIterator<Item = T>, stride: usize, turn: usize) -> Vec<T> {
    let seed = std::env::var("TSUGI_TEST_SEED").map_or(0, |seed| {
        seed.parse::<usize>()
            .unwrap_or_else(|_| panic!("TSUGI_TEST_SEED is {seed:?}, expected a whole number"))
    });
    let cases = cases.into_iter();
    if is_exhaustive() {
        cases.collect()
    } else {
        cases.skip((seed + turn) % stride).step_by(stride).collect()
    }
}
