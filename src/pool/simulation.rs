//! Discrete-event simulation of training goodput on many nodes, for `tsugi-kpool simulate`.
//!
//! Goodput is the product of two factors, simulated separately because their time scales are seconds and days. *Pace* covers
//! stragglers and blocking communication. *Availability* covers failures, restarts, repairs and the work lost since the last
//! checkpoint.
//!
//! Step time is a shifted exponential: (1 - spread) step_s plus an exponential with mean spread step_s, which is also its
//! standard deviation. This is the usual straggler model (Lee et al., arXiv:1512.02673). The maximum over n nodes has a closed
//! form, which the tests check against.

use crate::error::{Error, Result};
use chacha20::{ChaCha8Rng, rand_core::Rng, rand_core::SeedableRng};

const OP: &str = "simulate";
/// Step budget of a pace simulation: in total over all nodes, and per node.
const NODE_STEPS: usize = 10_000_000;
const MOST_STEPS: usize = 20_000;
/// Minimum windows per adapter, unless that exceeds the step budget more than 100x.
const LEAST_WINDOWS: f64 = 3.0;
/// Failures per availability simulation, for a sampling error of about 2%.
const FAILURES: usize = 4_000;
/// Updates per node in a quorum simulation. Nodes are independent there, so a sample of a large fleet suffices.
const ROUNDS: usize = 20;
const SAMPLE: usize = 1_000;
const LONGEST: u32 = 1_000_000;
/// Above this many nodes, a quantized sync takes two collectives. See `FEW_RANKS` in comm/wire.py.
const FEW_NODES: usize = 4;

/// A homogeneous cluster and its network. Times are in seconds.
#[derive(Clone, Copy, Debug, PartialEq)]
#[cfg_attr(feature = "extension", derive(pyo3::FromPyObject), pyo3(from_item_all))]
pub struct Fleet {
    pub nodes: usize,
    /// Mean duration of a normal step.
    pub step_s: f64,
    /// Coefficient of variation of a normal step's duration, in [0, 1].
    pub spread: f64,
    /// Fraction of steps that are slow, and their slowdown factor.
    pub slow_steps: f64,
    pub slowdown: f64,
    /// Bandwidth per node and direction.
    pub bytes_per_s: f64,
    /// One-way latency between nodes.
    pub latency_s: f64,
    /// Mean time to failure of a node; infinite for no failures.
    pub lifetime_s: f64,
    /// Mean time to repair.
    pub repair_s: f64,
    /// Time to resume training after a node fails or joins.
    pub restart_s: f64,
    /// Checkpoint interval.
    pub checkpoint_s: f64,
}

/// The workload: a K-of-N pool.
#[derive(Clone, Copy, Debug, PartialEq)]
#[cfg_attr(feature = "extension", derive(pyo3::FromPyObject), pyo3(from_item_all))]
pub struct Pool {
    pub adapters: usize,
    pub active: usize,
    /// Serialized size of one adapter's gradients.
    pub bytes: f64,
    /// Whether they are sent in 4 or 8 bits.
    #[cfg_attr(feature = "extension", pyo3(default))]
    pub quantized: bool,
}

