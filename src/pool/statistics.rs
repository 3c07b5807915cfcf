//! Gradient buffer statistics V and P, per rank and across ranks. Shared by the `sideband_stats` op and the trigger.
//!
//! One rank's buffer for an adapter holds m snapshots g_t with weights n_t: S = sum n_t g_t, n = sum n_t, n2 = sum n_t^2, Q
//! = sum n_t ||g_t||^2. Then
//!
//! ```text
//! V = (Q - ||S||^2 / n) / (n - n2 / n)   total unbiased variance of one snapshot
//! P = ||S / n||^2                        squared norm of the mean; E P = ||E g||^2 + V n2 / n^2
//! ```
//!
//! The effective number of snapshots is n^2 / n2, which equals m for equal weights.

/// Indices into the output of `sideband_stats`.
pub mod measured {
    pub const SNAPSHOTS: usize = 0;
    pub const WEIGHT: usize = 1;
    pub const NORM_SQUARED: usize = 2;
    pub const SUM_NORM_SQUARED: usize = 3;
    pub const VARIANCE: usize = 4;
    pub const POWER: usize = 5;
    pub const NUMEL: usize = 6;
    pub const NON_FINITE: usize = 7;
    pub const COUNT: usize = 8;
}

/// One rank's buffer scalars for an adapter, named as in the record that ranks exchange.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Buffer {
    /// Snapshots.
    pub m: f64,
    /// Sum of weights, and of squared weights.
    pub n: f64,
    pub n2: f64,
    /// Sum of n_t ||g_t||^2.
    pub q: f64,
    /// ||S||^2.
    pub norm2: f64,
}

/// An adapter's statistics, identical on all ranks.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Agreed {
    /// Effective snapshots per rank, n^2 / n2, averaged over the ranks with a non-empty buffer.
    pub m: f64,
    /// V; None if no rank has two snapshots (when pooled: fewer than two in total).
    pub variance: Option<f64>,
    /// Unbiased estimate of ||E g||^2, P - V / m. Can be negative when noise dominates. None without V.
    pub signal: Option<f64>,
    /// P.
    pub power: f64,
}

impl Buffer {
    /// Returns V, or None with fewer than two snapshots. Negative rounding error is clamped to zero.
    pub fn variance(&self) -> Option<f64> {
        let degrees = self.n - self.n2 / self.n;
        let variance = (self.q - self.norm2 / self.n) / degrees;
        // Not `max`, which maps NaN to 0 and would make a NaN sum look like zero variance.
        let variance = if variance < 0.0 { 0.0 } else { variance };
        (self.m >= 2.0 && degrees > 0.0).then_some(variance)
    }

    /// Returns P. The buffer must not be empty.
    pub fn power(&self) -> f64 {
        self.norm2 / (self.n * self.n)
    }

    /// Effective snapshots.
    fn effective(&self) -> f64 {
        self.n * self.n / self.n2
    }
}

/// Averages V and P in rank order over the ranks where they are defined. This is the within-rank variance.
pub fn fold(ranks: &[Buffer]) -> Agreed {
    let mean = |values: &mut dyn Iterator<Item = f64>| {
        let (mut sum, mut count) = (0.0, 0.0);
        for value in values {
            sum += value;
            count += 1.0;
        }
        (count > 0.0).then(|| sum / count)
    };
    let filled = || ranks.iter().filter(|b| b.n > 0.0);
    let m = mean(&mut filled().map(Buffer::effective)).unwrap_or(0.0);
    let power = mean(&mut filled().map(Buffer::power)).unwrap_or(0.0);
    let variance = mean(&mut filled().filter_map(Buffer::variance));
    // Ranks may hold different numbers of snapshots, and the noise in each one's P depends on its own.
    let noise = |v: f64| mean(&mut filled().map(|b| v / b.effective()));
    Agreed {
        m,
        variance,
        signal: variance.and_then(noise).map(|noise| power - noise),
        power,
    }
}

/// Computes V and P over the pooled snapshots of all ranks, including the between-rank variance.
///
/// `norm2` is ||sum over ranks of S||^2, which requires a reduction. Two ranks with one snapshot each suffice for V.
pub fn pooled(ranks: &[Buffer], norm2: f64) -> Agreed {
    let mut all = Buffer {
        m: 0.0,
        n: 0.0,
        n2: 0.0,
        q: 0.0,
        norm2,
    };
    let mut filled = 0.0;
    for b in ranks.iter().filter(|b| b.n > 0.0) {
        all.m += b.m;
        all.n += b.n;
        all.n2 += b.n2;
        all.q += b.q;
        filled += 1.0;
    }
    if filled == 0.0 {
        return fold(&[]);
    }
    let (variance, power, effective) = (all.variance(), all.power(), all.effective());
    Agreed {
        m: effective / filled,
        variance,
        signal: variance.map(|v| power - v / effective),
        power,
    }
}

#[cfg(test)]
pub(crate) mod testing {
    //! Synthetic per-rank buffers for tests.
    use super::Buffer;
    use rand::RngExt;
    use rand::rngs::StdRng;

