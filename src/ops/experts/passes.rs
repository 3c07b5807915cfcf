//! The forward and the backward pass. Each computes a row for every choice, and sums the rows of each token.
//!
//! The sums are in float32 and in the order of the groups, so results do not depend on the thread count.

use super::Experts;
use super::routing::{self, Choice, Group};
use crate::cpu::num::Stored;
use crate::cpu::rows::{Rows, RowsMut, with_element};
use crate::cpu::simd::{Isa, Simd, for_vectors, with_simd};
use crate::cpu::weight::Balance;
use crate::error::Result;
use crate::host::{parallel_tasks, threads};
use crate::ops::activations::parallel_rows;
use crate::ops::scratch::{Scratch, copy_rows};
use crate::tensor::{DType, Mat, MatMut, StackMut, TensorRef};

/// The results of the backward pass. All but the first must be zero before it.
pub struct Gradients<'a> {
    pub x: RowsMut<'a, 1>,
    /// Float32, as the weights are.
    pub weights: RowsMut<'a, 1>,
    /// Those of A and B for each projection, or nothing if the call has no factors.
    pub factors: &'a [[StackMut; 2]],
}

/// The operands of the backward pass.
struct Backward<'a> {
    isa: Isa,
    grad: Rows<'a, 1>,
    projected: Rows<'a, 1>,
    out: Gradients<'a>,
}

