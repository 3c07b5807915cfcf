//! Decides HOLD or FIRE for one adapter, with the reason, and plans the length of its next window.
//!
//! All functions are pure, so ranks with the same inputs make the same decision. They use only +, -, *, /, square roots and
//! rounding, which IEEE 754 makes bitwise reproducible across CPUs, unlike the logarithm of the system's libm.
//!
//! V and P are defined in [`crate::pool::statistics`].
//!
//! The `steps` statistic ignores the gradients. Its windows grow as the learning rate decays, because smaller updates make a
//! delay cheaper. The quadratic synchronization rule (QSR, arXiv:2310.14423) grows the sync interval of local training as 1 /
//! rate^2; for accumulated gradients, 1 / sqrt(rate) performed best in our measurements.
//!
//! The noise scale statistic minimizes total cost. Longer windows communicate less but make less progress per step. The
//! optimal length is sqrt(c b), where c is the cost of a FIRE in steps and b = V / (world_size ||E g||^2) is the gradient
//! noise scale in steps. Following McCandlish et al. (arXiv:1812.06162), a fixed amount of progress takes FIREs proportional
//! to 1 + b / m and steps proportional to m + b, and that length minimizes c (1 + b / m) + m + b.

use crate::error::{Error, Result};
use crate::pool::statistics::Agreed;

/// The statistic, with its threshold.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Statistic {
    /// V / numel < eps.
    Variance { eps: f64 },
    /// V / m <= the moving average of V: the window's mean is no noisier than one gradient of the earlier windows.
    UsualVariance,
    /// The window lasts `steps` / sqrt(rate) steps, where `rate` is the learning rate relative to its peak so far.
    Steps { steps: f64 },
    /// cost V / (m^2 world_size) <= max(P - V / m, 0).
    NoiseScale { cost: f64 },
    /// V / (m world_size) <= theta^2 max(P - V / m, 0): the norm test for batch sizes (see NOTICE). Kept for existing pools
    /// that use it.
    Relative { theta: f64 },
}

impl Statistic {
    /// Parses the config's `trigger` field. Only the variance can do without a threshold.
    pub fn parse(trigger: &str, threshold: Option<f64>) -> Result<Self> {
        match (trigger, threshold) {
            ("variance", None) => Ok(Self::UsualVariance),
            ("variance", Some(eps)) => Ok(Self::Variance { eps }),
            ("steps", Some(steps)) => Ok(Self::Steps { steps }),
            ("noise_scale", Some(cost)) => Ok(Self::NoiseScale { cost }),
            ("relative", Some(theta)) => Ok(Self::Relative { theta }),
            ("steps" | "noise_scale" | "relative", None) => Err(Error::argument(
                "trigger",
                format!("threshold is None, but the trigger \"{trigger}\" needs a number"),
            )),
            _ => Err(Error::argument(
                "trigger",
                format!(
                    "trigger is \"{trigger}\", expected \"variance\", \"steps\", \"noise_scale\" or \"relative\""
                ),
            )),
        }
    }
}

/// Trigger settings, constant during a run.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Rule {
    pub statistic: Statistic,
    /// `buffer_capacity`: the number of snapshots that forces a FIRE; at least 1.
    pub capacity: u64,
    /// The number of steps that forces a FIRE.
    pub max_hold_steps: Option<u64>,
    pub max_drift_ms: f64,
    pub world_size: u64,
    /// Number of elements in the adapter.
    pub numel: u64,
}

/// An adapter's state at decision time, identical on all ranks.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Moment {
    /// Snapshots in the buffer, including this step's.
    pub held: u64,
    /// Steps since the first snapshot, including this one.
    pub age: u64,
    /// This window's length limit, at most `capacity`. First windows are shorter when adapters are staggered.
    pub bound: u64,
    /// The buffer must be drained: for a checkpoint, an evaluation or the end of training.
    pub flush: bool,
    /// The maximum drift between ranks, as of the last exchange.
    pub drift_ms: Option<f64>,
    /// This window's planned length. If None, the statistic is evaluated at every step.
    pub planned: Option<u64>,
    /// As of the last exchange, every gradient in this window was non-finite on every rank.
    pub nothing_finite: bool,
    /// The moving averages of the earlier windows.
    pub trend: Option<Trend>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    Fire,
    FireFull,
    FireDeadline,
    FireFlush,
    HoldVariance,
    HoldDrift,
    HoldNonfinite,
    EmptyBuffer,
}