#[derive(Clone, Debug, PartialEq)]
#[cfg_attr(feature = "extension", derive(pyo3::FromPyObject))]
pub enum Method {
    /// All ranks all-reduce an adapter's gradients at the end of its window. The result is needed when the adapter is next
    /// active if `hidden` (overlapped), or else before the next step. Window lengths are taken from `windows`.
    #[cfg_attr(feature = "extension", pyo3(from_item_all))]
    Together { windows: Vec<u32>, hidden: bool },
    /// Local SGD: a node waits only if it is `lead` steps ahead of the slowest one, and in the flush after `steps` steps. It
    /// sends the active adapters in each step, or as much as its link carries.
    #[cfg_attr(feature = "extension", pyo3(from_item_all))]
    Ahead { lead: u32, steps: u32 },
    /// Asynchronous: each node sends its adapters every `every` steps. Updates are merged `grace_s` after a fraction `share` of
    /// the nodes has sent. Late updates join the next merge.
    #[cfg_attr(feature = "extension", pyo3(from_item_all))]
    Quorum {
        every: u32,
        share: f64,
        grace_s: f64,
    },
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Outcome {
    /// Normal steps applied to the model, relative to an ideal fleet without waiting, slowdowns or failures.
    pub goodput: f64,
    /// The two factors of goodput.
    pub pace: f64,
    pub availability: f64,
    /// Bytes sent per node and step.
    pub bytes: f64,
    /// Mean fraction of nodes that contribute to a sync.
    pub merged: f64,
}

/// Simulates one method. `poll` is called periodically; an error from it aborts the simulation.
pub fn simulate<E: From<Error>>(
    fleet: &Fleet,
    pool: &Pool,
    method: &Method,
    seed: u64,
    mut poll: impl FnMut() -> std::result::Result<(), E>,
) -> std::result::Result<Outcome, E> {
    check(fleet, pool, method)?;
    let mut sampler = Sampler(ChaCha8Rng::seed_from_u64(seed));
    let (pace, bytes, merged, availability) = match method {
        Method::Together { windows, hidden } => {
            let pace = together(fleet, pool, windows, *hidden, &mut sampler, &mut poll)?;
            let bytes = pool.active as f64 * fleet.reduced(pool.bytes) / mean(windows);
            (pace, bytes, 1.0, available_together(fleet, &mut sampler))
        }
        Method::Ahead { lead, steps } => {
            let pace = ahead(
                fleet,
                *lead as usize,
                *steps as usize,
                &mut sampler,
                &mut poll,
            )?;
            let wanted = pool.active as f64 * fleet.reduced(pool.bytes);
            let bytes = wanted.min(fleet.bytes_per_s * fleet.step_s);
            (pace, bytes, 1.0, available_together(fleet, &mut sampler))
        }
        Method::Quorum {
            every,
            share,
            grace_s,
        } => {
            let (pace, merged) = quorum(
                fleet,
                pool,
                *every,
                *share,
                *grace_s,
                &mut sampler,
                &mut poll,
            )?;
            let bytes = pool.bytes * pool.adapters as f64 / f64::from(*every);
            (pace, bytes, merged, available_apart(fleet, *every))
        }
    };
    Ok(Outcome {
        goodput: pace * availability,
        pace,
        availability,
        bytes,
        merged,
    })
}

fn check(fleet: &Fleet, pool: &Pool, method: &Method) -> Result<()> {
    let positive = |name, value: f64| (name, value, value > 0.0, "above 0");
    let from_zero = |name, value: f64| {
        (
            name,
            value,
            value >= 0.0 && value.is_finite(),
            "a finite number of at least 0",
        )
    };
    let share = |name, value: f64| (name, value, (0.0..=1.0).contains(&value), "from 0 to 1");
    let amount = |name, value: f64| {
        let good = value > 0.0 && value.is_finite();
        (name, value, good, "a finite number above 0")
    };
    let (slowdown, active) = (fleet.slowdown, pool.active);
    let slower = slowdown >= 1.0 && slowdown.is_finite();
    let some = (1..=NODE_STEPS).contains(&fleet.nodes);
    let fits = (1..=pool.adapters).contains(&active);
    let mut checks = vec![
        ("nodes", fleet.nodes as f64, some, "from 1 to 10000000"),
        amount("step_s", fleet.step_s),
        share("spread", fleet.spread),
        share("slow_steps", fleet.slow_steps),
        (
            "slowdown",
            slowdown,
            slower,
            "a finite number of at least 1",
        ),
        positive("bytes_per_s", fleet.bytes_per_s),
        from_zero("latency_s", fleet.latency_s),
        positive("lifetime_s", fleet.lifetime_s),
        from_zero("repair_s", fleet.repair_s),
        from_zero("restart_s", fleet.restart_s),
        amount("checkpoint_s", fleet.checkpoint_s),
        positive("adapters", pool.adapters as f64),
        (
            "active",
            active as f64,
            fits,
            "from 1 to the number of adapters",
        ),
        from_zero("bytes", pool.bytes),
    ];
    match method {
        Method::Together { windows, .. } => {
            let shortest = windows.iter().min().copied().unwrap_or(0);
            checks.push(positive("the shortest window", f64::from(shortest)));
        }
        Method::Ahead { lead, steps } => {
            checks.push(positive("lead", f64::from(*lead)));
            let good = (1..=LONGEST).contains(steps);
            checks.push(("steps", f64::from(*steps), good, "from 1 to 1000000"));
        }
        Method::Quorum {
            every,
            share: quorum,
            grace_s,
        } => {
            let good = (1..=LONGEST).contains(every);
            checks.push(("every", f64::from(*every), good, "from 1 to 1000000"));
            checks.push(share("quorum", *quorum));
            checks.push(from_zero("grace_s", *grace_s));
        }
    }
    match checks.into_iter().find(|(.., good, _)| !good) {
        Some((name, value, _, expected)) => Err(Error::argument(
            OP,
            format!("{name} is {value}, expected {expected}"),
        )),
        None => Ok(()),
    }
}

struct Sampler(ChaCha8Rng);

impl Sampler {
    /// Samples uniformly from (0, 1].
    fn share(&mut self) -> f64 {
        ((self.0.next_u64() >> 11) + 1) as f64 / (1u64 << 53) as f64
    }