impl Experts<'_> {
    pub fn forward(
        &self,
        isa: Isa,
        out: RowsMut<'_, 1>,
        mut projected: RowsMut<'_, 1>,
    ) -> Result<()> {
        let (hidden, width) = (self.x.width(), self.down.inputs());
        let groups = self.groups(|_| true);
        // Skipped choices leave the last rows unused.
        with_element!(projected.dtype(), E => for row in routing::rows_of(&groups)..self.indices.len() {
            // SAFETY: no other thread has started.
            unsafe { projected.get::<E>([row]) }.fill(E::narrow(0.0f32));
        });
        let projected = projected.mat();

        let compute = |group: &Group, rows: MatMut| {
            let (tokens, activations) = (rows.columns(0, hidden), rows.columns(hidden, width));
            let first = group.choices[0].row;
            let projected = projected.row_range(first..first + group.choices.len());
            let [of_gate_up, of_down] = self.balances(group);

            self.gather(self.x.mat(), group, tokens)?;
            self.gate_up
                .forward(group.expert, *tokens.mat(), of_gate_up.as_ref(), projected)?;
            self.activate(isa, *projected.mat(), activations)?;
            self.down
                .forward(group.expert, *activations.mat(), of_down.as_ref(), tokens)
        };

        let sums = self.sum(isa, &groups, hidden + width, compute, |choice| {
            self.weight_of(choice)
        })?;
        self.round(isa, sums, &out)
    }

    /// Tokens whose gradient is zero are skipped. Those are padding, and the prompts in the last layer.
    pub fn backward(
        &self,
        isa: Isa,
        grad: &TensorRef<'_>,
        projected: &TensorRef<'_>,
        out: Gradients<'_>,
    ) -> Result<()> {
        let ([tokens], hidden) = (self.x.sizes(), self.x.width());
        let pass = Backward {
            isa,
            grad: self.rows_of("grad", grad, [tokens as i64, hidden as i64])?,
            projected: self.rows_of("projected", projected, self.projected_sizes())?,
            out,
        };

        let has_gradient: Vec<_> = (0..tokens)
            .map(|token| !is_zero(&pass.grad, token))
            .collect();
        let groups = self.groups(|token| has_gradient[token]);
        let compute = |group: &Group, rows: MatMut| self.backward_of(&pass, group, rows);
        let sums = self.sum(
            isa,
            &groups,
            hidden + 3 * self.down.inputs(),
            compute,
            |_| 1.0,
        )?;
        self.round(isa, sums, &pass.out.x)
    }

    /// Computes one expert's gradients, and leaves those of its tokens in the first columns of `rows`.
    fn backward_of(&self, pass: &Backward<'_>, group: &Group, rows: MatMut) -> Result<()> {
        let (expert, hidden, width) = (group.expert, self.x.width(), self.down.inputs());
        let tokens = rows.columns(0, hidden);
        let activations = rows.columns(hidden, width);
        let of_projected = rows.columns(hidden + width, 2 * width);

        self.gather(pass.grad.mat(), group, tokens)?;
        let mut memory = self.down.shrink_gradient(expert, *tokens.mat())?;
        let (grad, shrunk) = (*tokens.mat(), *memory.mat().mat());
        self.down.backward(expert, grad, shrunk, activations)?;
        self.activate_backward(pass, group, activations, of_projected)?;
        if self.down.has_adapter() {
            let gradients = pass.out.factors[1];
            self.down
                .adapter_gradients(expert, *activations.mat(), [grad, shrunk], gradients)?;
        }

        let mut memory = self.gate_up.shrink_gradient(expert, *of_projected.mat())?;
        let (grad, shrunk) = (*of_projected.mat(), *memory.mat().mat());
        if self.gate_up.has_adapter() {
            let gradients = pass.out.factors[0];
            self.gather(self.x.mat(), group, tokens)?;
            self.gate_up
                .adapter_gradients(expert, *tokens.mat(), [grad, shrunk], gradients)?;
        }
        self.gate_up.backward(expert, grad, shrunk, tokens)
    }

    fn groups(&self, is_wanted: impl Fn(usize) -> bool) -> Vec<Group> {
        routing::groups(self.indices, self.choices, self.down.experts(), is_wanted)
    }

    fn weight_of(&self, choice: &Choice) -> f32 {
        self.weights[choice.token * self.choices + choice.rank]
    }

    /// Returns the balance of each projection. The inputs of `down` mean something else in each expert, so they are not scaled.
    fn balances(&self, group: &Group) -> [Option<Balance>; 2] {
        let Some(balance) = &self.balance else {
            return [None, None];
        };
        let rows_of = |token: &usize| group.positions_of(&(*token..token + 1));
        let exact_rows: Vec<_> = balance.exact_rows.iter().flat_map(rows_of).collect();

        let of_down = (!exact_rows.is_empty()).then(|| Balance {
            column_scales: vec![1.0; self.down.inputs()],
            exact_rows: exact_rows.clone(),
        });
        let of_gate_up = Balance {
            column_scales: balance.column_scales.clone(),
            exact_rows,
        };
        [Some(of_gate_up), of_down]
    }

    fn gather(&self, from: Mat, group: &Group, to: MatMut) -> Result<()> {
        copy_rows(self.op, to, |row| from.at_row(group.choices[row].token))
    }

    fn activate(&self, isa: Isa, projected: Mat, out: MatMut) -> Result<()> {
        let count = projected.rows;
        let (projected, out) = (Rows::of(projected), RowsMut::of(out));
        parallel_rows(self.op, count, projected.width(), |rows| {
            with_element!(projected.dtype(), E => {
                let spare = &mut Vec::<E>::new();
                with_simd!(isa, simd => for row in rows {
                    // SAFETY: each row belongs to one range.
                    let out = unsafe { out.get([row]) };
                    self.gate.forward(simd, projected.get([row]), out, spare);
                })
            })
        })
    }

    /// Also writes the gradients of the group's weights. [`super::gate::Gate::backward`] describes both matrices.
    fn activate_backward(
        &self,
        pass: &Backward<'_>,
        group: &Group,
        grad: MatMut,
        out: MatMut,
    ) -> Result<()> {
        let (grad, out) = (RowsMut::of(grad), RowsMut::of(out));
        parallel_rows(
            self.op,
            group.choices.len(),
            pass.projected.width(),
            |rows| {
                with_element!(grad.dtype(), E => {
                    let spare = &mut Vec::<E>::new();
                    with_simd!(pass.isa, simd => for row in rows {
                        let choice = &group.choices[row];
                        // SAFETY: each row belongs to one range, and each choice to one row of one group.
                        let (grad, out, of_weight) = unsafe {
                            (grad.get([row]), out.get([row]), pass.out.weights.element([choice.token], choice.rank))
                        };

                        let saved = (pass.projected.get([choice.row]), self.weight_of(choice));
                        *of_weight = self.gate.backward(simd, saved, grad, out, spare);
                        if let Some(bias) = self.down.bias() {
                            *of_weight += dot::<_, E>(simd, pass.grad.get([choice.token]), bias.get([group.expert]));
                        }
                    })
                })
            },
        )
    }

    /// Calls `compute` for each group, with a row of `width` values for each of its choices. Returns the sums of the rows' first
    /// columns by token, in which each row is multiplied by its `factor`.
    fn sum(
        &self,
        isa: Isa,
        groups: &[Group],
        width: usize,
        compute: impl Fn(&Group, MatMut) -> Result<()> + Sync,
        factor: impl Fn(&Choice) -> f32 + Sync,
    ) -> Result<Scratch> {
        let waves = routing::waves(
            groups,
            if self.down.needs_torch() {
                1
            } else {
                threads()
            },
        );
        let most = waves.iter().map(|wave| routing::rows_of(wave)).max();
        let mut memory = Scratch::new(self.op, self.x.dtype(), most.unwrap_or(0), width)?;
        let mut sums = Scratch::new(self.op, DType::F32, self.x.sizes()[0], self.x.width())?;

        for wave in waves {
            let mut rest = memory.mat();
            let mut shares = Vec::new();
            for group in wave {
                let count = group.choices.len();
                shares.push((group, rest.row_range(0..count)));
                rest = rest.row_range(count..rest.mat().rows);
            }

            let task = |_: &mut (), index: usize| compute(shares[index].0, shares[index].1);
            parallel_tasks(self.op, shares.len(), || Ok(()), task)?;
            self.add(isa, &shares, &factor, sums.mat())?;
        }
        Ok(sums)
    }

    fn add(
        &self,
        isa: Isa,
        shares: &[(&Group, MatMut)],
        factor: impl Fn(&Choice) -> f32 + Sync,
        sums: MatMut,
    ) -> Result<()> {
        let (
            Mat {
                rows: count,
                cols: hidden,
                ..
            },
            sums,
        ) = (*sums.mat(), RowsMut::of(sums));
        parallel_rows(self.op, count, hidden, |tokens| {
            with_element!(self.x.dtype(), E => with_simd!(isa, simd => for (group, rows) in shares {
                let rows = Rows::of(*rows.mat());
                for position in group.positions_of(&tokens) {
                    let choice = &group.choices[position];
                    let (row, factor) = (rows.get::<E>([position]), simd.splat(factor(choice)));
                    // SAFETY: each token belongs to one range.
                    let sum = unsafe { sums.get::<f32>([choice.token]) };
                    for_vectors!(simd, at in hidden => {
                        simd.load(&row[at]).mul_add(factor, simd.load(&sum[at])).store(&mut sum[at]);
                    });
                }
            }))
        })
    }

    fn round(&self, isa: Isa, mut sums: Scratch, out: &RowsMut<'_, 1>) -> Result<()> {
        let sums = Rows::of(*sums.mat().mat());
        parallel_rows(self.op, sums.sizes()[0], sums.width(), |tokens| {
            with_element!(out.dtype(), E => with_simd!(isa, simd => for token in tokens {
                // SAFETY: each token belongs to one range.
                let (sum, out) = (sums.get::<f32>([token]), unsafe { out.get::<E>([token]) });
                for_vectors!(simd, at in sum.len() => {
                    simd.load(&sum[at]).store(&mut out[at]);
                });
            }))
        })
    }
}

fn is_zero(rows: &Rows<'_, 1>, row: usize) -> bool {
    with_element!(rows.dtype(), E => rows.get::<E>([row]).iter().all(|value| value.widen::<f32>() == 0.0))
}

#[inline(always)]
fn dot<S: Simd, E: Stored>(simd: S, a: &[E], b: &[E]) -> f32 {
    let mut sums = simd.splat(0.0);
    for_vectors!(simd, at in a.len() => {
        sums = simd.load(&a[at]).mul_add(simd.load(&b[at]), sums);
    });
    sums.sum_of_lanes()
}
