//! A PTX interpreter that runs nvcc's output for the kernels on a CPU.
//!
//! The host executor (`kernels/simt.h`) runs the C++ source with emulated intrinsics. Only this interpreter tests the inline
//! assembly, nvcc's parameter layout and the optimized code. Instructions follow NVIDIA's "Parallel Thread Execution ISA", and
//! an unimplemented one fails the test. `others.rs` checks that reading with kernels of Triton and CUB.
//!
//! Blocks run sequentially, and their warps run in turn from barrier to barrier. Faults and undefined behaviour panic:
//! misaligned addresses, or divergent threads at a warp-wide instruction. Asynchronous copies complete as late as allowed. Race
//! detection is left to the host executor.

mod compute;
mod others;
mod read;
mod warp;

use crate::cuda::{Launch, driver};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use warp::{State, Warp};

/// Bytes reserved for static shared memory. Dynamic shared memory follows.
const NAMED: usize = 16 * 1024;

/// The index of a register or constant. Every operand is a slot with one value per lane.
type Slot = usize;

/// A kernel, ready to run.
#[derive(Default)]
struct Kernel {
    /// Size of the parameter struct in nvcc's layout.
    parameter: usize,
    code: Vec<Instruction>,
    slots: usize,
    constants: Vec<(Slot, u64)>,
    special: Vec<(Slot, Special)>,
}

#[derive(Clone, Copy)]
enum Special {
    Parameters,
    Lane,
    Thread,
    Threads,
    /// The argument is the axis.
    Block(usize),
    Blocks(usize),
}

struct Instruction {
    /// The instruction executes only if this predicate has this value.
    guard: Option<(Slot, bool)>,
    what: What,
}

#[derive(Clone, Copy)]
enum Space {
    Shared,
    /// Global memory and parameters, both at their addresses in this process.
    Host,
}

/// An address: a base slot and an offset.
#[derive(Clone, Copy)]
struct At(Slot, i64);

enum What {
    Compute(fn([u64; 4]) -> u64, Slot, [Slot; 4]),
    /// An addition of this many bits that produces or consumes the thread's carry flag.
    Add(Carry, Slot, [Slot; 2], u32),
    /// Unpacks a value into slots of the given bit width, lowest first, or packs them back.
    Split(Vec<Slot>, Slot, u32),
    Join(Slot, Vec<Slot>, u32),
    Load(Space, Vec<Slot>, At, usize),
    Store(Space, At, Vec<Slot>, usize),
    /// An atomic update of 32 bits, which returns the old value.
    Atomic(fn(u32, u32) -> u32, Space, Slot, At, Slot),
    /// cp.async of 16 bytes to shared memory, with an optional source size.
    Copy(At, At, Option<Slot>),
    Commit,
    /// Waits until at most this many copy groups are pending.
    Wait(Slot),
    Branch(usize),
    Return,
    Barrier,
    OfWarp(OfWarp),
}

#[derive(Clone, Copy)]
struct Carry {
    is_taken: bool,
    is_left: bool,
}

/// Warp-wide instructions.
enum OfWarp {
    Barrier,
    Shuffle(Shuffle, Slot, Option<Slot>, [Slot; 3]),
    Ballot(Slot, Slot),
    LoadMatrices(Vec<Slot>, At, bool),
    Multiply(Multiply, [Vec<Slot>; 4]),
    MultiplyBytes([Vec<Slot>; 4]),
}

#[derive(Clone, Copy)]
enum Shuffle {
    Down,
    Butterfly,
    Index,
}

#[derive(Clone, Copy)]
enum Multiply {
    Bf16,
    F16,
    Tf32,
    F64,
}

/// Cache of the parsed kernels, by architecture and name.
static READ: Mutex<BTreeMap<(u32, String), Arc<Kernel>>> = Mutex::new(BTreeMap::new());

pub fn has_run(architecture: u32, name: &str) -> bool {
    let key = (architecture, name.to_owned());
    READ.lock().unwrap().contains_key(&key)
}

fn kernel(architecture: u32, name: &str) -> Arc<Kernel> {
    let made = || {
        let files = driver::ptx().iter().filter(|file| file.0 == architecture);
        let files: Vec<&str> = files.map(|file| file.1).collect();
        Arc::new(read::kernel(&files, name))
    };
    let (mut read, key) = (READ.lock().unwrap(), (architecture, name.to_owned()));
    read.entry(key).or_insert_with(made).clone()
}

/// Runs a launch on the PTX for this architecture.
///
/// # Safety
/// As for `Machine::launch`: the parameters are those of this kernel, and every address in them is valid for it.
pub unsafe fn run(architecture: u32, launch: &Launch<'_>) {
    // SAFETY: guaranteed by the caller.
    unsafe { execute(&kernel(architecture, launch.kernel), launch) }
}

/// # Safety
/// As for [`run`].
unsafe fn execute(kernel: &Kernel, launch: &Launch<'_>) {
    assert_eq!(launch.params_bytes, kernel.parameter, "{}", launch.kernel);
    assert!(launch.threads.is_multiple_of(32));
    let [x, y, z] = launch.grid;
    let mut warps: Vec<Warp<'_>> = (0..launch.threads / 32)
        .map(|_| Warp::new(kernel))
        .collect();
    for block in 0..x * y * z {
        let at = [block % x, block / x % y, block / (x * y)];
        // Poison shared memory with NaN.
        let mut shared = vec![0xffu8; NAMED + launch.shared];
        for (number, warp) in warps.iter_mut().enumerate() {
            warp.start(|special, lane| match special {
                Special::Parameters => launch.params as u64,
                Special::Lane => lane as u64,
                Special::Thread => (number * 32 + lane) as u64,
                Special::Threads => launch.threads as u64,
                Special::Block(axis) => at[axis] as u64,
                Special::Blocks(axis) => launch.grid[axis] as u64,
            });
        }
        loop {
            // SAFETY: guaranteed by the caller.
            let states: Vec<State> = warps
                .iter_mut()
                .map(|warp| unsafe { warp.run(&mut shared) })
                .collect();
            if states.iter().all(|state| *state == State::Ended) {
                break;
            }
        }
    }
}