    /// Samples an exponential distribution.
    fn wait(&mut self, mean: f64) -> f64 {
        if mean == 0.0 {
            0.0
        } else {
            -mean * self.share().ln()
        }
    }

    fn step(&mut self, fleet: &Fleet) -> f64 {
        let ordinary = fleet.step_s * (1.0 - fleet.spread) + self.wait(fleet.step_s * fleet.spread);
        if fleet.slow_steps > 0.0 && self.share() <= fleet.slow_steps {
            ordinary * fleet.slowdown
        } else {
            ordinary
        }
    }

    fn one_of(&mut self, windows: &[u32]) -> u32 {
        let place = (self.0.next_u64() % windows.len().max(1) as u64) as usize;
        windows.get(place).copied().unwrap_or(1)
    }
}

fn mean(windows: &[u32]) -> f64 {
    windows.iter().copied().map(f64::from).sum::<f64>() / windows.len().max(1) as f64
}

impl Fleet {
    /// Returns the bytes that a node sends in an all-reduce.
    fn reduced(&self, bytes: f64) -> f64 {
        2.0 * (self.nodes as f64 - 1.0) / self.nodes as f64 * bytes
    }

    /// Returns the duration of a recursive halving-doubling all-reduce.
    fn reduce_s(&self, bytes: f64) -> f64 {
        let rounds = 2.0 * (self.nodes as f64).log2().ceil();
        self.reduced(bytes) / self.bytes_per_s + rounds * self.latency_s
    }
}

// ---- pace --------------------------------------------------------------------------------------------------------------

struct Adapter {
    held: u32,
    window: u32,
    /// Completion time of its last all-reduce.
    arrives: f64,
}

/// Simulates pace with all-reduces, which run one at a time.
///
/// If a sync takes two collectives, a node starts the second at the end of its next step, and first waits for the first. It
/// can therefore lead the slowest node by only one step.
fn together<E>(
    fleet: &Fleet,
    pool: &Pool,
    windows: &[u32],
    hidden: bool,
    sampler: &mut Sampler,
    poll: &mut impl FnMut() -> std::result::Result<(), E>,
) -> std::result::Result<f64, E> {
    let reduce_s = fleet.reduce_s(pool.bytes);
    let mut adapters: Vec<Adapter> = (0..pool.adapters)
        .map(|i| {
            let window = sampler.one_of(windows);
            // First windows have different lengths, so that adapters do not all fire in one step.
            Adapter {
                held: i as u32 % window,
                window,
                arrives: 0.0,
            }
        })
        .collect();
    let mut clocks = vec![0.0_f64; fleet.nodes];
    let (mut last, mut link_free, mut needed) = (0.0_f64, 0.0_f64, 0.0_f64);
    let has_two_phases = pool.quantized && fleet.nodes > FEW_NODES;
    let mut half_sent: Vec<usize> = Vec::new(); // the adapters that await their second collective
    let turns = pool.adapters as f64 / pool.active as f64; // steps until an adapter is active again
    let least = (LEAST_WINDOWS * mean(windows) * turns).ceil() as usize;
    let affordable = NODE_STEPS / fleet.nodes;
    let steps = affordable.min(MOST_STEPS).max(least.min(100 * affordable));
    for step in 0..steps {
        if step % 16 == 0 {
            poll()?;
        }
        let first = step * pool.active % pool.adapters;
        let turn = |i: usize| (first + i) % pool.adapters;
        for adapter in (0..pool.active).filter_map(|i| adapters.get(turn(i))) {
            needed = needed.max(adapter.arrives);
        }
        last = 0.0;
        for clock in &mut clocks {
            *clock = clock.max(needed) + sampler.step(fleet);
            last = last.max(*clock);
        }
        let awaited = needed;
        for i in half_sent.drain(..) {
            if let Some(adapter) = adapters.get_mut(i).filter(|each| each.arrives > awaited) {
                needed = needed.max(adapter.arrives - reduce_s / 2.0);
                adapter.arrives = adapter.arrives.max(last + reduce_s / 2.0);
            }
        }
        for i in 0..pool.active {
            let Some(adapter) = adapters.get_mut(turn(i)) else {
                continue;
            };
            adapter.held += 1;
            if adapter.held >= adapter.window {
                link_free = link_free.max(last) + reduce_s;
                *adapter = Adapter {
                    held: 0,
                    window: sampler.one_of(windows),
                    arrives: link_free,
                };
                if !hidden {
                    needed = needed.max(adapter.arrives);
                } else if has_two_phases {
                    half_sent.push(turn(i));
                }
            }
        }
    }
    Ok(steps as f64 * fleet.step_s / last.max(needed))
}

/// Simulates the pace of local SGD, as the mean of as many runs as the budget allows.
fn ahead<E>(
    fleet: &Fleet,
    lead: usize,
    steps: usize,
    sampler: &mut Sampler,
    poll: &mut impl FnMut() -> std::result::Result<(), E>,
) -> std::result::Result<f64, E> {
    let affordable = NODE_STEPS / fleet.nodes;
    let steps = steps.min(100 * affordable);
    let runs = (affordable.min(MOST_STEPS * 10) / steps).max(1);

    let mut seconds = 0.0;
    for _ in 0..runs {
        let mut clocks = vec![0.0_f64; fleet.nodes];
        let mut ends: Vec<f64> = Vec::with_capacity(steps); // when the last node completed each step
        for step in 0..steps {
            if step % 16 == 0 {
                poll()?;
            }
            let awaited = step.checked_sub(lead).and_then(|at| ends.get(at));
            let needed = awaited.map_or(0.0, |end| end + fleet.reduce_s(0.0));
            let mut last = 0.0_f64;
            for clock in &mut clocks {
                *clock = clock.max(needed) + sampler.step(fleet);
                last = last.max(*clock);
            }
            ends.push(last);
        }
        seconds += ends.last().copied().unwrap_or(0.0);
    }
    Ok((runs * steps) as f64 * fleet.step_s / seconds)
}

/// Returns (pace, fraction of nodes per merge) for the asynchronous method.
fn quorum<E>(
    fleet: &Fleet,
    pool: &Pool,
    every: u32,
    share: f64,
    grace_s: f64,
    sampler: &mut Sampler,
    poll: &mut impl FnMut() -> std::result::Result<(), E>,
) -> std::result::Result<(f64, f64), E> {
    let transfer = pool.bytes * pool.adapters as f64 / fleet.bytes_per_s;
    let steps = ROUNDS * every as usize;
    let nodes = fleet
        .nodes
        .min((100 * NODE_STEPS / steps).clamp(10, SAMPLE));
    let (mut trained, mut deliveries) = (0.0, Vec::new());
    for node in 0..nodes {
        poll()?;
        let (mut now, mut link_free) = (0.0, 0.0);
        for step in 1..=steps {
            now += sampler.step(fleet);
            if step % every as usize == 0 && now >= link_free {
                link_free = now + transfer;
                deliveries.push((link_free + fleet.latency_s, node));
            }
        }
        trained += now;
    }
    let pace = (nodes * steps) as f64 * fleet.step_s / trained;
    deliveries.sort_unstable_by(|a, b| a.0.total_cmp(&b.0));
    Ok((pace, merged(&deliveries, nodes, share, grace_s)))
}

/// Replays the sorted (time, node) updates and returns the mean fraction of nodes per merge.
fn merged(deliveries: &[(f64, usize)], nodes: usize, share: f64, grace_s: f64) -> f64 {
    let enough = ((share * nodes as f64).ceil() as usize).max(1);
    let mut last_merge = vec![0_u32; nodes]; // the last merge that included each node
    let (mut merge, mut present, mut closes, mut sum) = (1_u32, 0_usize, f64::INFINITY, 0_usize);
    for &(time, node) in deliveries {
        if time > closes {
            sum += present;
            (merge, present, closes) = (merge + 1, 0, f64::INFINITY);
        }
        if let Some(last) = last_merge.get_mut(node).filter(|last| **last != merge) {
            *last = merge;
            present += 1;
        }
        if present == enough && closes.is_infinite() {
            closes = time + grace_s;
        }
    }
    if merge == 1 {
        present as f64 / nodes as f64
    } else {
        sum as f64 / (f64::from(merge - 1) * nodes as f64)
    }
}

// ---- availability ------------------------------------------------------------------------------------------------------

/// Simulates availability when a failure stops all ranks, which resume from the last checkpoint on the remaining nodes.
///
/// A repaired node rejoins at the next restart, or at the next checkpoint if its added throughput until then outweighs the cost
/// of an extra restart.
fn available_together(fleet: &Fleet, sampler: &mut Sampler) -> f64 {
    if fleet.lifetime_s.is_infinite() {
        return 1.0;
    }
    let (mut up, mut now, mut useful, mut failures) = (fleet.nodes, 0.0_f64, 0.0_f64, 0);
    let mut away: Vec<f64> = Vec::new(); // repair times of the failed nodes, latest first
    while failures < FAILURES {
        while away.last().is_some_and(|&back| back <= now || up == 0) {
            now = now.max(away.pop().unwrap_or(now));
            up += 1;
        }
        let until_failure = fleet.lifetime_s / up as f64;
        let (begins, fails) = (now + fleet.restart_s, now + sampler.wait(until_failure));
        let saved = |until: f64| {
            ((until - begins) / fleet.checkpoint_s).floor().max(0.0) * fleet.checkpoint_s
        };
        // The first checkpoint at which the repaired nodes are worth a restart.
        let join = away.iter().rev().enumerate().find_map(|(i, &back)| {
            let checkpoint = begins + saved(back) + fleet.checkpoint_s;
            let pays = (i + 1) as f64 * until_failure > fleet.nodes as f64 * fleet.restart_s;
            (pays && checkpoint < fails).then_some(checkpoint)
        });
        if let Some(checkpoint) = join {
            useful += up as f64 * (checkpoint - begins);
            now = checkpoint;
            continue;
        }
        useful += up as f64 * saved(fails);
        now = fails;
        failures += 1;
        up -= 1;
        let back = now + sampler.wait(fleet.repair_s);
        away.insert(away.partition_point(|&other| other > back), back);
    }
    useful / (now * fleet.nodes as f64)
}

/// Returns availability when a failure stops only that node, which loses its unsent work and rejoins after repair.
fn available_apart(fleet: &Fleet, every: u32) -> f64 {
    if fleet.lifetime_s.is_infinite() {
        return 1.0;
    }
    let interval = f64::from(every) * fleet.step_s;
    // The mean of an exponential lifetime rounded down to whole intervals.
    let sent = interval / (interval / fleet.lifetime_s).exp_m1();
    sent / (fleet.lifetime_s + fleet.repair_s + fleet.restart_s)
}

#[cfg(test)]
mod tests {
    use super::*;

