//! The agent: a single thread that polls all sockets and drives the peer table.
//!
//! Memory is bounded. There are at most 64 pending handshakes of at most 84 bytes each; a new one evicts the oldest. Each peer
//! has one connection, which buffers one incoming record and at most 16 KiB of output. A connection whose output buffer
//! overflows is closed.

use super::clock::{Clock, Monotonic};
use super::frame::{LATEST, MAX_RECORD, Opening, record};
use super::link::{Action, Ending, Link, Refusal};
use super::peer::{HANDSHAKE_LIMIT, Settings};
use super::phase::View;
use super::session::{ANSWER, Dialling, FIRST, Key, Session, accept};
use super::system::{Owned, Process, SHORT_READ_REARMS, guard};
use super::table::{FULL_MESH, MAX_NODES, Mark, Table};
use crate::error::{Error, Result};
use mio::net::{TcpListener, TcpStream};
use mio::{Events, Interest, Poll, Token, Waker};
use std::collections::{HashMap, VecDeque};
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::time::Duration;

const LISTENER: Token = Token(0);
const WAKER: Token = Token(1);
const MAX_PENDING: usize = 64;
/// Reads are batched over 1/10 of the heartbeat interval, at most 5 ms, or over 20 ms while the job is idle.
const MAX_BATCH_TIME: i64 = 5_000_000;
const IDLE_BATCH_TIME: i64 = 20_000_000;
const MAX_WAITING: usize = 16_384;
const MAX_REPORTS: usize = 1024;
/// Maximum reads per connection and loop iteration. A peer that sends more is flooding and must not starve the others.
const MAX_READS: usize = 64;

/// Agent configuration. `peers[i]` is the `host:port` of node `i`; this node's own entry is unused.
pub struct Config {
    pub node: u16,
    pub peers: Vec<String>,
    pub key: Key,
    /// Digest of the job's name, and its restart count. Nodes with different values are rejected.
    pub job: u64,
    pub epoch: u64,
    pub heartbeat_ms: u64,
    pub dead_after_ms: u64,
    pub expire_after_ms: u64,
}

/// Cumulative counters.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    pub refused: [u64; Refusal::ALL.len()],
    pub closed: [u64; Ending::ALL.len()],
    pub bytes_sent: u64,
    pub bytes_received: u64,
}

#[derive(Default)]
struct Shared {
    stop: AtomicBool,
    /// Set while heartbeats run at the idle rate, when a step must wake the thread.
    idle: AtomicBool,
    reports: Mutex<VecDeque<Mark>>,
    found: Mutex<(Vec<View>, Counts)>,
}

/// Locks `mutex`, ignoring poisoning: the guarded value is always replaced as a whole.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A bound listener that is not accepting yet, so that its port can be published to the other nodes first.
pub struct Bound(Owned<TcpListener>);

impl Bound {
    /// Listens on `address` (`host:port`). Port 0 selects a free port.
    pub fn listen(address: &str) -> Result<Self> {
        let fail = |e: std::io::Error| Error(format!("cannot listen on {address:?}: {e}"));
        guard().map_err(fail)?;
        // The standard library sets SO_REUSEADDR, so a previous agent's closed connections do not block the port.
        let listener = std::net::TcpListener::bind(address).map_err(fail)?;
        listener.set_nonblocking(true).map_err(fail)?;
        Ok(Self(Owned::new(TcpListener::from_std(listener))))
    }

    pub fn port(&self) -> u16 {
        self.0.0.local_addr().map_or(0, |a| a.port())
    }
}

/// Never sent: the channel signals thread exit by disconnecting.
#[derive(PartialEq)]
enum Never {}

/// A running agent, stopped on drop. In a forked child it behaves as after [`Agent::stop`] and never touches the parent's
/// thread, locks or descriptors.
pub struct Agent {
    shared: Arc<Shared>,
    waker: Arc<Waker>,
    /// Disconnects once the thread has released all its resources.
    done: Mutex<mpsc::Receiver<Never>>,
    clock: Arc<dyn Clock>,
    process: Process,
}

