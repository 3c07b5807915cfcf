//! Causal, bidirectional and cross attention with grouped queries, shared prefixes, sliding windows, a bias and dropout.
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
//!
//! Both passes are written once for all formats of the operands (`matmuls`). Those are `float32`, and 16 bits in `paired`.

mod backward;
mod float32;
mod forest;
mod forward;
mod kernel;
mod matmuls;
mod operands;
mod overlay;
#[cfg(target_arch = "x86_64")]
mod paired;
mod shared;

pub use backward::Saved;
pub use forest::Forest;
pub use kernel::Kernel;

use crate::cpu::room;
use crate::cpu::rows::{Rows, RowsMut};
use crate::cpu::simd::Isa;
use crate::error::Result;
use crate::host::{parallel_tasks, threads};
use crate::philox::Dropout;
use float32::Float32;
use forest::{Tile, Tiling};
use matmuls::{KeysAndValues, Matmuls, Role};
use shared::Shared;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// Computes `out` [tokens, heads, head_dim] and the float32 `logsumexp` [tokens, heads] of the scores.
///
/// If a key or a value is not finite, both passes use float32, whatever the kernel.
pub fn forward(
    isa: Isa,
    kernel: Kernel,
    attention: &Attention<'_>,
    out: RowsMut<'_, 2>,
    logsumexp: RowsMut<'_, 1>,
) -> Result<()> {
    match kernel {
        #[cfg(target_arch = "x86_64")]
        Kernel::Paired(paired) if forward::run(isa, paired, attention, &out, &logsumexp)? => Ok(()),
        _ => forward::run(isa, Float32(isa), attention, &out, &logsumexp).map(drop),
    }
}

/// Computes the gradients of q, k and v.
pub fn backward(
    isa: Isa,
    kernel: Kernel,
    attention: &Attention<'_>,
    saved: &Saved<'_>,
    gradients: [RowsMut<'_, 2>; 3],
) -> Result<()> {
    match kernel {
        #[cfg(target_arch = "x86_64")]
        Kernel::Paired(paired) if backward::run(isa, paired, attention, saved, &gradients)? => {
            Ok(())
        }
        _ => backward::run(isa, Float32(isa), attention, saved, &gradients).map(drop),
    }
}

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
    fn tiles(&self, tiling: Tiling) -> Result<Vec<Tile<'_>>> {
        let group = self.q.sizes()[1].checked_div(self.kv_heads()).unwrap_or(0);
        let mut tiles = room(self.op, self.forest.tiles(group, tiling).count())?;
        tiles.extend(self.forest.tiles(group, tiling));
        Ok(tiles)
    }

    /// Calls `body(workspace, kv_head, keys_and_values, task)` for `tasks` tasks of each key/value head. Returns whether the
    /// format could hold all heads.
    ///
    /// The tasks are taken head by head, which keeps the keys and values in the cache. The last task of a head frees them.
    fn for_each_task<M: Matmuls, W>(
        &self,
        (matmuls, roles): (M, KeysAndValues<Role>),
        tasks: usize,
        workspace: impl Fn() -> Result<W> + Sync,
        body: impl Fn(&mut W, usize, &KeysAndValues<M::Head>, usize) -> Result<()> + Sync,
    ) -> Result<bool> {
        let load = |kv_head: usize| {
            let keys = matmuls.load_head(self, &self.k, kv_head, roles.keys)?;
            let values = matmuls.load_head(self, &self.v, kv_head, roles.values)?;
            Ok(keys
                .zip(values)
                .map(|(keys, values)| KeysAndValues { keys, values }))
        };
        let heads = Vec::from_fn(self.kv_heads(), |_| Shared::new(tasks));

        // Threads that share a head would wait while one loads it. So the place before its tasks loads the next head.
        let places = tasks + usize::from(tasks > 1 && threads() > 1);
        let fits = AtomicBool::new(true);
        parallel_tasks(
            self.op,
            heads.len() * places,
            workspace,
            |workspace, index| {
                let kv_head = index / places;
                if !fits.load(Relaxed) {
                    return Ok(());
                }
                let Some(task) = (index % places).checked_sub(places - tasks) else {
                    let next = heads.get(kv_head + 1);
                    return next.map_or(Ok(()), |next| next.prepare(|| load(kv_head + 1)));
                };
                let Some(head) = &*heads[kv_head].take(|| load(kv_head))? else {
                    fits.store(false, Relaxed);
                    return Ok(());
                };
                body(workspace, kv_head, head, task)
            },
        )?;
        Ok(fits.into_inner())
    }
}

#[cfg(test)]
mod tests;