    const FLEET: Fleet = Fleet {
        nodes: 8,
        step_s: 2.0,
        spread: 0.0,
        slow_steps: 0.0,
        slowdown: 1.0,
        bytes_per_s: f64::INFINITY,
        latency_s: 0.0,
        lifetime_s: f64::INFINITY,
        repair_s: 0.0,
        restart_s: 0.0,
        checkpoint_s: 60.0,
    };
    const POOL: Pool = Pool {
        adapters: 4,
        active: 2,
        bytes: 1e6,
        quantized: false,
    };

    fn every(steps: u32, hidden: bool) -> Method {
        Method::Together {
            windows: vec![steps],
            hidden,
        }
    }

    fn quorum(share: f64, grace_s: f64) -> Method {
        Method::Quorum {
            every: 8,
            share,
            grace_s,
        }
    }

    fn run(fleet: Fleet, method: &Method) -> Outcome {
        simulate::<Error>(&fleet, &POOL, method, 1, || Ok(())).unwrap()
    }

    fn close(value: f64, expected: f64, error: f64) {
        assert!(
            (value / expected - 1.0).abs() < error,
            "{value} is not {expected}"
        );
    }

    #[test]
    fn ideal_fleet_has_full_goodput() {
        for method in [
            every(1, false),
            every(1, true),
            every(5, true),
            quorum(1.0, 0.0),
        ] {
            let outcome = run(FLEET, &method);
            assert_eq!((outcome.goodput, outcome.merged), (1.0, 1.0), "{method:?}");
        }
    }