impl Agent {
    pub fn start(bound: Bound, config: Config) -> Result<Self> {
        let wrong = |what: String| Err(Error(what));
        let nodes = config.peers.len();
        if nodes == 0 || nodes > usize::from(MAX_NODES) || usize::from(config.node) >= nodes {
            return wrong(format!(
                "node is {} of {nodes}, but there must be 1 to {MAX_NODES} nodes",
                config.node
            ));
        }
        if !(1..=10_000).contains(&config.heartbeat_ms) {
            return wrong(format!(
                "heartbeat_ms is {}, but must be 1 to 10000",
                config.heartbeat_ms
            ));
        }
        if config.dead_after_ms < 4 * config.heartbeat_ms
            || config.expire_after_ms < config.dead_after_ms
        {
            return wrong(format!(
                "dead_after_ms is {} and expire_after_ms {}, but dead_after_ms must be at least 4 heartbeats of {} ms and at most expire_after_ms",
                config.dead_after_ms, config.expire_after_ms, config.heartbeat_ms
            ));
        }
        let fail = |e: std::io::Error| Error(format!("cannot start: {e}"));
        let mut boot = [0; 8];
        getrandom::fill(&mut boot).map_err(|e| Error(format!("getrandom failed: {e}")))?;
        let poll = Owned::new(Poll::new().map_err(fail)?);
        let waker = Arc::new(Waker::new(poll.0.registry(), WAKER).map_err(fail)?);
        let mut listener = bound.0;
        poll.0
            .registry()
            .register(&mut listener.0, LISTENER, Interest::READABLE)
            .map_err(fail)?;
        let clock: Arc<dyn Clock> = Arc::new(Monotonic::default());
        let ns = |ms: u64| Duration::from_millis(ms.min(1 << 40)).as_nanos() as i64;
        let settings = Settings {
            node: config.node,
            nodes: nodes as u16,
            full_mesh: FULL_MESH,
            boot: u64::from_le_bytes(boot),
            heartbeat: ns(config.heartbeat_ms),
            dead_after: ns(config.dead_after_ms),
            expire_after: ns(config.expire_after_ms),
        };
        let together = (settings.heartbeat / 10).min(MAX_BATCH_TIME);
        let opening = Opening {
            job: config.job,
            epoch: config.epoch,
            from: config.node,
            to: config.node,
            boot: settings.boot,
        };
        let shared = Arc::new(Shared::default());
        let table = Table::new(settings, clock.now());
        *lock(&shared.found) = (table.views(clock.now()), Counts::default());
        let resolver = Resolver::start(Arc::clone(&waker)).map_err(fail)?;
        let runner = Runner {
            poll,
            listener,
            table,
            resolver,
            opening,
            config,
            links: HashMap::new(),
            waiting: HashMap::new(),
            pending: VecDeque::new(),
            shared: Arc::clone(&shared),
            clock: Arc::clone(&clock),
            counts: Counts::default(),
            together,
        };
        let (alive, done) = mpsc::channel::<Never>();
        std::thread::Builder::new()
            .name("tsugi-sideband".into())
            .spawn(move || {
                // Dropped last, after the listener and every connection, also if the thread panics.
                let _alive = alive;
                let mut runner = runner;
                runner.run();
            })
            .map_err(fail)?;
        Ok(Self {
            shared,
            waker,
            done: Mutex::new(done),
            clock,
            process: Process::this(),
        })
    }

    /// Records that `step` (zero-based) just completed. Pushes under a brief lock; the queue keeps the latest 1024 reports.
    pub fn report_step(&self, step: i64, duration_ms: f64, fill: f32, fires: u32, holds: u32) {
        if !self.process.is_this() {
            return;
        }
        let mark = Mark {
            step: step.clamp(0, LATEST),
            at: self.clock.now(),
            duration: (duration_ms.max(0.0) * 1e6) as u64,
            fill: if fill.is_finite() {
                fill.clamp(0.0, 1.0)
            } else {
                0.0
            },
            fires,
            holds,
        };
        let mut reports = lock(&self.shared.reports);
        if reports.len() == MAX_REPORTS {
            reports.pop_front();
        }
        reports.push_back(mark);
        drop(reports);
        if self.shared.idle.swap(false, Ordering::AcqRel) {
            let _ = self.waker.wake();
        }
    }

