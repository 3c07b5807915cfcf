//! The message format of `sparse_pack` and `sparse_add_`.
//!
//! Values are grouped into blocks of 8. A block's *key* is the exponent and the top 4 mantissa bits of its mean magnitude. A
//! block that fires is sent as 8 signs and one of 4 magnitudes, and its index in the Elias-Fano code, which has a fixed length.
//!
//! ```text
//! header   u32 format, u32 numel, u32 count, u16 threshold, u16 step      little-endian
//! entries  capacity x (8 signs, 2 bits of level, the low bits of the index)      a bit stream, lowest bit first
//! marks    for entry i, bit i + (index >> low bits) is set
//! ```
//!
//! The magnitude of a level is the number with key `threshold + level step + 5`, about 1.25 times the smallest in that level.
//! Sending slightly more than the mean anticipates further drift. The capacity and the number of low bits follow from `numel`
//! and the length of the message. This file has no dependencies, so that the fuzzer can include it.

/// Values that fire together.
pub const BLOCK: usize = 8;
/// Bytes before the entries.
pub const HEADER: usize = 16;
/// The first word of a message.
pub const FORMAT: u32 = 1;
/// Bits of an entry before those of its index.
pub const CODE_BITS: usize = 10;
/// Shifts a float32 to its key.
pub const KEY_SHIFT: u32 = 19;
/// The key of infinity.
pub const NONFINITE: u32 = 0xff0;
/// Keys by which a magnitude exceeds the lower end of its level.
pub const LEAD: u32 = 5;

/// Where the parts of a message lie.
#[derive(Clone, Copy, Debug)]
pub struct Layout {
    pub numel: usize,
    pub blocks: usize,
    /// The number of blocks that fit.
    pub capacity: usize,
    pub low_bits: usize,
}

impl Layout {
    /// Returns the layout with the largest capacity in the whole 32-bit words of `bytes`, which is at least [`HEADER`].
    pub fn new(numel: usize, bytes: usize) -> Self {
        let (blocks, bits) = (numel.div_ceil(BLOCK), (bytes - HEADER) / 4 * 32);
        let fit =
            |low: usize| (bits.saturating_sub(blocks >> low) / (CODE_BITS + low + 1)).min(blocks);
        let low_bits = (0..=32 - CODE_BITS).rev().max_by_key(|low| fit(*low));
        let low_bits = low_bits.unwrap_or(0);
        Layout {
            numel,
            blocks,
            capacity: fit(low_bits),
            low_bits,
        }
    }

    pub fn entry_bits(&self) -> usize {
        CODE_BITS + self.low_bits
    }

    /// The positions of the marks, in bits from the start of the message.
    pub fn marks(&self) -> std::ops::Range<usize> {
        let first = 8 * HEADER + self.capacity * self.entry_bits();
        match self.capacity {
            0 => first..first,
            _ => first..first + self.capacity + (self.blocks >> self.low_bits),
        }
    }
}

/// The magnitudes of a message.
#[derive(Clone, Copy, Debug, Default)]
pub struct Levels {
    /// The smallest key that fired.
    pub threshold: u32,
    pub step: u32,
}

impl Levels {
    pub fn magnitude(&self, level: u32) -> f32 {
        f32::from_bits((self.threshold + level * self.step + LEAD) << KEY_SHIFT)
    }
}

/// A block that fired.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    pub index: u32,
    /// Bit i is set if value i is negative.
    pub signs: u8,
    pub level: u8,
}

/// Writes a bit stream into zeroed memory, at positions that do not decrease.
struct Writer<'a> {
    words: &'a mut [[u8; 4]],
    word: usize,
    pending: u64,
}

impl Writer<'_> {
    #[inline(always)]
    fn put(&mut self, at: usize, bits: u32) {
        // Drop the words that were passed, without a branch that would be mispredicted.
        let passed = 16 * (at / 32 - self.word).min(2);
        let kept = self.pending >> passed >> passed;
        (self.word, self.pending) = (at / 32, kept | u64::from(bits) << (at % 32));
        self.words[self.word] = (self.pending as u32).to_le_bytes();
        if let Some(next) = self.words.get_mut(self.word + 1) {
            *next = ((self.pending >> 32) as u32).to_le_bytes();
        }
    }
}