    #[test]
    fn a_lead_turns_the_sum_of_the_longest_steps_into_the_longest_sum() {
        let fleet = Fleet {
            slow_steps: 0.1,
            slowdown: 11.0,
            ..FLEET
        };
        let pace = |lead, steps| run(fleet, &Method::Ahead { lead, steps }).pace;

        let in_step = 1.0 / (1.0 + 10.0 * (1.0 - 0.9_f64.powi(8)));
        close(pace(1, 1000), in_step, 0.01);
        close(pace(256, 1), in_step, 0.01);
        // A step has a mean of 2 and a deviation of 3, and the largest of 8 normal values has a mean of 1.4236.
        close(pace(400, 400), 1.0 / (2.0 + 1.4236 * 3.0 / 20.0), 0.01);
        assert!(in_step < pace(8, 400) && pace(8, 400) < pace(64, 400));
    }

    #[test]
    fn a_second_collective_limits_the_lead_to_one_step() {
        let pace = |nodes, adapters, quantized| {
            let fleet = Fleet {
                nodes,
                slow_steps: 0.2,
                slowdown: 4.0,
                ..FLEET
            };
            let pool = Pool {
                adapters,
                quantized,
                ..POOL
            };
            let outcome = simulate::<Error>(&fleet, &pool, &every(1, true), 1, || Ok(()));
            outcome.unwrap().pace
        };

        // With 2 of 4 adapters, a sync is needed after the next step in any case.
        close(pace(8, 8, true), pace(8, 4, false), 0.01);
        assert!(pace(8, 8, false) > 1.2 * pace(8, 8, true));
        assert_eq!(pace(4, 8, true), pace(4, 8, false));
    }

