//! Which tokens attend to which: a forest of segments, cut into tiles of queries and blocks of keys.

use crate::cpu::segments::{check_segments, chunks};
use crate::error::Result;
use crate::refuse;
use std::ops::Range;

/// The most queries in a tile of any [`Tiling`].
pub(super) const MAX_TILE_ROWS: usize = 64;

/// The most queries in a tile, and the most keys in a block.
#[derive(Clone, Copy)]
pub(super) struct Tiling {
    pub rows: usize,
    pub keys: usize,
}

/// Consecutive tokens that continue the same prefix.
struct Segment {
    index: usize,
    tokens: Range<usize>,
    /// The keys that its tokens attend to, if attention is not causal.
    keys: Option<Range<usize>>,
    /// The position of the first token, which is the total length of the ancestors.
    position: usize,
    /// The nearest ancestor that is not empty.
    parent: Option<usize>,
}

/// The attention mask. A token attends to its segment's ancestors and causally to its segment, within a window.
pub struct Forest {
    segments: Vec<Segment>,
    /// The number of positions that a token attends to at most, up to and including its own.
    window: usize,
    /// The same for the positions after its own.
    ahead: usize,
}

impl Forest {
    /// See [`check_segments`]. A window of 0 is unlimited.
    pub fn new(
        op: &'static str,
        tokens: usize,
        ends: &[i64],
        parents: &[i64],
        window: i64,
    ) -> Result<Self> {
        let window = match usize::try_from(window) {
            Ok(0) => tokens,
            Ok(window) => window.min(tokens),
            Err(_) => refuse!(op, "window is {window}; it must be positive, or 0 for none"),
        };
        let mut segments: Vec<Segment> = Vec::with_capacity(ends.len());
        for (index, checked) in check_segments(op, tokens, ends, parents)?
            .into_iter()
            .enumerate()
        {
            let parent = match checked.parent {
                Some(parent) if segments[parent].tokens.is_empty() => segments[parent].parent,
                parent => parent,
            };
            segments.push(Segment {
                index,
                tokens: checked.tokens,
                keys: None,
                position: parent.map_or(0, |p| segments[p].position + segments[p].tokens.len()),
                parent,
            });
        }
        Ok(Forest {
            segments,
            window,
            ahead: 0,
        })
    }

    /// Makes attention bidirectional: segment `s` attends to all the keys from `key_ends[s - 1]` to `key_ends[s]`, and to no other.
    ///
    /// With `has_window`, it reaches as far ahead as back, and the keys must be the tokens.
    pub fn with_keys(
        mut self,
        op: &'static str,
        keys: usize,
        key_ends: &[i64],
        has_window: bool,
    ) -> Result<Self> {
        if key_ends.len() != self.segments.len() || key_ends.last() != Some(&(keys as i64)) {
            refuse!(
                op,
                "key_ends is {key_ends:?}; it must have one entry per segment, and cover all {keys} tokens of k"
            );
        }
        let mut start = 0;
        for (segment, &end) in self.segments.iter_mut().zip(key_ends) {
            let index = segment.index;
            let is_valid = (start as i64..=keys as i64).contains(&end);
            if !is_valid || segment.tokens.is_empty() != (end as usize == start) {
                refuse!(
                    op,
                    "key_ends[{index}] is {end}; it must be from {start} to {keys}, and give keys to exactly the segments with queries"
                );
            }
            if segment.parent.is_some() {
                refuse!(op, "segment {index} has a parent; with key_ends, none may");
            }
            segment.keys = Some(start..end as usize);
            start = end as usize;
        }
        self.ahead = if has_window {
            self.window.saturating_sub(1)
        } else {
            keys
        };
        Ok(self)
    }

    /// The number of segments, and the most positions that the queries and the keys of one have.
    pub fn extent(&self) -> [usize; 3] {
        let mut extent = [self.segments.len(), 0, 0];
        for segment in &self.segments {
            let queries = segment.position + segment.tokens.len();
            extent[1] = extent[1].max(queries);
            extent[2] = extent[2].max(segment.keys.as_ref().map_or(queries, Range::len));
        }
        extent
    }

    /// Cuts the queries of one key/value head, `group` per token, into tiles.
    pub(super) fn tiles(&self, group: usize, tiling: Tiling) -> impl Iterator<Item = Tile<'_>> {
        self.segments.iter().flat_map(move |segment| {
            let start = segment.position * group;
            let rows = start..start + segment.tokens.len() * group;
            chunks(rows, tiling.rows).map(move |rows| Tile {
                forest: self,
                tiling,
                segment,
                group,
                rows,
            })
        })
    }
}