    /// Returns the state as of the last heartbeat. Empty in a forked child.
    pub fn snapshot(&self) -> (Vec<View>, Counts) {
        if !self.process.is_this() {
            return Default::default();
        }
        lock(&self.shared.found).clone()
    }

    /// Notifies the peers and stops the agent. Returns within 1 s, true if the listener and all connections are closed. In a
    /// forked child, returns true immediately and leaves the parent's agent running.
    pub fn stop(&self) -> bool {
        if !self.process.is_this() {
            return true;
        }
        self.shared.stop.store(true, Ordering::Release);
        let _ = self.waker.wake();
        let ended = lock(&self.done).recv_timeout(Duration::from_millis(900));
        ended == Err(mpsc::RecvTimeoutError::Disconnected)
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Resolves host names on a separate thread, because lookups block.
struct Resolver {
    asked: mpsc::Sender<(u16, String)>,
    found: mpsc::Receiver<(u16, Vec<SocketAddr>)>,
    /// Resolved addresses not tried yet, in reverse order.
    untried: HashMap<u16, Vec<SocketAddr>>,
}

impl Resolver {
    fn start(waker: Arc<Waker>) -> std::io::Result<Self> {
        let (asked, questions) = mpsc::channel::<(u16, String)>();
        let (answers, found) = mpsc::channel();
        std::thread::Builder::new()
            .name("tsugi-resolver".into())
            .spawn(move || {
                for (node, address) in questions {
                    let mut all: Vec<SocketAddr> =
                        address.to_socket_addrs().into_iter().flatten().collect();
                    all.reverse();
                    if answers.send((node, all)).is_err() || waker.wake().is_err() {
                        break;
                    }
                }
            })?;
        Ok(Self {
            asked,
            found,
            untried: HashMap::new(),
        })
    }

    /// Returns the next address to try, or starts a lookup whose result arrives on `found`.
    fn next(&mut self, node: u16, address: &str) -> Option<SocketAddr> {
        if let Ok(literal) = address.parse() {
            return Some(literal);
        }
        let next = self.untried.get_mut(&node).and_then(Vec::pop);
        if next.is_none() {
            let _ = self.asked.send((node, address.to_owned()));
        }
        next
    }
}

enum Stage {
    /// Accepted; the peer is not authenticated.
    Accepted {
        since: i64,
    },
    /// Handshake reply sent; the first encrypted frame authenticates the peer.
    Answered {
        since: i64,
        session: Session,
        node: u16,
        boot: u64,
    },
    Dialled {
        dialling: Option<Dialling>,
        node: u16,
    },
    Established {
        session: Session,
    },
}

struct Connection {
    stream: Owned<TcpStream>,
    stage: Stage,
    read: Vec<u8>,
    write: Vec<u8>,
}

/// Why a connection is being closed.
enum CloseReason {
    Ended(Ending),
    Refused(Refusal),
    /// Rejected by the table, which has already counted it.
    Counted,
}

struct Runner {
    poll: Owned<Poll>,
    listener: Owned<TcpListener>,
    table: Table,
    resolver: Resolver,
    opening: Opening,
    config: Config,
    links: HashMap<Link, Connection>,
    /// Outgoing connections waiting for name resolution.
    waiting: HashMap<Link, u16>,
    /// Accepted connections that are not established, oldest first.
    pending: VecDeque<Link>,
    shared: Arc<Shared>,
    clock: Arc<dyn Clock>,
    counts: Counts,
    /// Minimum time between loop iterations, in ns.
    together: i64,
}

impl Runner {
    fn run(&mut self) {
        let mut events = Events::with_capacity(256);
        while !self.shared.stop.load(Ordering::Acquire) {
            let rest = (self.table.next_tick() - self.clock.now()).clamp(0, 1_000_000_000) as u64;
            // An interrupted or failed poll skips one iteration; the sleep keeps a persistent error from spinning.
            if self
                .poll
                .0
                .poll(
                    &mut events,
                    Some(Duration::from_nanos(rest) + Duration::from_micros(200)),
                )
                .is_err()
            {
                std::thread::sleep(Duration::from_millis(1));
            }
            for mark in lock(&self.shared.reports).drain(..) {
                self.table.report(mark);
            }
            for event in &events {
                match event.token() {
                    LISTENER => self.accept_all(),
                    WAKER => {}
                    Token(link) => {
                        self.serve(link as Link, event.is_read_closed() || event.is_error())
                    }
                }
            }
            self.dial_resolved();
            let now = self.clock.now();
            self.expire_pending(now);
            if now >= self.table.next_tick() {
                for action in self.table.tick(now) {
                    self.act(action);
                }
                self.flush_all();
                self.counts.refused = self.table.refused();
                self.shared
                    .idle
                    .store(self.table.idle(now), Ordering::Release);
                *lock(&self.shared.found) = (self.table.views(now), self.counts);
            }
            // Batch reads from many peers: fewer wake-ups, but the error bound widens by half this interval.
            let now = self.clock.now();
            let together = if self.table.idle(now) {
                IDLE_BATCH_TIME
            } else {
                self.together
            };
            let rest = (self.table.next_tick() - now).clamp(0, together);
            std::thread::sleep(Duration::from_nanos(rest as u64));
        }
        self.say_goodbye();
    }

    fn act(&mut self, action: Action) {
        match action {
            Action::Dial { node, link } => {
                let Some(address) = self.config.peers.get(usize::from(node)) else {
                    return;
                };
                match self.resolver.next(node, address) {
                    Some(address) => self.dial(link, node, address),
                    None => drop(self.waiting.insert(link, node)),
                }
            }
            Action::Send { link, bytes } => {
                let Some(connection) = self.links.get_mut(&link) else {
                    return;
                };
                let Stage::Established { session } = &mut connection.stage else {
                    return;
                };
                // Dropping a frame would leave a gap in the sequence numbers, so close a connection that falls behind.
                let fits = connection.write.len() + bytes.len() + 64 <= MAX_WAITING;
                if !fits || session.seal(&bytes, &mut connection.write).is_err() {
                    self.close(link, CloseReason::Ended(Ending::Full));
                }
            }
            Action::Close { link, why } => self.close(link, CloseReason::Ended(why)),
        }
    }

    /// Flushes all output buffers, so that the frames for one node are sent together.
    fn flush_all(&mut self) {
        let mut over = Vec::new();
        for (&link, connection) in &mut self.links {
            if let Err(why) = flush(connection, &mut self.counts) {
                over.push((link, why));
            }
        }
        for (link, why) in over {
            self.close(link, why);
        }
    }

    fn dial_resolved(&mut self) {
        while let Ok((node, addresses)) = self.resolver.found.try_recv() {
            self.resolver.untried.insert(node, addresses);
            let Some(link) = self.waiting.iter().find(|w| *w.1 == node).map(|w| *w.0) else {
                continue;
            };
            self.waiting.remove(&link);
            match self.resolver.untried.get_mut(&node).and_then(Vec::pop) {
                Some(address) => self.dial(link, node, address),
                None => self.close(link, CloseReason::Ended(Ending::Unreachable)),
            }
        }
    }

    fn dial(&mut self, link: Link, node: u16, address: SocketAddr) {
        let opening = Opening {
            to: node,
            ..self.opening
        };
        let started = TcpStream::connect(address)
            .ok()
            .zip(Dialling::start(&self.config.key, opening).ok());
        let Some((stream, (dialling, first))) = started else {
            return self.close(link, CloseReason::Ended(Ending::Unreachable));
        };
        let mut write = (first.len() as u16).to_le_bytes().to_vec();
        write.extend_from_slice(&first);
        let stage = Stage::Dialled {
            dialling: Some(dialling),
            node,
        };
        self.add(link, Owned::new(stream), stage, write);
    }

    fn add(&mut self, link: Link, mut stream: Owned<TcpStream>, stage: Stage, write: Vec<u8>) {
        let _ = stream.0.set_nodelay(true);
        let both = Interest::READABLE | Interest::WRITABLE;
        if self
            .poll
            .0
            .registry()
            .register(&mut stream.0, Token(link as usize), both)
            .is_err()
        {
            return self.close(link, CloseReason::Ended(Ending::Unreachable));
        }
        self.links.insert(
            link,
            Connection {
                stream,
                stage,
                read: Vec::new(),
                write,
            },
        );
    }

    /// Evicts a pending handshake: the oldest that has sent nothing valid, or else the oldest.
    fn make_room(&mut self) {
        let is_silent = |runner: &Self, link: &Link| {
            let stage = runner.links.get(link).map(|connection| &connection.stage);
            matches!(stage, Some(Stage::Accepted { .. }))
        };
        while self.pending.len() >= MAX_PENDING {
            let silent = self.pending.iter().copied().find(|l| is_silent(self, l));
            if let Some(link) = silent {
                // A legitimate client sends its first record immediately, so it may be waiting unread.
                self.serve(link, false);
                if !is_silent(self, &link) {
                    continue;
                }
            }
            match silent.or_else(|| self.pending.front().copied()) {
                Some(link) => self.close(link, CloseReason::Refused(Refusal::Overflow)),
                None => break,
            }
        }
    }

    fn accept_all(&mut self) {
        // Edge-triggered: accept until the backlog is empty.
        while let Ok((stream, _)) = self.listener.0.accept() {
            self.make_room();
            let link = self.table.name_link();
            self.pending.push_back(link);
            let since = self.clock.now();
            self.add(
                link,
                Owned::new(stream),
                Stage::Accepted { since },
                Vec::new(),
            );
        }
    }

    fn expire_pending(&mut self, now: i64) {
        while let Some(link) = self.pending.front().copied() {
            let since = self.links.get(&link).map(|c| match &c.stage {
                Stage::Accepted { since } | Stage::Answered { since, .. } => *since,
                _ => now,
            });
            match since {
                Some(since) if now - since > HANDSHAKE_LIMIT => {
                    self.close(link, CloseReason::Refused(Refusal::Handshake))
                }
                Some(_) => break,
                None => drop(self.pending.pop_front()),
            }
        }
    }

    /// Closes a connection and counts the reason.
    fn close(&mut self, link: Link, why: CloseReason) {
        match why {
            CloseReason::Refused(why) => self.table.refuse(why),
            CloseReason::Ended(why) => {
                if let Some(count) = self.counts.closed.get_mut(why as usize) {
                    *count += 1;
                }
            }
            CloseReason::Counted => {}
        }
        self.pending.retain(|&l| l != link);
        self.waiting.remove(&link);
        if let Some(mut connection) = self.links.remove(&link) {
            let _ = self.poll.0.registry().deregister(&mut connection.stream.0);
        }
        self.table.closed(self.clock.now(), link);
    }

    fn serve(&mut self, link: Link, ended: bool) {
        let Some(mut connection) = self.links.remove(&link) else {
            return;
        };
        let outcome = self.exchange(link, &mut connection, ended);
        self.links.insert(link, connection);
        if let Err(why) = outcome {
            self.close(link, why);
        }
    }

    fn exchange(
        &mut self,
        link: Link,
        connection: &mut Connection,
        ended: bool,
    ) -> std::result::Result<(), CloseReason> {
        let gone = CloseReason::Ended(match connection.stage {
            Stage::Dialled { .. } => Ending::Unreachable,
            _ => Ending::Ended,
        });
        if ended && matches!(connection.stage, Stage::Accepted { .. }) {
            return Err(gone); // the peer has left, so skip the cost of a reply
        }
        if flush(connection, &mut self.counts).is_err() {
            return Err(gone);
        }
        if let Stage::Dialled { node, .. } = connection.stage
            && connection.write.is_empty()
        {
            self.table.reached(node, link);
        }
        let mut chunk = [0; 2 * MAX_RECORD];
        for _ in 0..MAX_READS {
            let count = match connection.stream.0.read(&mut chunk) {
                Ok(0) => return Err(gone),
                Ok(count) => count,
                Err(e) if e.kind() == ErrorKind::WouldBlock => return Ok(()),
                Err(e) if e.kind() == ErrorKind::Interrupted => continue,
                Err(_) => return Err(gone),
            };
            self.counts.bytes_received += count as u64;
            connection
                .read
                .extend_from_slice(chunk.get(..count).unwrap_or_default());
            while self.one_record(link, connection)? {}
            // A short read drained the socket and more data raises a new event, unless EOF was already signalled.
            if SHORT_READ_REARMS && count < chunk.len() && !ended {
                return Ok(());
            }
        }
        // A well-behaved peer never sends this much between two iterations.
        Err(CloseReason::Refused(Refusal::Flood))
    }

    /// Processes one complete record from `connection.read`. Returns false if there is none.
    fn one_record(
        &mut self,
        link: Link,
        connection: &mut Connection,
    ) -> std::result::Result<bool, CloseReason> {
        let limit = match connection.stage {
            Stage::Accepted { .. } => FIRST,
            Stage::Dialled { .. } => ANSWER,
            Stage::Answered { .. } | Stage::Established { .. } => MAX_RECORD,
        };
        let handshake = |_| CloseReason::Refused(Refusal::Handshake);
        let Some((body, length)) = record(&connection.read, limit).map_err(handshake)? else {
            return Ok(false);
        };
        let body = body.to_vec();
        connection.read.drain(..length);
        let now = self.clock.now();
        let stage = std::mem::replace(&mut connection.stage, Stage::Accepted { since: now });
        connection.stage = match stage {
            Stage::Accepted { since } => {
                let (session, answer, said) = accept(&self.config.key, &self.opening, &body)
                    .map_err(|_| CloseReason::Refused(Refusal::Handshake))?;
                self.table
                    .admits(now, said.from, said.boot)
                    .map_err(CloseReason::Refused)?;
                connection
                    .write
                    .extend_from_slice(&(answer.len() as u16).to_le_bytes());
                connection.write.extend_from_slice(&answer);
                flush(connection, &mut self.counts)?;
                Stage::Answered {
                    since,
                    session,
                    node: said.from,
                    boot: said.boot,
                }
            }
            Stage::Dialled { dialling, node } => {
                let dialling = dialling.ok_or(CloseReason::Ended(Ending::Unreachable))?;
                let (session, boot) = dialling
                    .finish(&body)
                    .map_err(|_| CloseReason::Refused(Refusal::Handshake))?;
                self.establish(now, node, boot, link)?;
                Stage::Established { session }
            }
            Stage::Answered {
                mut session,
                node,
                boot,
                ..
            } => {
                let plain = session
                    .open(&body)
                    .map_err(|_| CloseReason::Refused(Refusal::Handshake))?;
                self.establish(now, node, boot, link)?;
                self.pending.retain(|&l| l != link);
                self.table
                    .received(now, link, &plain)
                    .map_err(|_| CloseReason::Counted)?;
                Stage::Established { session }
            }
            Stage::Established { mut session } => {
                let plain = session
                    .open(&body)
                    .map_err(|_| CloseReason::Refused(Refusal::Malformed))?;
                self.table
                    .received(now, link, &plain)
                    .map_err(|_| CloseReason::Counted)?;
                Stage::Established { session }
            }
        };
        Ok(true)
    }

    fn establish(
        &mut self,
        now: i64,
        node: u16,
        boot: u64,
        link: Link,
    ) -> std::result::Result<(), CloseReason> {
        match self.table.linked(now, node, boot, link) {
            Ok(Some(old)) => self.close(old, CloseReason::Ended(Ending::Replaced)),
            Ok(None) => {}
            Err(_) => return Err(CloseReason::Counted),
        }
        Ok(())
    }

    fn say_goodbye(&mut self) {
        for (link, bytes) in self.table.goodbye() {
            if let Some(connection) = self.links.get_mut(&link)
                && let Stage::Established { session } = &mut connection.stage
                && session.seal(&bytes, &mut connection.write).is_ok()
            {
                let _ = flush(connection, &mut self.counts);
            }
        }
    }
}

/// Writes buffered output until the socket would block.
fn flush(connection: &mut Connection, counts: &mut Counts) -> std::result::Result<(), CloseReason> {
    while !connection.write.is_empty() {
        match connection.stream.0.write(&connection.write) {
            Ok(count) => {
                counts.bytes_sent += count as u64;
                connection.write.drain(..count);
            }
            Err(e) if matches!(e.kind(), ErrorKind::WouldBlock | ErrorKind::NotConnected) => break,
            Err(e) if e.kind() == ErrorKind::Interrupted => {}
            Err(_) => return Err(CloseReason::Ended(Ending::Ended)),
        }
    }
    Ok(())
}
