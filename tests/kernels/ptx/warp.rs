//! Executes a warp of 32 threads. The threads with the lowest program counter run first, so divergent threads reconverge
//! where their paths join.

use super::compute::truncated;
use super::{At, Kernel, Multiply, OfWarp, Shuffle, Slot, Space, Special, What};
use half::{bf16, f16};
use std::collections::VecDeque;
use std::ops::Add;

const LANES: usize = 32;
/// The program counter of a thread that has returned.
const AWAY: usize = usize::MAX;

#[derive(Clone, Copy, PartialEq, Debug)]
pub enum State {
    AtBarrier,
    Ended,
}

/// A pending 16-byte copy to shared memory.
type Copied = (usize, [u8; 16]);

pub struct Warp<'a> {
    kernel: &'a Kernel,
    slots: Vec<[u64; LANES]>,
    /// The next instruction of each thread.
    next: [usize; LANES],
    /// Mask of the threads waiting for the rest of the warp.
    waiting: u32,
    carry: [bool; LANES],
    /// Each thread's copies, the last group still open.
    copies: [VecDeque<Vec<Copied>>; LANES],
}

fn lanes(active: u32) -> impl Iterator<Item = usize> {
    (0..LANES).filter(move |lane| active >> lane & 1 == 1)
}

fn mask(is_in: impl Fn(usize) -> bool) -> u32 {
    (0..LANES).map(|lane| u32::from(is_in(lane)) << lane).sum()
}

impl<'a> Warp<'a> {
    pub fn new(kernel: &'a Kernel) -> Self {
        let mut slots = vec![[0; LANES]; kernel.slots];
        for (slot, value) in &kernel.constants {
            slots[*slot] = [*value; LANES];
        }
        Warp {
            kernel,
            slots,
            next: [AWAY; LANES],
            waiting: 0,
            carry: [false; LANES],
            copies: Default::default(),
        }
    }

    pub fn start(&mut self, special: impl Fn(Special, usize) -> u64) {
        for (slot, what) in &self.kernel.special {
            self.slots[*slot] = std::array::from_fn(|lane| special(*what, lane));
        }
        self.next = [0; LANES];
        for copies in &mut self.copies {
            assert!(
                copies.iter().all(Vec::is_empty),
                "cp.async was never waited for"
            );
            *copies = VecDeque::from([Vec::new()]);
        }
    }

    /// Runs until the next barrier or the end of the kernel.
    ///
    /// # Safety
    /// The kernel's addresses are valid.
    pub unsafe fn run(&mut self, shared: &mut [u8]) -> State {
        loop {
            let on_the_way = mask(|lane| self.next[lane] != AWAY && self.waiting >> lane & 1 == 0);
            let Some(at) = lanes(on_the_way).map(|lane| self.next[lane]).min() else {
                if self.waiting == 0 {
                    return State::Ended;
                }
                // SAFETY: guaranteed by the caller.
                if unsafe { self.meet(shared) } {
                    return State::AtBarrier;
                }
                continue;
            };
            let here = mask(|lane| self.next[lane] == at) & on_the_way;
            // Run until reaching threads that are further ahead.
            let others = lanes(on_the_way & !here).map(|lane| self.next[lane]);
            let until = others.min().unwrap_or(AWAY);
            // SAFETY: guaranteed by the caller.
            unsafe { self.advance(here, at, until, shared) };
        }
    }

    /// Runs the threads `here` from `at` until they diverge, reach `until`, or must wait for the others.
    unsafe fn advance(&mut self, here: u32, mut at: usize, until: usize, shared: &mut [u8]) {
        let kernel = self.kernel;
        while at < until {
            let instruction = &kernel.code[at];
            let active = match instruction.guard {
                None => here,
                Some((slot, wanted)) => here & mask(|lane| (self.slots[slot][lane] == 1) == wanted),
            };
            match &instruction.what {
                What::Branch(_) | What::Return if active == 0 => {}
                What::Branch(to) => {
                    self.go(here, at + 1);
                    return self.go(active, *to);
                }
                What::Return => {
                    self.go(here, at + 1);
                    return self.go(active, AWAY);
                }
                What::Barrier | What::OfWarp(_) => {
                    assert_eq!(
                        active, here,
                        "a predicate at an instruction of the whole warp"
                    );
                    self.waiting |= here;
                    return self.go(here, at);
                }
                // SAFETY: guaranteed by the caller.
                what => unsafe { self.each(what, active, shared) },
            }
            at += 1;
        }
        self.go(here, at);
    }