impl Reason {
    pub fn as_str(self) -> &'static str {
        match self {
            Reason::Fire => "fire",
            Reason::FireFull => "fire_full",
            Reason::FireDeadline => "fire_deadline",
            Reason::FireFlush => "fire_flush",
            Reason::HoldVariance => "hold_variance",
            Reason::HoldDrift => "hold_drift",
            Reason::HoldNonfinite => "hold_nonfinite",
            Reason::EmptyBuffer => "empty_buffer",
        }
    }

    pub fn fires(self) -> bool {
        matches!(
            self,
            Reason::Fire | Reason::FireFull | Reason::FireDeadline | Reason::FireFlush
        )
    }
}

/// HOLD or FIRE, with the reason and the two values compared (NaN if there was no comparison).
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Decision {
    pub reason: Reason,
    pub statistic: f64,
    pub threshold: f64,
}

/// One rank's contribution to a FIRE.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Share {
    /// Total weight of the gradients sent.
    pub sent: f64,
    /// Number of non-finite gradients skipped.
    pub left_out: f64,
}

/// Returns why a FIRE has no gradient to apply, given all ranks' contributions, or None if it has one.
///
/// `sum_is_finite` refers to the sum over ranks, which can overflow even if every contribution is finite.
pub fn nothing_to_apply(shares: &[Share], sum_is_finite: bool) -> Option<Reason> {
    let sent: f64 = shares.iter().map(|s| s.sent).sum();
    if sent > 0.0 && sent.is_finite() && sum_is_finite {
        None
    } else if sent == 0.0 && shares.iter().all(|s| s.left_out == 0.0) {
        Some(Reason::EmptyBuffer)
    } else {
        Some(Reason::HoldNonfinite)
    }
}

/// Updates a rank's count of consecutive steps in which an adapter's gradient was non-finite.
///
/// A window with a finite gradient resets the count. A window without gradients (a rank with no data) leaves it unchanged.
pub fn row_without_finite(before: u64, share: Share) -> u64 {
    if share.sent > 0.0 {
        0
    } else {
        before.saturating_add(share.left_out as u64)
    }
}

impl Rule {
    /// Returns (statistic, threshold, fires). The comparison is < for a fixed variance and <= otherwise.
    fn compare(&self, agreed: &Agreed, trend: Option<Trend>) -> Option<(f64, f64, bool)> {
        let (v, signal) = (agreed.variance?, agreed.signal?);
        Some(match self.statistic {
            Statistic::Steps { .. } => return None, // uses planned windows only
            Statistic::Variance { eps } => {
                let value = v / self.numel as f64;
                (value, eps, value < eps)
            }
            Statistic::UsualVariance => {
                let usual = trend.map_or(v, |t| t.variance);
                let value = v / self.numel as f64;
                let threshold = agreed.m * usual / self.numel as f64;
                (value, threshold, value <= threshold || usual == 0.0)
            }
            Statistic::NoiseScale { cost } => {
                let value = cost * v / (agreed.m * agreed.m * self.world_size as f64);
                let threshold = signal.max(0.0);
                (value, threshold, value <= threshold)
            }
            Statistic::Relative { theta } => {
                let value = v / (agreed.m * self.world_size as f64);
                let threshold = theta * theta * signal.max(0.0);
                (value, threshold, value <= threshold)
            }
        })
    }