    #[test]
    fn a_synchronous_step_waits_for_the_slowest_node() {
        // The expected maximum of n exponentials is H_n = 1 + 1/2 + ... + 1/n times their mean.
        for nodes in [1, 10, 1000] {
            let harmonic: f64 = (1..=nodes).map(|i| 1.0 / i as f64).sum();
            for spread in [0.1, 1.0] {
                let expected = 1.0 / (1.0 - spread + spread * harmonic);
                close(
                    run(
                        Fleet {
                            nodes,
                            spread,
                            ..FLEET
                        },
                        &every(1, false),
                    )
                    .pace,
                    expected,
                    0.02,
                );
            }
        }
    }

    #[test]
    fn blocking_sync_adds_its_time_and_a_saturated_link_limits_pace() {
        let slow = Fleet {
            nodes: 2,
            bytes_per_s: 1e6,
            latency_s: 0.25,
            ..FLEET
        }; // an exchange takes 1.5 s, and a step has two
        close(run(slow, &every(1, false)).pace, 2.0 / 5.0, 1e-3);
        close(run(slow, &every(2, true)).pace, 1.0, 1e-3);
        let full = Fleet {
            bytes_per_s: 0.5e6,
            ..slow
        }; // 2.5 s
        close(run(full, &every(1, true)).pace, 2.0 / 5.0, 1e-3);
        close(run(full, &every(1, false)).bytes, 2e6, 1e-9);
        close(run(full, &every(4, false)).bytes, 0.5e6, 1e-2);
    }