    /// Executes the instruction that all live threads wait at, which must be the same one. Returns true at a barrier.
    unsafe fn meet(&mut self, shared: &mut [u8]) -> bool {
        let there = std::mem::take(&mut self.waiting);
        let at = self.next[there.trailing_zeros() as usize];
        assert!(
            lanes(there).all(|lane| self.next[lane] == at),
            "threads of a warp wait for each other in different places: {:?}",
            self.next
        );
        self.go(there, at + 1);
        match &self.kernel.code[at].what {
            // SAFETY: guaranteed by the caller.
            What::OfWarp(what) => unsafe { self.together(what, there, shared) },
            _ => return true,
        }
        false
    }

    fn go(&mut self, threads: u32, to: usize) {
        lanes(threads).for_each(|lane| self.next[lane] = to);
    }

    fn address(&self, At(slot, offset): At, lane: usize) -> usize {
        self.slots[slot][lane].wrapping_add_signed(offset) as usize
    }

    /// Executes a per-thread instruction.
    unsafe fn each(&mut self, what: &What, active: u32, shared: &mut [u8]) {
        match what {
            What::Compute(f, to, from) => {
                // Copy the operands: this is the hot path, and arrays need no bounds checks.
                let [a, b, c, d] = from.map(|slot| self.slots[slot]);
                let to = &mut self.slots[*to];
                for lane in 0..LANES {
                    if active >> lane & 1 == 1 {
                        to[lane] = f([a[lane], b[lane], c[lane], d[lane]]);
                    }
                }
            }
            What::Add(carry, to, terms, bits) => {
                let limit = 1u128 << bits;
                for lane in lanes(active) {
                    let [a, b] = terms.map(|slot| u128::from(self.slots[slot][lane]) % limit);
                    let sum = a + b + u128::from(carry.is_taken && self.carry[lane]);
                    if carry.is_left {
                        self.carry[lane] = sum >= limit;
                    }
                    self.slots[*to][lane] = (sum % limit) as u64;
                }
            }
            What::Split(to, from, bits) => {
                for lane in lanes(active) {
                    let value = self.slots[*from][lane];
                    for (i, slot) in to.iter().enumerate() {
                        self.slots[*slot][lane] = value >> (i as u32 * bits) & ((1 << bits) - 1);
                    }
                }
            }
            What::Join(to, from, bits) => {
                for lane in lanes(active) {
                    let parts = from.iter().rev().map(|slot| self.slots[*slot][lane]);
                    self.slots[*to][lane] = parts.fold(0, |all, part| all << bits | part);
                }
            }
            What::Load(space, to, at, size) => {
                for lane in lanes(active) {
                    let at = self.address(*at, lane);
                    assert!(
                        at.is_multiple_of(size * to.len()),
                        "a load of {} x {size} bytes at {at:#x}",
                        to.len()
                    );
                    for (i, slot) in to.iter().enumerate() {
                        let mut bytes = [0; 8];
                        let at = at + i * size;
                        match space {
                            Space::Shared => bytes[..*size].copy_from_slice(&shared[at..at + size]),
                            // SAFETY: the kernel's address, which the caller guarantees to be valid.
                            Space::Host => unsafe {
                                (at as *const u8).copy_to(bytes.as_mut_ptr(), *size)
                            },
                        }
                        self.slots[*slot][lane] = u64::from_le_bytes(bytes);
                    }
                }
            }
            What::Store(space, at, from, size) => {
                for lane in lanes(active) {
                    let at = self.address(*at, lane);
                    assert!(
                        at.is_multiple_of(size * from.len()),
                        "a store of {} x {size} bytes at {at:#x}",
                        from.len()
                    );
                    for (i, slot) in from.iter().enumerate() {
                        let bytes = self.slots[*slot][lane].to_le_bytes();
                        let at = at + i * size;
                        match space {
                            Space::Shared => shared[at..at + size].copy_from_slice(&bytes[..*size]),
                            // SAFETY: as above.
                            Space::Host => unsafe {
                                (at as *mut u8).copy_from(bytes.as_ptr(), *size)
                            },
                        }
                    }
                }
            }
            What::Atomic(update, space, to, at, value) => {
                for lane in lanes(active) {
                    let at = self.address(*at, lane);
                    assert!(at.is_multiple_of(4), "an atomic at {at:#x}");
                    let word = match space {
                        Space::Shared => shared[at..].first_chunk_mut().unwrap(),
                        // SAFETY: as above.
                        Space::Host => unsafe { &mut *(at as *mut [u8; 4]) },
                    };
                    let (old, value) = (u32::from_le_bytes(*word), self.slots[*value][lane]);
                    *word = update(old, value as u32).to_le_bytes();
                    self.slots[*to][lane] = old.into();
                }
            }
            What::Copy(to, from, bytes) => {
                for lane in lanes(active) {
                    let (to, from) = (self.address(*to, lane), self.address(*from, lane));
                    let count = bytes.map_or(16, |slot| self.slots[slot][lane] as usize);
                    let fits = to.is_multiple_of(16) && from.is_multiple_of(16) && count <= 16;
                    assert!(fits, "a copy of {count} bytes from {from:#x} to {to:#x}");
                    let mut copied = [0; 16];
                    // SAFETY: the kernel's address, valid for `count` bytes as the caller guarantees.
                    unsafe { (from as *const u8).copy_to(copied.as_mut_ptr(), count) };
                    self.copies[lane].back_mut().unwrap().push((to, copied));
                }
            }
            What::Commit => lanes(active).for_each(|lane| self.copies[lane].push_back(Vec::new())),
            What::Wait(left) => {
                for lane in lanes(active) {
                    while self.copies[lane].len() > self.slots[*left][lane] as usize + 1 {
                        for (to, bytes) in self.copies[lane].pop_front().unwrap() {
                            shared[to..to + 16].copy_from_slice(&bytes);
                        }
                    }
                }
            }
            _ => unreachable!("`advance` takes the others"),
        }
    }