    /// Decides HOLD or FIRE. The first matching rule wins.
    pub fn decide(&self, moment: &Moment, agreed: Option<&Agreed>) -> Decision {
        let compared = match moment.planned {
            Some(length) => Some((moment.held as f64, length as f64, moment.held >= length)),
            None => agreed.and_then(|a| self.compare(a, moment.trend)),
        };
        let (statistic, threshold, passed) = compared.unwrap_or((f64::NAN, f64::NAN, false));
        let late = self.max_hold_steps.is_some_and(|max| moment.age >= max);
        let reason = if moment.held == 0 {
            Reason::EmptyBuffer
        } else if moment.held >= moment.bound.min(self.capacity) {
            Reason::FireFull
        } else if late {
            Reason::FireDeadline
        } else if moment.flush {
            Reason::FireFlush
        } else if self.drifted(moment.drift_ms) {
            Reason::HoldDrift
        } else if passed {
            Reason::Fire
        } else if moment.nothing_finite {
            Reason::HoldNonfinite
        } else {
            Reason::HoldVariance
        };
        Decision {
            reason,
            statistic,
            threshold,
        }
    }

    fn drifted(&self, drift_ms: Option<f64>) -> bool {
        drift_ms.is_some_and(|drift| drift > self.max_drift_ms)
    }

    /// Plans the next window. Returns the updated moving averages and the window length.
    ///
    /// steps: round(steps / sqrt(rate)). Noise scale: m* = ceil(sqrt(cost V / (world_size ||E g||^2))). Relative: m* = ceil(V
    /// / (world_size theta^2 ||E g||^2)). Both m* are capped at twice the previous window, `held`, because one short window
    /// gives a noisy estimate and an overlong window also delays its own correction. Variance: 1 if V / numel < eps, else
    /// `capacity`. Usual variance: ceil(V / earlier V), with the same cap, and at least 2, which each rank needs for the
    /// next V. Every length is clamped to [1, `capacity`].
    ///
    /// `rate` is the learning rate relative to its peak so far, or 1 if unknown.
    pub fn plan(
        &self,
        trend: Option<Trend>,
        window: &Agreed,
        held: u64,
        rate: f64,
    ) -> (Option<Trend>, u64) {
        let earlier = trend;
        let trend = match (window.variance, window.signal) {
            (Some(variance), Some(signal)) => {
                let fresh = Trend { variance, signal };
                Some(trend.map_or(fresh, |old| old.follow(&fresh)))
            }
            _ => trend,
        };
        // Zero signal or a zero rate gives infinity, and the cast saturates. NaN (zero variance too) casts to 0.
        let noise = |t: Trend| t.variance / (self.world_size as f64 * t.signal.max(0.0));
        let grown = |length: f64| (length.ceil() as u64).min(held.max(1).saturating_mul(2));
        let length = match (trend, self.statistic) {
            (_, Statistic::Steps { steps }) => (steps / rate.sqrt()).round() as u64,
            // One rank and one snapshot give no variance estimate, so collect two.
            (None, _) => 2,
            (Some(t), Statistic::Variance { eps }) if t.variance / (self.numel as f64) < eps => 1,
            (Some(_), Statistic::Variance { .. }) => self.capacity,
            (Some(t), Statistic::UsualVariance) => {
                let usual = earlier.unwrap_or(t).variance;
                grown(window.variance.unwrap_or(usual) / usual).max(2)
            }
            (Some(t), Statistic::NoiseScale { cost }) => grown((cost * noise(t)).sqrt()),
            (Some(t), Statistic::Relative { theta }) => grown(noise(t) / (theta * theta)),
        };
        (trend, length.clamp(1, self.capacity))
    }

    /// Shifts a planned length by up to a third, so that adapters that are active together fire in different steps.
    ///
    /// Adapters that fire in the same step compete for bandwidth, and their gradients do not reflect each other's updates.
    /// `others` has one entry per adapter active in the same step: (steps left in its window, length of its later windows).
    pub fn apart(&self, length: u64, others: &[(u64, u64)]) -> u64 {
        if length <= 1 {
            return length;
        }
        let slack = (length / 3).max(1);
        // Distance in steps to the nearest end of another adapter's window.
        let gap = |candidate: u64| {
            let nearest = others.iter().map(|&(left, period)| {
                let past = candidate.abs_diff(left) % period.max(1);
                past.min(period.max(1) - past)
            });
            nearest.min().unwrap_or(0)
        };
        (length - slack..=(length + slack).min(self.capacity))
            .min_by_key(|&l| (std::cmp::Reverse(gap(l)), l.abs_diff(length)))
            .unwrap_or(length)
    }