    #[test]
    fn longer_windows_and_overlap_never_reduce_pace() {
        let fleet = Fleet {
            nodes: 50,
            spread: 0.2,
            slow_steps: 0.01,
            slowdown: 4.0,
            bytes_per_s: 1e6,
            latency_s: 0.01,
            ..FLEET
        };
        let paces: Vec<f64> = [
            every(1, false),
            every(1, true),
            every(2, true),
            every(8, true),
            quorum(0.5, 1.0),
        ]
        .iter()
        .map(|method| run(fleet, method).pace)
        .collect();
        assert!(
            paces.array_windows().all(|[a, b]| *a < b * 1.01),
            "{paces:?}"
        );
        close(paces[4], 1.0 / 1.03, 0.01); // no waiting: only slow steps reduce pace
    }

    #[test]
    fn availability_matches_renewal_theory() {
        let fleet = Fleet {
            nodes: 20,
            lifetime_s: 20_000.0,
            restart_s: 100.0,
            checkpoint_s: 300.0,
            ..FLEET
        };
        let rate = 20.0 / fleet.lifetime_s;
        // Repaired at once: a restart that is not disturbed, then whole intervals until the next failure.
        let expected = rate * 300.0 * (-rate * 100.0).exp() / (rate * 300.0).exp_m1();
        close(run(fleet, &every(1, false)).availability, expected, 0.05);
        let apart = run(
            Fleet {
                repair_s: 900.0,
                ..fleet
            },
            &quorum(0.5, 0.0),
        )
        .availability;
        close(apart, (20_000.0 - 8.0) / 21_000.0, 1e-3); // half an interval of 16 s is lost
    }

    #[test]
    fn failed_nodes_reduce_availability_until_they_rejoin() {
        let fleet = Fleet {
            nodes: 10,
            lifetime_s: 1e6,
            repair_s: 1e5,
            restart_s: 1.0,
            checkpoint_s: 10.0,
            ..FLEET
        };
        close(run(fleet, &every(1, false)).availability, 10.0 / 11.0, 0.03);
        let hopeless = Fleet {
            lifetime_s: 10.0,
            restart_s: 100.0,
            ..fleet
        };
        assert!(run(hopeless, &every(1, false)).availability < 0.01);
    }

    #[test]
    fn merge_includes_the_quorum_and_the_grace_window() {
        let fleet = Fleet {
            nodes: 100,
            spread: 0.5,
            ..FLEET
        };
        let merged = |share, grace_s| run(fleet, &quorum(share, grace_s)).merged;
        close(merged(0.5, 0.0), 0.5, 1e-9);
        assert!(merged(0.5, 4.0) > 0.55 && merged(0.5, 8.0) > merged(0.5, 4.0));
    }

    #[test]
    fn outcome_is_deterministic_and_stable_across_seeds() {
        let fleet = Fleet {
            nodes: 30,
            spread: 0.3,
            lifetime_s: 1e5,
            restart_s: 60.0,
            ..FLEET
        };
        let method = Method::Together {
            windows: vec![1, 2, 2, 5],
            hidden: true,
        };
        let with = |seed| simulate::<Error>(&fleet, &POOL, &method, seed, || Ok(())).unwrap();
        assert_eq!(with(1), with(1));
        assert_ne!(with(1), with(2));
        close(with(1).goodput, with(2).goodput, 0.05);
    }

    #[test]
    fn a_wrong_argument_is_named_with_its_value() {
        let says = |fleet: Fleet, method: &Method| {
            simulate::<Error>(&fleet, &POOL, method, 1, || Ok(()))
                .unwrap_err()
                .to_string()
        };
        assert_eq!(
            says(Fleet { nodes: 0, ..FLEET }, &every(1, true)),
            "simulate: nodes is 0, expected from 1 to 10000000"
        );
        assert!(
            says(
                Fleet {
                    spread: f64::NAN,
                    ..FLEET
                },
                &every(1, true)
            )
            .contains("spread is NaN, expected from 0 to 1")
        );
        assert!(says(FLEET, &every(0, true)).contains("the shortest window is 0"));
        assert!(says(FLEET, &quorum(1.5, 0.0)).contains("quorum is 1.5"));
        let ended = simulate(&FLEET, &POOL, &every(1, true), 1, || {
            Err(Error::argument(OP, "interrupted"))
        });
        assert!(ended.unwrap_err().to_string().contains("interrupted"));
    }
}