    unsafe fn together(&mut self, what: &OfWarp, active: u32, shared: &mut [u8]) {
        match what {
            OfWarp::Barrier => {}
            OfWarp::Shuffle(how, to, valid, [value, by, clamp]) => {
                let values = self.slots[*value];
                for lane in lanes(active) {
                    let (by, clamp) = (
                        self.slots[*by][lane] as usize & 31,
                        self.slots[*clamp][lane] as usize,
                    );
                    // Segments of the warp, and the last lane that may be read.
                    let (segment, last) = (clamp >> 8 & 31, clamp & 31);
                    let (first, last) = (lane & segment, lane & segment | last & !segment);
                    let from = match how {
                        Shuffle::Down => lane + by,
                        Shuffle::Butterfly => lane ^ by,
                        Shuffle::Index => first | by & !segment,
                    };
                    self.slots[*to][lane] = values[if from <= last { from } else { lane }];
                    if let Some(valid) = valid {
                        self.slots[*valid][lane] = u64::from(from <= last);
                    }
                }
            }
            OfWarp::Ballot(to, of) => {
                let votes =
                    lanes(active).fold(0, |votes, lane| votes | self.slots[*of][lane] << lane);
                lanes(active).for_each(|lane| self.slots[*to][lane] = votes);
            }
            OfWarp::LoadMatrices(to, at, transposed) => {
                for (matrix, slot) in to.iter().enumerate() {
                    // Threads 8 i to 8 i + 7 supply the row addresses of matrix i. Each thread gets two adjacent elements.
                    let rows: [usize; 8] =
                        std::array::from_fn(|row| self.address(*at, 8 * matrix + row));
                    assert!(
                        rows.iter().all(|row| row.is_multiple_of(16)),
                        "rows of a matrix at {rows:x?}"
                    );
                    let element = |row: usize, column: usize| {
                        let at = rows[row] + 2 * column;
                        u64::from(shared[at]) | u64::from(shared[at + 1]) << 8
                    };
                    self.slots[*slot] = std::array::from_fn(|lane| {
                        let (row, column) = (lane / 4, lane % 4 * 2);
                        let [low, high] = match transposed {
                            false => [element(row, column), element(row, column + 1)],
                            true => [element(column, row), element(column + 1, row)],
                        };
                        low | high << 16
                    });
                }
            }
            OfWarp::Multiply(how, [to, a, b, c]) => self.multiply(*how, to, a, b, c),
            OfWarp::MultiplyBytes([to, a, b, c]) => self.multiply_bytes(to, a, b, c),
        }
    }