    /// Returns an adapter's first window length. Staggering cycles through 1, 2, 3, ... to spread out the FIREs.
    pub fn first_window(&self, adapter: u64, planned: bool, stagger: bool) -> u64 {
        match (planned, stagger) {
            (true, false) => 1,
            (true, true) => 1 + adapter % self.capacity.min(4),
            (false, false) => self.capacity,
            (false, true) => self.capacity - adapter % (self.capacity / 2).max(1),
        }
    }
}

/// Exponential moving averages of V and ||E g||^2, with decay 3/4.
///
/// The two are averaged separately, rather than as a ratio or in log space: a window's estimate of ||E g||^2 is unbiased but
/// can be negative, and only a linear average stays unbiased.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Trend {
    pub variance: f64,
    pub signal: f64,
}

impl Trend {
    fn follow(&self, new: &Trend) -> Trend {
        Trend {
            variance: 0.75 * self.variance + 0.25 * new.variance,
            signal: 0.75 * self.signal + 0.25 * new.signal,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pool::statistics::testing::buffers;
    use crate::pool::statistics::{Buffer, fold, pooled};
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    const RULE: Rule = Rule {
        statistic: Statistic::NoiseScale { cost: 3.0 },
        capacity: 8,
        max_hold_steps: None,
        max_drift_ms: 250.0,
        world_size: 2,
        numel: 10,
    };
    const MOMENT: Moment = Moment {
        held: 3,
        age: 3,
        bound: 8,
        flush: false,
        drift_ms: None,
        planned: None,
        nothing_finite: false,
        trend: None,
    };

    fn agreed(m: f64, variance: f64, signal: f64) -> Agreed {
        Agreed {
            m,
            variance: Some(variance),
            signal: Some(signal),
            power: signal + variance / m,
        }
    }

    #[test]
    fn names_match_the_config_and_diagnostics() {
        for (name, statistic) in [
            ("variance", Statistic::Variance { eps: 3.0 }),
            ("steps", Statistic::Steps { steps: 3.0 }),
            ("noise_scale", Statistic::NoiseScale { cost: 3.0 }),
            ("relative", Statistic::Relative { theta: 3.0 }),
        ] {
            assert_eq!(Statistic::parse(name, Some(3.0)), Ok(statistic));
            assert_eq!(Statistic::parse(name, None).is_ok(), name == "variance");
        }
        let wrong = Statistic::parse("norm", Some(3.0)).unwrap_err().to_string();
        assert!(wrong.contains("trigger is \"norm\""), "{wrong}");
        for (reason, name) in [
            (Reason::Fire, "fire"),
            (Reason::FireFull, "fire_full"),
            (Reason::FireDeadline, "fire_deadline"),
            (Reason::FireFlush, "fire_flush"),
            (Reason::HoldVariance, "hold_variance"),
            (Reason::HoldDrift, "hold_drift"),
            (Reason::HoldNonfinite, "hold_nonfinite"),
            (Reason::EmptyBuffer, "empty_buffer"),
        ] {
            assert_eq!(reason.as_str(), name);
            assert_eq!(reason.fires(), name.starts_with("fire"), "{name}");
        }
    }

    #[test]
    fn without_a_threshold_a_window_lasts_until_its_mean_is_as_steady_as_a_usual_gradient() {
        let rule = Rule {
            statistic: Statistic::UsualVariance,
            ..RULE
        };
        for scale in [1e-6, 1.0, 1e6] {
            let trend = Some(Trend {
                variance: scale,
                signal: 0.0,
            });
            let fires = |m, variance, trend| {
                let window = agreed(m, variance * scale, 0.0);
                let moment = Moment { trend, ..MOMENT };
                rule.decide(&moment, Some(&window)).reason.fires()
            };
            assert!(fires(2.0, 1.5, trend) && fires(5.0, 4.5, trend) && fires(2.0, 99.0, None));
            assert!(!fires(4.0, 4.5, trend));

            let length = |variance: f64, held| {
                let window = agreed(2.0, variance * scale, 0.0);
                rule.plan(trend, &window, held, 1.0).1
            };
            assert_eq!([length(0.1, 4), length(4.5, 4), length(4.5, 2)], [2, 5, 4]);
        }
    }

    #[test]
    fn the_first_rule_that_matches_decides() {
        let good = agreed(3.0, 1.0, 10.0);
        let bad = agreed(3.0, 10.0, 0.1);
        let why = |moment: Moment, a: Option<&Agreed>| RULE.decide(&moment, a).reason;
        assert_eq!(
            why(
                Moment {
                    held: 0,
                    flush: true,
                    ..MOMENT
                },
                Some(&good)
            ),
            Reason::EmptyBuffer
        );
        assert_eq!(
            why(
                Moment {
                    held: 8,
                    flush: true,
                    ..MOMENT
                },
                Some(&bad)
            ),
            Reason::FireFull
        );
        assert_eq!(
            why(Moment { bound: 3, ..MOMENT }, Some(&bad)),
            Reason::FireFull
        );
        let hurried = Rule {
            max_hold_steps: Some(3),
            ..RULE
        };
        assert_eq!(
            hurried.decide(&MOMENT, Some(&bad)).reason,
            Reason::FireDeadline
        );
        assert_eq!(
            why(
                Moment {
                    flush: true,
                    drift_ms: Some(1e9),
                    ..MOMENT
                },
                Some(&bad)
            ),
            Reason::FireFlush
        );
        assert_eq!(
            why(
                Moment {
                    drift_ms: Some(250.1),
                    ..MOMENT
                },
                Some(&good)
            ),
            Reason::HoldDrift
        );
        assert_eq!(
            why(
                Moment {
                    drift_ms: Some(250.0),
                    ..MOMENT
                },
                Some(&good)
            ),
            Reason::Fire
        );
        assert_eq!(why(MOMENT, Some(&bad)), Reason::HoldVariance);
        assert_eq!(why(MOMENT, None), Reason::HoldVariance);
        assert_eq!(
            why(
                Moment {
                    planned: Some(3),
                    ..MOMENT
                },
                None
            ),
            Reason::Fire
        );
        assert_eq!(
            why(
                Moment {
                    planned: Some(4),
                    ..MOMENT
                },
                Some(&good)
            ),
            Reason::HoldVariance
        );
        assert_eq!(
            why(
                Moment {
                    planned: Some(3),
                    drift_ms: Some(251.0),
                    ..MOMENT
                },
                None
            ),
            Reason::HoldDrift
        );
    }

    #[test]
    fn non_finite_hold_is_reported_and_ends_normally() {
        let nothing = Moment {
            nothing_finite: true,
            ..MOMENT
        };
        let why = |moment: Moment| RULE.decide(&moment, None).reason;
        assert_eq!(why(nothing), Reason::HoldNonfinite);
        assert_eq!(
            why(Moment {
                flush: true,
                ..nothing
            }),
            Reason::FireFlush
        );
        assert_eq!(why(Moment { held: 8, ..nothing }), Reason::FireFull);
    }

    #[test]
    fn fire_without_a_finite_gradient_applies_nothing() {
        let share = |sent, left_out| Share { sent, left_out };
        for (shares, finite, reason) in [
            (vec![share(2.0, 0.0), share(0.0, 3.0)], true, None),
            (
                vec![share(2.0, 0.0), share(1.0, 0.0)],
                false,
                Some(Reason::HoldNonfinite),
            ),
            (
                vec![share(0.0, 1.0), share(0.0, 0.0)],
                true,
                Some(Reason::HoldNonfinite),
            ),
            (
                vec![share(0.0, 0.0), share(0.0, 0.0)],
                true,
                Some(Reason::EmptyBuffer),
            ),
            (vec![], true, Some(Reason::EmptyBuffer)),
            (
                vec![share(f64::MAX, 0.0), share(f64::MAX, 0.0)],
                true,
                Some(Reason::HoldNonfinite),
            ),
        ] {
            assert_eq!(nothing_to_apply(&shares, finite), reason, "{shares:?}");
        }
        assert_eq!(row_without_finite(4, share(0.0, 3.0)), 7);
        assert_eq!(row_without_finite(4, share(0.0, 0.0)), 4);
        assert_eq!(row_without_finite(4, share(1.0, 3.0)), 0);
        assert_eq!(row_without_finite(u64::MAX, share(0.0, 1.0)), u64::MAX);
    }

    #[test]
    fn thresholds_are_strict_for_variance_and_inclusive_for_the_others() {
        let rule = Rule {
            statistic: Statistic::Variance { eps: 0.5 },
            ..RULE
        };
        assert_eq!(
            rule.decide(&MOMENT, Some(&agreed(3.0, 5.0, 0.0))).reason,
            Reason::HoldVariance
        );
        assert_eq!(
            rule.decide(&MOMENT, Some(&agreed(3.0, 4.9, 0.0))).reason,
            Reason::Fire
        );
        // cost V / (m^2 world_size) = 3 * 6 / (9 * 2) = 1.
        assert_eq!(
            RULE.decide(&MOMENT, Some(&agreed(3.0, 6.0, 1.0))).reason,
            Reason::Fire
        );
        assert_eq!(
            RULE.decide(&MOMENT, Some(&agreed(3.0, 6.0, 0.99))).reason,
            Reason::HoldVariance
        );
        assert_eq!(
            RULE.decide(&MOMENT, Some(&agreed(3.0, 6.0, -1.0))).reason,
            Reason::HoldVariance
        );
        let rule = Rule {
            statistic: Statistic::Relative { theta: 0.5 },
            ..RULE
        };
        // V / (m world_size) = 6 / (3 * 2) = 1, and theta^2 = 1 / 4.
        for (signal, reason) in [(4.0, Reason::Fire), (3.99, Reason::HoldVariance)] {
            assert_eq!(
                rule.decide(&MOMENT, Some(&agreed(3.0, 6.0, signal))).reason,
                reason
            );
        }
    }

    #[test]
    fn hold_always_ends_at_the_bound() {
        let mut rng = StdRng::seed_from_u64(1);
        for _ in 0..20_000 {
            let wild = |rng: &mut StdRng| match rng.random_range(0..5) {
                0 => f64::NAN,
                1 => f64::INFINITY,
                2 => 0.0,
                3 => -rng.random::<f64>(),
                _ => rng.random::<f64>() * 10f64.powi(rng.random_range(-300..300)),
            };
            let rule = Rule {
                statistic: match rng.random_range(0..4) {
                    0 => Statistic::Steps {
                        steps: wild(&mut rng),
                    },
                    1 => Statistic::NoiseScale {
                        cost: wild(&mut rng),
                    },
                    2 => Statistic::Relative {
                        theta: wild(&mut rng),
                    },
                    _ => Statistic::Variance {
                        eps: wild(&mut rng),
                    },
                },
                capacity: rng.random_range(1..40),
                max_hold_steps: rng.random::<bool>().then(|| rng.random_range(1..40)),
                ..RULE
            };
            let held = rng.random_range(0..45);
            let moment = Moment {
                held,
                age: held + rng.random_range(0..20),
                bound: rng.random_range(1..45),
                flush: rng.random(),
                drift_ms: rng.random::<bool>().then(|| wild(&mut rng)),
                planned: rng.random::<bool>().then(|| rng.random_range(1..100)),
                nothing_finite: rng.random(),
                trend: None,
            };
            let seen = agreed(wild(&mut rng), wild(&mut rng), wild(&mut rng));
            let decision = rule.decide(&moment, Some(&seen));
            assert_eq!(
                format!("{decision:?}"),
                format!("{:?}", rule.decide(&moment, Some(&seen)))
            );
            let late = rule.max_hold_steps.is_some_and(|max| moment.age >= max);
            if held == 0 {
                assert_eq!(decision.reason, Reason::EmptyBuffer);
            } else if held >= rule.capacity || moment.flush || late {
                assert!(decision.reason.fires());
            }
            let (_, length) = rule.plan(
                rng.random::<bool>().then_some(Trend {
                    variance: 1.0,
                    signal: 1.0,
                }),
                &seen,
                held,
                wild(&mut rng),
            );
            assert!((1..=rule.capacity).contains(&length));
            let first = rule.first_window(rng.random_range(0..100), rng.random(), rng.random());
            assert!((1..=rule.capacity).contains(&first));
        }
    }

    #[test]
    fn noise_scale_is_invariant_to_loss_scale() {
        let mut rng = StdRng::seed_from_u64(3);
        for _ in 0..500 {
            let (ranks, norm2) = buffers(&mut rng, 2, 3, 0.4, 1.0, 20, true);
            // A power of two, so that not even rounding differs.
            let scaled: Vec<_> = ranks
                .iter()
                .map(|b| Buffer {
                    q: b.q * 4096.0,
                    norm2: b.norm2 * 4096.0,
                    ..*b
                })
                .collect();
            let reason = |r: &[Buffer]| RULE.decide(&MOMENT, Some(&fold(r))).reason;
            assert_eq!(reason(&ranks), reason(&scaled));
            assert_eq!(
                RULE.plan(None, &pooled(&ranks, norm2), 3, 1.0).1,
                RULE.plan(None, &pooled(&scaled, norm2 * 4096.0), 3, 1.0).1
            );
        }
    }

    #[test]
    fn the_planned_length_is_where_the_test_passes() {
        for statistic in [
            Statistic::NoiseScale { cost: 2.5 },
            Statistic::Relative { theta: 0.8 },
        ] {
            let rule = Rule {
                statistic,
                capacity: 1000,
                ..RULE
            };
            for (v, signal) in [(40.0, 1.0), (39.9, 1.0), (1.0, 30.0), (3.0, 0.01)] {
                let (_, length) = rule.plan(None, &agreed(1.0, v, signal), 1000, 1.0);
                let passes = |m: u64| {
                    let seen = agreed(m as f64, v, signal);
                    rule.decide(&MOMENT, Some(&seen)).reason == Reason::Fire
                };
                assert!(passes(length), "{v} {signal}: {length}");
                assert!(length == 1 || !passes(length - 1), "{v} {signal}: {length}");
            }
        }
    }

    #[test]
    fn steps_window_grows_as_the_learning_rate_decays() {
        let rule = Rule {
            statistic: Statistic::Steps { steps: 2.0 },
            capacity: 32,
            ..RULE
        };
        let length = |rate: f64| rule.plan(None, &fold(&[]), 1, rate).1;
        let lengths = [1.0, 0.7, 0.5, 0.25, 0.01, 1e-9, 0.0].map(length);
        assert_eq!(lengths, [2, 2, 3, 4, 20, 32, 32]);
        let noisy = rule.plan(None, &agreed(1.0, 1000.0, 1.0), 32, 1.0).1;
        assert_eq!(noisy, 2, "the length must not depend on the gradients");
    }

    #[test]
    fn variance_plans_one_step_below_the_threshold_and_capacity_otherwise() {
        let rule = Rule {
            statistic: Statistic::Variance { eps: 0.5 },
            ..RULE
        };
        // V / numel < 0.5 for 10 elements.
        for (v, length) in [(4.9, 1), (5.0, rule.capacity), (5.1, rule.capacity)] {
            assert_eq!(
                rule.plan(None, &agreed(3.0, v, 1.0), 3, 1.0).1,
                length,
                "{v}"
            );
        }
    }

    #[test]
    fn noise_scale_minimizes_total_cost() {
        for (cost, b) in [(1.0, 7.0), (2.0, 30.0), (8.0, 3.0), (0.5, 0.1)] {
            let rule = Rule {
                statistic: Statistic::NoiseScale { cost },
                capacity: 1000,
                ..RULE
            };
            let (_, length) = rule.plan(None, &agreed(1.0, 2.0 * b, 1.0), 1000, 1.0);
            let price = |m: f64| cost * (1.0 + b / m) + m + b;
            let best = (1..1000u64).min_by(|&x, &y| price(x as f64).total_cmp(&price(y as f64)));
            // The plan rounds up, so the optimal integer may be one less.
            assert!(best.unwrap().abs_diff(length) <= 1, "{cost} {b}: {length}");
        }
    }

    #[test]
    fn plans_two_snapshots_without_statistics_and_doubles_without_signal() {
        let one = fold(&[Buffer {
            m: 1.0,
            n: 1.0,
            n2: 1.0,
            q: 4.0,
            norm2: 4.0,
        }]);
        assert_eq!((one.variance, one.power), (None, 4.0));
        assert_eq!(RULE.plan(None, &one, 1, 1.0), (None, 2));
        assert_eq!(
            Rule {
                capacity: 1,
                ..RULE
            }
            .plan(None, &one, 1, 1.0),
            (None, 1)
        );
        for (held, length) in [(1, 2), (3, 6), (4, RULE.capacity), (40, RULE.capacity)] {
            assert_eq!(
                RULE.plan(None, &agreed(4.0, 5.0, -1.0), held, 1.0).1,
                length
            );
        }
        assert_eq!(RULE.plan(None, &agreed(4.0, 0.0, 1.0), 4, 1.0).1, 1);
        assert_eq!(pooled(&[], 0.0), fold(&[]));
    }

    #[test]
    fn a_trend_moves_by_a_quarter() {
        let trend = |variance, signal| Trend { variance, signal };
        assert_eq!(trend(4.0, -8.0).follow(&trend(12.0, 4.0)), trend(6.0, -5.0));
    }

    #[test]
    fn one_window_of_noise_does_not_outweigh_the_trend() {
        let steady = RULE.plan(None, &agreed(2.0, 4.0, 1.0), 2, 1.0);
        assert_eq!(steady.1, 3);
        // (3 * 1 - 1) / 4 = 0.5 of signal is left: a little longer, not `capacity`.
        assert_eq!(RULE.plan(steady.0, &agreed(2.0, 4.0, -1.0), 4, 1.0).1, 4);
        assert_eq!(
            RULE.plan(steady.0, &agreed(2.0, 4.0, -3.1), 4, 1.0).1,
            RULE.capacity
        );
    }

    #[test]
    fn staggers_adapters_that_are_active_together() {
        let rule = Rule {
            capacity: 100,
            ..RULE
        };
        // (the other adapter's (steps left, length), requested length, expected length)
        for (other, asked, given) in [
            ((2, 4), 4, 4),
            ((1, 4), 4, 3),
            ((2, 2), 2, 1),
            ((1, 2), 2, 2),
            ((1, 1), 6, 6), // ends in every step: nothing to gain
            ((6, 6), 6, 4),
            ((3, 6), 6, 6),
            ((3, 6), 1, 1),
        ] {
            assert_eq!(rule.apart(asked, &[other]), given, "{other:?} {asked}");
        }
        assert_eq!(rule.apart(7, &[]), 7);
        assert!(RULE.apart(RULE.capacity, &[(RULE.capacity, RULE.capacity)]) < RULE.capacity);
    }

    #[test]
    fn two_adapters_converge_to_half_a_window_apart() {
        for (length, capacity) in (2..12).flat_map(|l| [(l, l), (l, 100)]) {
            let rule = Rule { capacity, ..RULE };
            let (mut held, mut planned) = ([0, 0], [length, length]);
            let mut ends = [Vec::new(), Vec::new()];
            for step in 0..20 * length {
                held = held.map(|h| h + 1);
                for i in 0..2 {
                    if held[i] >= planned[i] {
                        ends[i].push(step);
                        let other: u64 = planned[1 - i];
                        planned[i] =
                            rule.apart(length, &[(other.saturating_sub(held[1 - i]), length)]);
                        held[i] = 0;
                    }
                }
            }
            for pair in ends[0][10..].windows(2) {
                assert_eq!(pair[1] - pair[0], length);
                let gap = ends[1].iter().map(|e| e.abs_diff(pair[0])).min().unwrap();
                assert_eq!(gap, length / 2, "{length} of {capacity}");
            }
        }
    }

    #[test]
    fn first_windows_spread_the_adapters() {
        let lengths = |planned| {
            (0..8)
                .map(|i| RULE.first_window(i, planned, true))
                .collect::<Vec<_>>()
        };
        assert_eq!(lengths(true), [1, 2, 3, 4, 1, 2, 3, 4]);
        assert_eq!(lengths(false), [8, 7, 6, 5, 8, 7, 6, 5]);
        assert_eq!(RULE.first_window(5, true, false), 1);
        assert_eq!(RULE.first_window(5, false, false), RULE.capacity);
    }
}