/// Consecutive queries of one segment.
#[derive(Clone)]
pub(super) struct Tile<'a> {
    forest: &'a Forest,
    tiling: Tiling,
    segment: &'a Segment,
    /// The number of query heads that share a key/value head.
    group: usize,
    /// Row `position * group + i` is the `i`th query head of the token at `position`.
    rows: Range<usize>,
}

/// Consecutive keys of one segment.
pub(super) struct Block {
    pub tokens: Range<usize>,
    /// The position of the first token.
    pub position: usize,
}

impl<'a> Tile<'a> {
    pub fn len(&self) -> usize {
        self.rows.len()
    }

    fn positions(&self) -> Range<usize> {
        self.rows.start / self.group..self.rows.end.div_ceil(self.group)
    }

    /// The token and the query head of each row.
    #[inline(always)]
    pub fn queries(&self, kv_head: usize) -> impl Iterator<Item = [usize; 2]> {
        let (segment, group) = (self.segment, self.group);
        let mut token = segment.tokens.start + (self.rows.start / group - segment.position);
        let mut head = self.rows.start % group;
        // Counting avoids a division per row.
        self.rows.clone().map(move |_| {
            let query = [token, kv_head * group + head];
            head += 1;
            if head == group {
                (token, head) = (token + 1, 0);
            }
            query
        })
    }

    /// The index of the segment, and the position in it of a token of this tile.
    #[inline(always)]
    pub fn locate(&self, token: usize) -> [usize; 2] {
        let segment = self.segment;
        [
            segment.index,
            segment.position + (token - segment.tokens.start),
        ]
    }

    /// For each block, a share of the tokens and query heads of this tile, and of those that the next tile probably has.
    ///
    /// One head's rows are too far apart for the hardware prefetcher. They also compete for the same banks of the memory, so
    /// prefetching them all at once would wait for most of them.
    pub fn footprints(&self, kv_head: usize) -> impl Iterator<Item = [[Range<usize>; 2]; 2]> {
        let (positions, segment) = (self.positions(), self.segment);
        let start = segment.tokens.start + (positions.start - segment.position);
        let end = start + positions.len();
        let heads = kv_head * self.group..(kv_head + 1) * self.group;
        let both = [start..end, end..end + self.tiling.rows.div_ceil(self.group)];

        let blocks = self.blocks().count();
        (0..blocks).map(move |block| {
            both.clone().map(|tokens| {
                let at = |block: usize| tokens.start + tokens.len() * block / blocks;
                [at(block)..at(block + 1), heads.clone()]
            })
        })
    }

    /// Splits the tile into tiles of one token, in which no key is masked.
    pub fn by_token(&self) -> impl Iterator<Item = Tile<'a>> {
        self.positions().map(|position| {
            let start = position * self.group;
            Tile {
                rows: self.rows.start.max(start)..self.rows.end.min(start + self.group),
                ..*self
            }
        })
    }

    /// The keys that at least one row attends to.
    pub fn blocks(&self) -> impl Iterator<Item = Block> {
        let Range { start, end } = self.positions();
        let oldest = (start + 1).saturating_sub(self.forest.window);
        let path = std::iter::successors(Some(self.segment), move |segment| {
            let parent = segment.parent.filter(|_| segment.position > oldest)?;
            Some(&self.forest.segments[parent])
        });
        path.flat_map(move |segment| {
            let first = segment.position;
            let tokens = segment.keys.as_ref().unwrap_or(&segment.tokens);
            let visible = oldest.max(first)..(end + self.forest.ahead).min(first + tokens.len());
            chunks(visible, self.tiling.keys).map(move |positions| {
                let start = tokens.start + (positions.start - first);
                Block {
                    tokens: start..start + positions.len(),
                    position: positions.start,
                }
            })
        })
    }

    /// The keys of a block that only some rows attend to: the key's index in the block, and those rows' indices in the tile.
    #[inline(always)]
    pub fn masked_keys(&self, block: &Block) -> impl Iterator<Item = (usize, Range<usize>)> {
        let (positions, Forest { window, ahead, .. }) = (self.positions(), self.forest);
        let (first, count) = (block.position, block.tokens.len());
        let index = move |position: usize| position.saturating_sub(first).min(count);
        // These keys are too far before the last token, or too far after the first.
        let old = 0..index(positions.end.saturating_sub(*window));
        let new = index(positions.start + 1 + ahead).max(old.end)..count;
        let Range { start, end } = self.rows;
        let row = move |position: usize| (position * self.group).clamp(start, end) - start;
        old.chain(new).map(move |key| {
            let position = first + key;
            (
                key,
                row(position.saturating_sub(*ahead))..row(position + window),
            )
        })
    }
}
