//! Causal, bidirectional and cross attention with grouped queries, shared prefixes, sliding windows, a bias and dropout, in float32.
//!
//! As in FlashAttention, a tile of queries visits its keys block by block, so memory is linear in the number of tokens. Scores
//! are stored transposed, [keys, queries], with one query per vector lane:
//!
//! - The softmax needs no reduction across lanes.
//! - Keys and values are broadcast, so a block can have any length, and no work is spent on padding it.
//! - The query heads that share a key/value head share a tile. A tile then spans few tokens, which keeps short segments
//!   efficient and the masked part of the diagonal small.
//!
//! A tile never spans two segments, and it reads only the keys of its segment and of the ancestors.

mod backward;
mod forest;
mod forward;
mod operands;
mod overlay;

pub use backward::{Saved, backward};
pub use forest::Forest;
pub use forward::forward;

use crate::cpu::room;
use crate::cpu::rows::Rows;
use crate::cpu::simd::Isa;
use crate::error::Result;
use crate::host::parallel_tasks;
use crate::philox::Dropout;
use forest::Tile;
use operands::KeysAndValues;
use std::sync::OnceLock;

/// Queries per tile: two vectors of AVX-512.
const TILE_ROWS: usize = 32;
/// Keys per block.
const BLOCK_KEYS: usize = 96;

/// The arguments of both passes.
pub struct Attention<'a> {
    pub op: &'static str,
    /// [tokens, heads, head_dim], where `head_dim` is positive.
    pub q: Rows<'a, 2>,
    /// [keys, kv_heads, head_dim], where `kv_heads` divides `heads` and is 0 only if `heads` is.
    pub k: Rows<'a, 2>,
    /// Like `k`.
    pub v: Rows<'a, 2>,
    pub forest: Forest,
    pub scale: f32,
    /// [segments, heads, query positions, key positions], added to the scores.
    pub bias: Option<Rows<'a, 3>>,
    /// Of the probabilities. The mask's row is `token * heads + head`, and its column is the key's position.
    pub dropout: Option<Dropout>,
}

impl Attention<'_> {
    fn keys(&self) -> usize {
        self.k.sizes()[0]
    }

    fn kv_heads(&self) -> usize {
        self.k.sizes()[1]
    }

    fn head_dim(&self) -> usize {
        self.q.width()
    }

    /// The tiles of one key/value head.
    fn tiles(&self) -> Result<Vec<Tile<'_>>> {
        let group = self.q.sizes()[1].checked_div(self.kv_heads()).unwrap_or(0);
        let mut tiles = room(self.op, self.forest.tiles(group).count())?;
        tiles.extend(self.forest.tiles(group));
        Ok(tiles)
    }

    /// Calls `body(workspace, kv_head, keys_and_values, task)` for `tasks` tasks of each key/value head.
    ///
    /// They are taken head by head, which keeps the keys and values in the cache.
    fn for_each_task<W>(
        &self,
        isa: Isa,
        tasks: usize,
        workspace: impl Fn() -> Result<W> + Sync,
        body: impl Fn(&mut W, usize, &KeysAndValues, usize) -> Result<()> + Sync,
    ) -> Result<()> {
        let heads: Vec<_> = (0..self.kv_heads()).map(|_| OnceLock::new()).collect();
        parallel_tasks(
            self.op,
            heads.len() * tasks,
            workspace,
            |workspace, index| {
                let (kv_head, task) = (index / tasks, index % tasks);
                let head = heads[kv_head].get_or_init(|| KeysAndValues::load(isa, self, kv_head));
                body(
                    workspace,
                    kv_head,
                    head.as_ref().map_err(Clone::clone)?,
                    task,
                )
            },
        )
    }
}

#[cfg(test)]
mod tests;
