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
mod bounds;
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

use crate::cpu::matrix::Matrix;
use crate::cpu::room;
use crate::cpu::rows::{Rows, RowsMut, with_element};
use crate::cpu::simd::{Isa, Simd};
use crate::error::Result;
use crate::host::{parallel_tasks, threads};
use crate::philox::Dropout;
use crate::tensor::DType;
use bounds::divide_heads;
use float32::Float32;
use forest::{Tile, Tiling};
use matmuls::{KeysAndValues, Matmuls, Role};
use shared::Shared;

/// Computes `out` [tokens, heads, head_dim] and the float32 `logsumexp` [tokens, heads] of the scores.
///
/// Whatever the kernel, both passes use float32 for a head that is beyond the bounds of 16 bits (`bounds`).
pub fn forward(
    isa: Isa,
    kernel: Kernel,
    attention: &Attention<'_>,
    out: RowsMut<'_, 2>,
    logsumexp: RowsMut<'_, 1>,
) -> Result<()> {
    let in_float32 = match kernel {
        Kernel::Float32 => attention.all_heads(),
        #[cfg(target_arch = "x86_64")]
        Kernel::Paired(paired) => {
            let [heads, others] = divide_heads(isa, attention, paired.may_center(attention))?;
            forward::run(isa, paired, attention, &heads, &out, &logsumexp)?;
            others
        }
    };
    forward::run(isa, Float32(isa), attention, &in_float32, &out, &logsumexp)
}

/// Computes the gradients of q, k and v.
pub fn backward(
    isa: Isa,
    kernel: Kernel,
    attention: &Attention<'_>,
    saved: &Saved<'_>,
    gradients: [RowsMut<'_, 2>; 3],
) -> Result<()> {
    let in_float32 = match kernel {
        Kernel::Float32 if attention.q.dtype() == DType::F32 => attention.all_heads(),
        // The saved output has 16 bits.
        Kernel::Float32 => divide_heads(isa, attention, false)?
            .into_iter()
            .flatten()
            .collect(),
        #[cfg(target_arch = "x86_64")]
        Kernel::Paired(paired) => {
            let [heads, others] = divide_heads(isa, attention, paired.may_center(attention))?;
            backward::run(isa, paired, attention, &heads, saved, &gradients)?;
            others
        }
    };
    backward::run(isa, Float32(isa), attention, &in_float32, saved, &gradients)
}

/// A key/value head that a kernel computes.
struct KvHead {
    index: usize,
    /// [1, head_dim], which is subtracted from each key. That lowers all scores of a query by the same amount.
    center: Option<Matrix>,
    /// Whether it is known to be beyond the bounds of 16 bits.
    is_sensitive: bool,
}

impl KvHead {
    fn new(index: usize) -> Self {
        KvHead {
            index,
            center: None,
            is_sensitive: false,
        }
    }

    /// By how much centering lowers the scores of this query, and so their logsumexp.
    #[inline(always)]
    fn shift<S: Simd>(&self, simd: S, attention: &Attention<'_>, query: [usize; 2]) -> f32 {
        let Some(center) = &self.center else {
            return 0.0;
        };
        let center = &center.row(0)[..attention.head_dim()];
        let dot = with_element!(attention.q.dtype(), E => {
            let query = attention.q.get::<E>(query);
            simd.sum(center.len(), #[inline(always)] |at| simd.load(&query[at]) * simd.load(&center[at]))
        });
        attention.scale * dot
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
    /// Whether the caller adds further scores to the logsumexp, so that a query's probabilities sum to less than 1.
    pub has_sinks: bool,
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

    fn all_heads(&self) -> Vec<KvHead> {
        Vec::from_fn(self.kv_heads(), KvHead::new)
    }

    /// Calls `body(workspace, kv_head, keys_and_values, task)` for `tasks` tasks of each of these heads.
    ///
    /// The tasks are taken head by head, which keeps the keys and values in the cache. The last task of a head frees them.
    fn for_each_task<M: Matmuls, W>(
        &self,
        (matmuls, roles): (M, KeysAndValues<Role>),
        heads: &[KvHead],
        tasks: usize,
        workspace: impl Fn() -> Result<W> + Sync,
        body: impl Fn(&mut W, &KvHead, &KeysAndValues<M::Head>, usize) -> Result<()> + Sync,
    ) -> Result<()> {
        let load = |head: &KvHead| {
            let center = head.center.as_ref().map(|center| center.row(0));
            Ok(KeysAndValues {
                keys: matmuls.load_head(self, &self.k, head.index, center, roles.keys)?,
                values: matmuls.load_head(self, &self.v, head.index, None, roles.values)?,
            })
        };
        let loaded = Vec::from_fn(heads.len(), |_| Shared::new(tasks));

        // Threads that share a head would wait while one loads it. So the place before its tasks loads the next head.
        let places = tasks + usize::from(tasks > 1 && threads() > 1);
        parallel_tasks(
            self.op,
            heads.len() * places,
            workspace,
            |workspace, index| {
                let at = index / places;
                let Some(task) = (index % places).checked_sub(places - tasks) else {
                    let next = loaded.get(at + 1);
                    return next.map_or(Ok(()), |next| next.prepare(|| load(&heads[at + 1])));
                };
                let tokens = loaded[at].take(|| load(&heads[at]))?;
                body(workspace, &heads[at], &tokens, task)
            },
        )
    }
}

#[cfg(test)]
mod tests;