    /// The buffers of `ranks` ranks with `m` snapshots each of `mean` plus noise, and ||sum of S||^2.
    pub fn buffers(
        rng: &mut StdRng,
        ranks: usize,
        m: usize,
        mean: f64,
        sd: f64,
        numel: usize,
        weighted: bool,
    ) -> (Vec<Buffer>, f64) {
        let mut total = vec![0.0; numel];
        let list = (0..ranks)
            .map(|_| {
                let mut s = vec![0.0; numel];
                let mut b = Buffer {
                    m: 0.0,
                    n: 0.0,
                    n2: 0.0,
                    q: 0.0,
                    norm2: 0.0,
                };
                for _ in 0..m {
                    let w = if weighted {
                        rng.random_range(1..5) as f64
                    } else {
                        1.0
                    };
                    for value in &mut s {
                        // Uniform noise of variance sd^2.
                        let g = mean + sd * 12f64.sqrt() * (rng.random::<f64>() - 0.5);
                        *value += w * g;
                        b.q += w * g * g;
                    }
                    b.m += 1.0;
                    b.n += w;
                    b.n2 += w * w;
                }
                b.norm2 = s.iter().map(|x| x * x).sum();
                for (t, x) in total.iter_mut().zip(&s) {
                    *t += x;
                }
                b
            })
            .collect();
        (list, total.iter().map(|x| x * x).sum())
    }
}

#[cfg(test)]
mod tests {
    use super::testing::buffers;
    use super::*;
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    #[test]
    fn ranks_with_unequal_snapshots_find_no_signal_in_noise() {
        let mut rng = StdRng::seed_from_u64(0);
        let ranks = [1, 2, 30].map(|m| buffers(&mut rng, 1, m, 0.0, 1.0, 10_000, false).0[0]);
        let agreed = fold(&ranks);
        assert!(agreed.signal.unwrap().abs() < 0.02 * agreed.variance.unwrap());
    }

    const THREE: Buffer = Buffer {
        m: 3.0,
        n: 4.0,
        n2: 6.0,
        q: 20.0,
        norm2: 16.0,
    };

    #[test]
    fn variance_needs_two_snapshots() {
        // (20 - 16 / 4) / (4 - 6 / 4)
        assert_eq!((THREE.variance(), THREE.power()), (Some(6.4), 1.0));
        assert_eq!(Buffer { m: 1.0, ..THREE }.variance(), None);
        assert_eq!(Buffer { m: 2.0, ..THREE }.variance(), Some(6.4));
        // One snapshot has all the weight.
        let one = Buffer { n2: 16.0, ..THREE };
        assert_eq!(one.variance(), None);
        // Negative rounding error becomes zero; NaN propagates.
        assert_eq!(Buffer { q: 3.9, ..THREE }.variance(), Some(0.0));
        let broken = Buffer {
            q: f64::NAN,
            ..THREE
        };
        assert!(broken.variance().unwrap().is_nan());
    }

    #[test]
    fn fold_averages_ranks_and_pooled_combines_them() {
        let empty = Buffer {
            m: 0.0,
            n: 0.0,
            n2: 0.0,
            q: 0.0,
            norm2: 0.0,
        };
        let one = Buffer {
            m: 1.0,
            n: 2.0,
            n2: 4.0,
            q: 18.0,
            norm2: 36.0,
        };
        let ranks = [THREE, empty, one];
        let m = (16.0 / 6.0 + 1.0) / 2.0;
        let folded = Agreed {
            m,
            variance: Some(6.4), // of the one rank that has one
            signal: Some(5.0 - (6.4 / (16.0 / 6.0) + 6.4 / 1.0) / 2.0),
            power: 5.0, // of 1 and 9
        };
        assert_eq!(fold(&ranks), folded);
        // m = 4, n = 6, n2 = 10, q = 38: (38 - 72 / 6) / (6 - 10 / 6), and 72 / 36.
        let (variance, effective) = (26.0 / (6.0 - 10.0 / 6.0), 3.6);
        let together = Agreed {
            m: effective / 2.0,
            variance: Some(variance),
            signal: Some(2.0 - variance / effective),
            power: 2.0,
        };
        assert_eq!(pooled(&ranks, 72.0), together);
        assert_eq!(pooled(&[empty], 72.0), fold(&[empty]));
    }

    #[test]
    fn fold_and_pooled_are_unbiased() {
        let mut rng = StdRng::seed_from_u64(7);
        for weighted in [false, true] {
            let (numel, mean, sd) = (50, 0.3, 1.7);
            let (want_v, want_signal) = (numel as f64 * sd * sd, numel as f64 * mean * mean);
            for together in [false, true] {
                let (mut v, mut signal) = (0.0, 0.0);
                let rounds = 4_000;
                for _ in 0..rounds {
                    // When pooled, one snapshot per rank is enough.
                    let (ranks, norm2) = buffers(
                        &mut rng,
                        3,
                        if together { 1 } else { 4 },
                        mean,
                        sd,
                        numel,
                        weighted,
                    );
                    let a = if together {
                        pooled(&ranks, norm2)
                    } else {
                        fold(&ranks)
                    };
                    v += a.variance.unwrap() / rounds as f64;
                    signal += a.signal.unwrap() / rounds as f64;
                }
                assert!(
                    (v / want_v - 1.0).abs() < 0.02,
                    "{weighted} {together}: {v} for {want_v}"
                );
                // fold averages n^2 / n2 over ranks, which adds a small bias with unequal weights.
                let slack = if weighted && !together { 1.0 } else { 0.5 };
                assert!(
                    (signal - want_signal).abs() < slack,
                    "{weighted} {together}: {signal} for {want_signal}"
                );
            }
        }
    }
}