/// Writes a message. `entries` are at most `layout.capacity`, in the order of their indices.
pub fn encode(layout: &Layout, levels: Levels, entries: &[Entry], message: &mut [u8]) {
    message.fill(0);
    let (words, _) = message.as_chunks_mut::<4>();
    let mut writer = Writer {
        words,
        word: 0,
        pending: 0,
    };
    let scale = levels.threshold | levels.step << 16;
    let header = [FORMAT, layout.numel as u32, entries.len() as u32, scale];
    for (i, word) in header.into_iter().enumerate() {
        writer.put(32 * i, word);
    }
    for (i, entry) in entries.iter().enumerate() {
        let low = entry.index & ((1 << layout.low_bits) - 1);
        let bits = u32::from(entry.signs) | u32::from(entry.level) << 8 | low << CODE_BITS;
        writer.put(8 * HEADER + i * layout.entry_bits(), bits);
    }
    let first = layout.marks().start;
    for (i, entry) in entries.iter().enumerate() {
        writer.put(first + i + (entry.index >> layout.low_bits) as usize, 1);
    }
}

/// Reads up to 32 bits from position `at`. Bits beyond the message are zero.
#[inline(always)]
fn read(message: &[u8], at: usize, count: usize) -> u32 {
    let rest = message.get(at / 8..).unwrap_or_default();
    let word = match rest.first_chunk() {
        Some(bytes) => u64::from_le_bytes(*bytes),
        None => rest.iter().rfold(0, |all, b| all << 8 | u64::from(*b)),
    };
    (word >> (at % 8) & ((1 << count) - 1)) as u32
}

/// Reads a message for `numel` values from any bytes. The indices that it returns increase and are below the number of blocks.
///
/// # Errors
/// Describes what is malformed.
pub fn decode(message: &[u8], numel: usize) -> Result<(Levels, Vec<Entry>), String> {
    if message.len() < HEADER {
        return Err(format!("it has {} bytes", message.len()));
    }
    let layout = Layout::new(numel, message.len());
    let [format, packed, count, scale] = [0, 32, 64, 96].map(|at| read(message, at, 32));
    let levels = Levels {
        threshold: scale & 0xffff,
        step: scale >> 16,
    };
    let count = count as usize;
    if format != FORMAT {
        return Err(format!("its format is {format}, expected {FORMAT}"));
    }
    if packed as usize != numel {
        return Err(format!("it is for {packed} values, not {numel}"));
    }
    if count > layout.capacity {
        return Err(format!("it claims {count} blocks, more than fit"));
    }
    if levels.threshold + 3 * levels.step + LEAD >= NONFINITE {
        return Err("its magnitudes are not finite".into());
    }
    let (marks, mut entries, mut least) = (layout.marks(), Vec::with_capacity(count), 0);
    for at in marks.clone().step_by(32) {
        let mut word = read(message, at, (marks.end - at).min(32));
        while word != 0 {
            let i = entries.len();
            if i == count {
                return Err(format!("it has more than {count} indices"));
            }
            let high = at - marks.start + word.trailing_zeros() as usize - i;
            let width = layout.entry_bits();
            let bits = read(message, 8 * HEADER + i * width, width);
            let index = high << layout.low_bits | (bits >> CODE_BITS) as usize;
            if !(least..layout.blocks).contains(&index) {
                return Err(format!("index {i} is {index}, out of order or of range"));
            }
            entries.push(Entry {
                index: index as u32,
                signs: bits as u8,
                level: (bits >> 8 & 3) as u8,
            });
            (least, word) = (index + 1, word & (word - 1));
        }
    }
    if entries.len() < count {
        return Err(format!("it has {} of {count} indices", entries.len()));
    }
    Ok((levels, entries))
}
