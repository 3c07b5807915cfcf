//! Network emulator for `benches link`: forwards packets between the hosts' TUN devices.
//!
//!     carry MBIT RTT_MS PERCENT_LOST FD...
//!
//! Each host's link has its own bandwidth limit per direction and a quarter of the round-trip time. The emulator runs until
//! it is killed. It is written in Rust because it shares the CPUs with the hosts. Without arguments it exits.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{ErrorKind, Read, Write};
use std::os::fd::{AsRawFd, FromRawFd};
use std::os::raw::{c_int, c_long, c_short, c_ulong, c_void};
use std::time::{Duration, Instant};

/// Receive buffer size, larger than the devices' MTU.
const LONGEST: usize = 1 << 16;
const POLLIN: c_short = 1;

#[repr(C)]
struct PollFd {
    fd: c_int,
    events: c_short,
    revents: c_short,
}

#[repr(C)]
struct Timespec {
    seconds: c_long,
    nanoseconds: c_long,
}

unsafe extern "C" {
    fn ppoll(
        fds: *mut PollFd,
        count: c_ulong,
        limit: *const Timespec,
        mask: *const c_void,
    ) -> c_int;
}

struct Host {
    tun: File,
    /// When the link becomes idle, per direction.
    sends: Instant,
    receives: Instant,
    /// Inbound packets and their delivery times.
    queue: VecDeque<(Instant, Vec<u8>)>,
}

fn wait(hosts: &[Host]) {
    let due = hosts
        .iter()
        .filter_map(|h| h.queue.front())
        .map(|(at, _)| *at)
        .min();
    let rest = due.map_or(Duration::from_secs(1), |at| {
        at.saturating_duration_since(Instant::now())
    });
    let limit = Timespec {
        seconds: rest.as_secs() as c_long,
        nanoseconds: c_long::from(rest.subsec_nanos()),
    };
    let mut fds: Vec<PollFd> = hosts
        .iter()
        .map(|h| PollFd {
            fd: h.tun.as_raw_fd(),
            events: POLLIN,
            revents: 0,
        })
        .collect();
    // SAFETY: the descriptors and the timeout outlive the call.
    unsafe {
        ppoll(
            fds.as_mut_ptr(),
            fds.len() as c_ulong,
            &limit,
            std::ptr::null(),
        )
    };
}

fn main() {
    let arguments: Vec<String> = std::env::args()
        .skip(1)
        .filter(|a| a != "--bench")
        .collect();
    let [mbit, rtt_ms, lost, fds @ ..] = &arguments[..] else {
        return;
    };
    let number = |text: &String| text.parse::<f64>().expect("a number");
    let (rate, delay) = (
        number(mbit) * 1e6 / 8.0,
        Duration::from_secs_f64(number(rtt_ms) / 2e3),
    );
    let lost = (number(lost) / 100.0 * u32::MAX as f64) as u32;
    let mut chance = 0x9e37_79b9_u32;
    let now = Instant::now();
    let mut hosts: Vec<Host> = fds
        .iter()
        .map(|fd| Host {
            // SAFETY: the descriptors are inherited from the parent, and nothing else here uses them.
            tun: unsafe { File::from_raw_fd(number(fd) as c_int) },
            sends: now,
            receives: now,
            queue: VecDeque::new(),
        })
        .collect();
    let mut packet = vec![0; LONGEST];
    loop {
        wait(&hosts);
        let now = Instant::now();
        for from in 0..hosts.len() {
            for _ in 0..64 {
                let length = match hosts[from].tun.read(&mut packet) {
                    Ok(length) if length >= 20 => length,
                    Err(e) if e.kind() == ErrorKind::Interrupted => continue,
                    _ => break,
                };
                // IPv4 only. The last byte of the destination is the 1-based host number.
                let to = usize::from(packet[19]).wrapping_sub(1);
                if packet[0] >> 4 != 4 || to >= hosts.len() {
                    continue;
                }
                let takes = Duration::from_secs_f64(length as f64 / rate);
                let sent = hosts[from].sends.max(now) + takes;
                hosts[from].sends = sent;
                chance ^= chance << 13; // xorshift32
                chance ^= chance >> 17;
                chance ^= chance << 5;
                if chance < lost {
                    continue;
                }
                let host = &mut hosts[to];
                host.receives = (host.receives + takes).max(sent);
                host.queue
                    .push_back((host.receives + delay, packet[..length].to_vec()));
            }
        }
        for host in &mut hosts {
            while host.queue.front().is_some_and(|(at, _)| *at <= now) {
                if let Some((_, packet)) = host.queue.pop_front() {
                    let _ = host.tun.write(&packet); // dropped if the host is down or congested
                }
            }
        }
    }
}
