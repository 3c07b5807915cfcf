//! Sideband overhead while idle and while training: CPU time, traffic and the latency of `report_step`.
//!
//! `cargo bench --bench sideband_node` runs 32 agents in one process, in a full mesh with 50 ms heartbeats, for 10 s per
//! phase. Figures are per agent. The agents compete for caches and the scheduler, so the figures are an upper bound for
//! one agent per host.

#[path = "../../src/sideband/tests/agents/mod.rs"]
mod agents;

use agents::{processor_seconds, start, until_all_alive};
use std::time::{Duration, Instant};
use tsugi_kpool_sideband::node::Agent;
use tsugi_kpool_sideband::table::FULL_MESH;

/// Measures for 10 s, calling `work` every 50 ms.
fn measure(what: &str, agents: &[Agent], mut work: impl FnMut(u32)) {
    let sent = || {
        agents
            .iter()
            .map(|a| a.snapshot().1.bytes_sent)
            .sum::<u64>() as f64
    };
    let (bytes, processor, start) = (sent(), processor_seconds(), Instant::now());
    for call in 0..200 {
        work(call);
        std::thread::sleep(Duration::from_millis(50));
    }
    let (wall, count) = (start.elapsed().as_secs_f64(), agents.len() as f64);
    let after = processor_seconds();
    let percent = |seconds: f64| 100.0 * seconds / wall / count;
    let (user, system) = (
        percent(after.0 - processor.0),
        percent(after.1 - processor.1),
    );
    let rate = (sent() - bytes) / wall / count / (count - 1.0);
    println!(
        "  {what:20} {user:.2} + {system:.2} = {:.2} % user + system, {:.2} kB/s",
        user + system,
        rate / 1e3
    );
}

fn main() {
    let nodes = usize::from(FULL_MESH);
    let (_, agents) = start(nodes, 50, 5000);
    until_all_alive(60, &agents);
    // Wait until the agents consider the job idle.
    std::thread::sleep(Duration::from_secs(4));
    println!(
        "sideband, {} peers, heartbeat 50 ms; share of one core per agent, traffic per peer",
        nodes - 1
    );
    measure("idle", &agents, |_| {});
    let mut step = 0;
    measure("one step per 100 ms", &agents, |call| {
        for agent in agents.iter().filter(|_| call % 2 == 0) {
            agent.report_step(step, 100.0, 0.5, 0, 0);
        }
        step += i64::from(call % 2 == 0);
    });

    let calls = 100_000;
    let start = Instant::now();
    for call in 0..calls {
        agents[0].report_step(step + call, 1.0, 0.5, 0, 0);
    }
    println!(
        "  report_step {:.0} ns per call",
        start.elapsed().as_nanos() as f64 / calls as f64
    );
    for agent in agents {
        assert!(agent.stop());
    }
}