    /// m16n8k32 in int8. A register has 4 consecutive bytes of a row of A, or of a column of B.
    fn multiply_bytes(&mut self, to: &[Slot], a: &[Slot], b: &[Slot], c: &[Slot]) {
        let byte = |slot: Slot, line: usize, k: usize| {
            i32::from((self.slots[slot][line * 4 + k % 16 / 4] >> (k % 4 * 8)) as i8)
        };
        let sums: [[u64; LANES]; 4] = std::array::from_fn(|i| {
            std::array::from_fn(|lane| {
                let (row, column) = (lane / 4, lane % 4 * 2 + i % 2);
                let products = (0..32)
                    .map(|k| byte(a[i / 2 + k / 16 * 2], row, k) * byte(b[k / 16], column, k));
                u64::from(products.fold(self.slots[c[i]][lane] as i32, Add::add) as u32)
            })
        });
        for (slot, sum) in to.iter().zip(sums) {
            self.slots[*slot] = sum;
        }
    }

    /// D = A B + C, with the fragments as the ISA lays them out.
    fn multiply(&mut self, how: Multiply, to: &[Slot], a: &[Slot], b: &[Slot], c: &[Slot]) {
        let slots = &self.slots;
        let half = |slot: Slot, lane: usize, i: usize| -> f64 {
            let bits = (slots[slot][lane] >> (16 * i)) as u16;
            match how {
                Multiply::Bf16 => bf16::from_bits(bits).to_f64(),
                _ => f16::from_bits(bits).to_f64(),
            }
        };
        // Tensor cores read only 10 fraction bits of a float.
        let tf32 =
            |slot: Slot, lane: usize| f64::from(f32::from_bits(slots[slot][lane] as u32 & !0x1fff));
        let (rows, depth) = match how {
            Multiply::Bf16 | Multiply::F16 => (16, 16),
            Multiply::Tf32 => (16, 8),
            Multiply::F64 => (8, 4),
        };
        let (mut left, mut right) = ([[0.0; 16]; 16], [[0.0; 16]; 8]);
        for k in 0..depth {
            for (row, left) in left.iter_mut().enumerate().take(rows) {
                left[k] = match how {
                    Multiply::Tf32 => tf32(a[row / 8 + k / 4 * 2], row % 8 * 4 + k % 4),
                    Multiply::F64 => f64::from_bits(slots[a[0]][row * 4 + k]),
                    _ => half(a[row / 8 + k / 8 * 2], row % 8 * 4 + k % 8 / 2, k % 2),
                };
            }
            for (column, right) in right.iter_mut().enumerate() {
                right[k] = match how {
                    Multiply::Tf32 => tf32(b[k / 4], column * 4 + k % 4),
                    Multiply::F64 => f64::from_bits(slots[b[0]][column * 4 + k]),
                    _ => half(b[k / 8], column * 4 + k % 8 / 2, k % 2),
                };
            }
        }
        let mut sums = [[0u64; LANES]; 4];
        for (row, left) in left.iter().enumerate().take(rows) {
            for (column, right) in right.iter().enumerate() {
                let (i, lane) = (row / 8 * 2 + column % 2, row % 8 * 4 + column / 2);
                let given = slots[c[i]][lane];
                let products = left.iter().zip(right).take(depth).map(|(a, b)| a * b);
                sums[i][lane] = match how {
                    Multiply::F64 => products.fold(f64::from_bits(given), Add::add).to_bits(),
                    _ => {
                        let given = f64::from(f32::from_bits(given as u32));
                        // Tensor cores truncate instead of rounding.
                        truncated(products.fold(given, Add::add)).to_bits().into()
                    }
                };
            }
        }
        for (slot, sum) in to.iter().zip(sums) {
            self.slots[*slot] = sum;
        }
    }
}
