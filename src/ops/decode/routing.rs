//! The choice of each row's experts.

use crate::cpu::few_rows::Lines;
use crate::error::Result;

/// Fills its second argument with the indices of the largest values, as `torch.topk` does.
pub type TopK<'a> = &'a dyn Fn(&[f32], &mut [i64]) -> Result<()>;

pub(super) struct Routing {
    /// The experts that each row gets.
    pub count: usize,
    /// Whether the softmax runs over the chosen experts only.
    pub normalizes: bool,
}

impl Routing {
    /// Replaces each logit by its expert's weight, which is zero unless the expert is chosen.
    pub fn apply(&self, mut logits: Lines, top_k: TopK<'_>) -> Result<Lines> {
        for line in logits.iter_mut() {
            let chosen = self.choose(line, top_k)?;
            let largest = line[chosen[0]];
            let exp = |logit: &f32| (logit - largest).exp();

            let weights: Vec<f32> = chosen.iter().map(|&expert| exp(&line[expert])).collect();
            let total: f32 = match self.normalizes {
                true => weights.iter().sum(),
                false => line.iter().map(exp).sum(),
            };
            line.fill(0.0);
            for (expert, weight) in chosen.into_iter().zip(weights) {
                line[expert] = weight / total;
            }
        }
        Ok(logits)
    }

    /// Returns the experts with the largest logits, in descending order. Ties are common in 16 bits, and torch decides those.
    fn choose(&self, logits: &[f32], top_k: TopK<'_>) -> Result<Vec<usize>> {
        let mut order: Vec<usize> = (0..logits.len()).collect();
        order.sort_unstable_by(|&a, &b| logits[b].total_cmp(&logits[a]));

        let last = logits[order[self.count - 1]];
        let has_tie = order.get(self.count).map(|&next| logits[next]) == Some(last);
        if has_tie || logits.iter().any(|logit| logit.is_nan()) {
            let mut indices = vec![0; self.count];
            top_k(logits, &mut indices)?;
            return Ok(indices.into_iter().map(|index| index as usize).collect());
        }
        order.truncate(self.count);
        Ok(order)
    }
}
